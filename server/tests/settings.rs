//! Flags and environment variables.

use crate::support::{Folder, Server, program, yearly};

#[test]
fn ignored_settings_of_the_reference_are_named() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    let env = [("REDIS_URL", "redis:6379"), ("REDIS_AUTH", "hunter2"), ("USE_STATSD", "false"), ("REDIS_TYPE", "")];
    let alone = Server::start_with(&rules, &[], &env);
    let log = alone.log();
    assert!(log.contains(r#"names=["REDIS_AUTH", "REDIS_URL", "USE_STATSD"]"#) && !log.contains("hunter2"), "{log}");
    assert!(log.contains("each instance grants the whole limit"), "{log}");

    let log = Server::start_with(&rules, &["--peers", &alone.address("gossip").to_string()], &env).log();
    assert!(log.contains("REDIS_URL") && !log.contains("grants the whole limit"), "{log}");
}

#[test]
fn variables_of_kubernetes_services_are_no_settings() {
    let (folder, url) = (Folder::new(), "tcp://127.0.0.1:1");
    let env = [("GRPC_PORT", url), ("DEBUG_PORT", url), ("REDIS_PORT", url), ("REDIS_PORT_1_TCP_PROTO", "tcp")];
    let mut command = program();
    command.arg(folder.write("a.yaml", yearly(5))).envs(env).env("REDIS_SERVICE_HOST", "127.0.0.1");
    // The default of the gRPC port may be in use. The debug port shows that a default applies.
    let log = Server::spawn(command.arg("--grpc-port=0")).ready().log();
    assert!(log.contains(r#"Kubernetes service; ignoring it name="GRPC_PORT""#), "{log}");
    assert!(!log.contains("port=\"debug\"") && !log.contains("REDIS") && !log.contains("Redis"), "{log}");
}

#[test]
fn clusters_with_different_names_stay_apart() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    let first = Server::start(&rules, &["--cluster", "shop"]);
    assert_eq!(first.ask("user", "ann", 2), (200, 3));
    let seed = format!("--peers={}", first.address("gossip"));
    let same = Server::start_with(&rules, &[&seed], &[("PEERLIMIT_CLUSTER", "shop")]);
    assert_eq!(same.ask("user", "ann", 0), (200, 3));
    let other = Server::start_with(&rules, &[&seed, "--cluster", "blog"], &[("PEERLIMIT_CLUSTER", "shop")]);
    assert_eq!(other.ask("user", "ann", 0), (200, 5));
}

#[test]
fn a_flag_can_turn_off_a_variable() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    for (flag, variable, status) in [("--shadow-mode=false", "true", 429), ("--shadow-mode", "false", 200)] {
        let server = Server::spawn(program().arg(flag).arg(&rules).env("SHADOW_MODE", variable)).ready();
        assert_eq!(server.ask("user", "ann", 6).0, status, "{flag}");
    }
}

#[test]
fn duration_that_overflows_is_an_error() {
    let output = program().args(["--drain", "18446744073709551615s 1000ms", "a.yaml"]).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && error.contains("--drain") && error.contains("too big"), "{error}");
}

#[test]
fn flags_may_come_before_or_after_check() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(50));
    for (args, variable, is_exact) in [
        (&["--exact", "check"][..], "", true),
        (&["--port", "0", "check", "--exact"], "false", true),
        (&["check"], "true", true),
        (&["--exact=false", "check"], "true", false),
        (&["check", "--exact=false"], "true", false),
        (&["check"], "", false),
    ] {
        let output = program().args(args).arg(&rules).env("PEERLIMIT_SERVER_EXACT", variable).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        assert_eq!(String::from_utf8(output.stdout).unwrap().contains(", exact"), is_exact, "{args:?}");
    }
}

#[test]
fn a_fault_of_the_variables_fails_check_only_after_other_arguments() {
    let folder = Folder::new();
    folder.write("a.yaml", yearly(5));
    folder.write("invalid.yaml", "domain: [");
    let check = |line: &str, variables: &[(&str, &str)]| {
        let mut command = program();
        let output =
            command.args(line.split(' ')).envs(variables.to_vec()).current_dir(folder.path()).output().unwrap();
        (output.status.success(), String::from_utf8([output.stderr, output.stdout].concat()).unwrap())
    };
    let interval = ("PEERLIMIT_SNAPSHOT_INTERVAL", "10s");
    for (variable, cause) in [
        (interval, "snapshot"),
        (("PEERLIMIT_SERVER_ADMIN_TOKEN_FILE", "token"), "need --admin"),
        (("PEERLIMIT_PEERS", "127.0.0.1"), "the port is missing"),
        (("PEERLIMIT_MAX_MEMORY", "1KiB"), "max_memory"),
        (("CONFIG_TYPE", "GRPC_XDS_SOTW"), "not supported"),
        (("PORT", "http"), "--port"),
        (("PEERLIMIT_SERVER_ADMIN", "on"), "--admin"),
    ] {
        let (is_valid, text) = check("check a.yaml", &[variable, ("PEERLIMIT_SERVER_EXACT", "true")]);
        let lines: Vec<_> = text.lines().collect();
        assert!(is_valid && lines[0].starts_with("warning: ") && lines[0].contains(cause), "{text}");
        assert_eq!(lines[1..], ["d user: 5 per year, exact", "valid; domains: 1, rules: 1"]);
        assert!(!check("check invalid.yaml", &[variable]).0, "{variable:?}");
        for line in ["--stop-increment check a.yaml", "a.yaml check"] {
            let (is_valid, text) = check(line, &[variable]);
            assert!(!is_valid && text.contains(cause), "{line}: {text}");
        }
    }
    for (line, variables) in [("check a.yaml", &[][..]), ("--snapshot counts check a.yaml", &[interval])] {
        let (is_valid, text) = check(line, variables);
        assert!(is_valid && !text.contains("warning"), "{line}: {text}");
    }
    assert!(!check("check a.yaml", &[("PEERLIMIT_SERVER_EXACT", "maybe")]).0, "the meaning of the files is unknown");
    assert!(!check("check --exakt a.yaml", &[("PORT", "http")]).0);
}

#[test]
fn help_begins_with_the_ports_and_the_cluster() {
    for flag in ["-h", "--help"] {
        let help = String::from_utf8(program().arg(flag).output().unwrap().stdout).unwrap();
        let (general, groups) = help.split_once("\nPorts:\n").unwrap();
        let flags: Vec<_> = general.lines().map(str::trim).filter(|line| line.starts_with('-')).collect();
        assert!(matches!(flags[..], [_, _]), "only --help and --version may precede the ports: {flags:#?}");
        let next_heading = groups.lines().find(|line| line.ends_with(':') && !line.starts_with(' '));
        assert_eq!(next_heading, Some("Cluster:"), "{help}");
    }
}

#[test]
fn secret_with_empty_discovery_causes_a_warning() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    let secret = "9e".repeat(32);
    for (args, empty_variable, warnings) in [
        (&[][..], "PEERLIMIT_DNS", 1),
        (&[], "PEERLIMIT_PEERS", 1),
        (&["--peers="], "PEERLIMIT_NODE", 1),
        (&["--dns="], "PEERLIMIT_NODE", 1),
        (&[], "PEERLIMIT_NODE", 0),
    ] {
        let log = Server::start_with(&rules, args, &[("PEERLIMIT_SECRET", &secret), (empty_variable, "")]).log();
        assert_eq!(log.matches("`srv` are empty").count(), warnings, "{args:?}, {empty_variable}: {log}");
    }
}

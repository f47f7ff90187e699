//! Settings, reloads, clusters and stops of running servers.

use std::{fs, net::UdpSocket, path::Path, thread};

use serde_json::json;

use crate::support::{Folder, Server, eventually, http, program, yearly};

const LOADED: &str = "rule files loaded";
const REJECTED: &str = "rule files rejected";

fn join(rules: &Path, seed: &Server, args: &[&str]) -> Server {
    Server::start(rules, &[&["--peers", &seed.address("gossip").to_string()], args].concat())
}

/// Asks for four permits under a yearly limit inside the descriptor, and returns the body.
fn ask_with_limit(server: &Server, key: &str, count: u32) -> String {
    let descriptor = json!({ "entries": [{ "key": key }], "limit": { "requestsPerUnit": count, "unit": "YEAR" } });
    server.post("/json", &json!({ "domain": "d", "descriptors": [descriptor], "hitsAddend": 4 }).to_string()).1
}

#[test]
fn variables_of_the_reference_set_the_folder_and_the_ports() {
    let folder = Folder::new();
    folder.write("ratelimit/config/a.yaml", yearly(5));
    let mut command = program();
    command.env("RUNTIME_ROOT", folder.path()).envs([
        ("RUNTIME_SUBDIRECTORY", "/ratelimit"),
        ("DEBUG_PORT", "0"),
        ("USE_PROMETHEUS", "true"),
        ("PROMETHEUS_ADDR", "127.0.0.1:0"),
        ("PROMETHEUS_PATH", "/stats"),
        ("SHADOW_MODE", ""),
        ("CONFIG_TYPE", "FILE"),
        ("REDIS_URL", "ignored"),
        // Kubernetes sets this for a service called `peerlimit-server`.
        ("PEERLIMIT_SERVER_PORT", "tcp://10.0.0.1:8081"),
    ]);
    let server = Server::spawn(&mut command).ready();
    assert!(["http", "grpc", "debug", "gossip"].iter().all(|port| server.address(port).ip().is_loopback()));
    assert_eq!(server.ask("user", "ann", 6), (429, 0));
    assert_eq!(server.get("/healthcheck"), (200, "OK".into()));

    let debug = |path| http(server.address("debug"), "GET", path, "");
    assert_eq!(debug("/rlconfig"), (200, "d user: 5 per year\n".into()));
    assert!(debug("/cluster").1.starts_with("ready, 0 peers"));
    assert_eq!((debug("/ready").0, debug("/json").0, server.get("/rlconfig").0), (200, 404, 404));
    assert!(http(server.address("prometheus"), "GET", "/stats", "").1.contains("peerlimit_members"));
}

#[test]
fn bad_settings_end_the_start_with_their_name() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken_port = taken.local_addr().unwrap().port().to_string();
    for (name, value, expected) in [
        ("GRPC_SERVER_USE_TLS", "true", "GRPC_SERVER_USE_TLS needs GRPC_SERVER_TLS_CERT and GRPC_SERVER_TLS_KEY"),
        ("CONFIG_TYPE", "GRPC_XDS_SOTW", "CONFIG_TYPE=\"GRPC_XDS_SOTW\" is not supported"),
        ("SHADOW_MODE", "ture", "must be true or false"),
        ("PORT", "70000", "70000"),
        ("GRPC_PORT", &taken_port, "cannot bind the grpc port"),
        ("PEERLIMIT_MAX_MEMORY", "lots", "PEERLIMIT_MAX_MEMORY"),
        ("PEERLIMIT_PEER", "x", "unknown field"),
        ("PEERLIMIT_SCOPES__A", "1/s", "limits come from rule files"),
        ("PEERLIMIT_SERVER_EXACT_TIMEOUT", "0s", "exact timeout is 0ns, must be from 1ms to 60s"),
    ] {
        let mut server = Server::spawn(program().arg(&rules).env(name, value));
        assert!(!server.wait_for_exit().success() && server.log().contains(expected), "{name}");
    }
    let mut server = Server::spawn(program().arg(folder.write("b.yaml", "domain:")));
    assert!(!server.wait_for_exit().success() && server.log().contains("b.yaml:1: `domain` is missing"));
}

#[test]
fn reload_keeps_counts_and_survives_invalid_files() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    let server = Server::start(&rules, &[]);
    let fingerprint = || server.metric("peerlimit_server_rules_fingerprint").unwrap();
    let first = fingerprint();
    assert_eq!(server.ask("user", "ann", 2), (200, 3));

    folder.write("a.yaml", yearly(9).replace("year", "yeer"));
    server.wait_for_log("a.yaml:4: rule \"user\": `unit` is \"yeer\"", 1);
    fs::remove_file(&rules).unwrap();
    server.wait_for_log(REJECTED, 2);
    assert_eq!(server.ask("user", "ann", 1), (200, 2));
    assert_eq!((server.metric("peerlimit_server_rules_stale"), fingerprint()), (Some(1.0), first));

    folder.write("a.yaml", yearly(9));
    server.wait_for_log(LOADED, 2);
    assert_eq!(server.ask("user", "ann", 1), (200, 5));
    assert_eq!(server.metric("peerlimit_server_rules_stale"), Some(0.0));
    assert_ne!(fingerprint(), first);
    let reloads = |outcome| server.metric(&format!("peerlimit_server_reloads_total{{outcome=\"{outcome}\"}}"));
    assert_eq!((reloads("loaded"), reloads("rejected")), (Some(1.0), Some(2.0)));
}

#[cfg(target_os = "linux")]
#[test]
fn reload_waits_while_a_file_still_changes() {
    let folder = Folder::new();
    folder.write("a.yaml", yearly(5));
    let server = Server::start(folder.path(), &[]);
    // Each read of this file gives another text, which a reload would reject.
    let changing = folder.path().join("b.yaml");
    std::os::unix::fs::symlink("/proc/sys/kernel/random/uuid", &changing).unwrap();
    // Each poll begins by logging the new files that it skips.
    for marker in ["first.txt", "second.txt", "third.txt"] {
        folder.write(marker, "");
        server.wait_for_log(marker, 1);
    }
    assert!(!server.log().contains(REJECTED));

    fs::rename(folder.write(".new", yearly(7).replace("domain: d", "domain: e")), changing).unwrap();
    server.wait_for_log(LOADED, 2);
}

#[cfg(unix)]
#[test]
fn reload_follows_the_symlink_swap_of_kubernetes() {
    use std::os::unix::fs::symlink;

    let folder = Folder::new();
    let publish = |version: &str, count| {
        folder.write(&format!("{version}/a.yaml"), yearly(count));
        symlink(version, folder.path().join("..data_tmp")).unwrap();
        fs::rename(folder.path().join("..data_tmp"), folder.path().join("..data")).unwrap();
    };
    publish("..1", 5);
    symlink("..data/a.yaml", folder.path().join("a.yaml")).unwrap();
    let servers = [folder.path(), &folder.path().join("a.yaml")].map(|rules| Server::start(rules, &[]));
    assert!(servers.iter().all(|server| server.ask("user", "ann", 2) == (200, 3)));
    folder.write("b.conf", yearly(1));
    servers[0].wait_for_log("b.conf", 1);
    publish("..2", 8);
    fs::remove_dir_all(folder.path().join("..1")).unwrap();
    for server in servers {
        server.wait_for_log(LOADED, 2);
        assert_eq!(server.ask("user", "ann", 1), (200, 5));
    }
}

#[test]
fn instances_share_counts_and_refunds_under_different_rules() {
    let folder = Folder::new();
    let secret = folder.write("secret", "4f1d0c7a9be2356d88a1f04c6e97b3d25a60c8e1f7439b0d2c5e8a7164f3b9d0");
    let args = ["--secret-file", secret.to_str().unwrap(), "--max-memory", "16MiB"];
    let old = Server::start(&folder.write("old.yaml", yearly(10)), &args);
    assert!(!old.log().contains("no secret is set"));
    assert!((0..50).all(|user| old.ask("user", &user.to_string(), 6) == (200, 4)));
    let new = join(&folder.write("new.yaml", yearly(20)), &old, &args);
    assert!((0..50).all(|user| new.ask("user", &user.to_string(), 1) == (200, 13)));
    eventually("the admission", || old.ask("user", "49", 0) == (200, 3));

    let refund = r#"{"domain": "d", "descriptors": [
        {"entries": [{"key": "user", "value": "49"}], "hitsAddend": 5, "isNegativeHits": true}]}"#;
    assert_eq!(old.post("/json", refund).0, 200);
    eventually("the refund", || new.ask("user", "49", 0) == (200, 18));
}

#[test]
fn exact_limits_admit_no_request_twice() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(1));
    let args = ["--exact", "--refuse-on-timeout", "--exact-timeout", "30s"];
    let first = Server::start(&rules, &args);
    let servers = [join(&rules, &first, &args), first];
    for user in 0..30 {
        let mut statuses = thread::scope(|scope| {
            let asking = servers.each_ref().map(|it| scope.spawn(move || it.ask("user", &user.to_string(), 1).0));
            asking.map(|thread| thread.join().unwrap())
        });
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 429], "user {user}");
    }
}

#[test]
fn an_owner_decides_under_a_limit_that_it_has_never_seen() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", "domain: d");
    let args = ["--exact", "--refuse-on-timeout", "--exact-timeout", "10s"];
    let idle = Server::start(&rules, &args);
    let busy = join(&rules, &idle, &args);
    for user in 0..20 {
        let answer = ask_with_limit(&busy, &user.to_string(), 10);
        assert!(answer.contains(r#""limitRemaining":6"#), "{answer}");
    }
}

#[cfg(unix)]
#[test]
fn a_snapshot_keeps_counts_while_all_instances_are_stopped() {
    let folder = Folder::new();
    let snapshot = folder.path().join("counts");
    let start =
        |count| Server::start(&folder.write("a.yaml", yearly(count)), &["--snapshot", snapshot.to_str().unwrap()]);
    let mut first = start(5);
    assert_eq!(first.ask("user", "ann", 3), (200, 2));
    assert!(ask_with_limit(&first, "bob", 10).contains(r#""limitRemaining":6"#));
    first.signal("TERM");
    assert!(first.wait_for_exit().success());

    let second = start(9);
    assert_eq!(second.ask("user", "ann", 1), (200, 5));
    assert!(ask_with_limit(&second, "bob", 10).contains(r#""limitRemaining":2"#));
}

#[test]
fn an_instance_is_not_ready_while_it_looks_for_peers() {
    let (folder, silent) = (Folder::new(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let mut command = program();
    command.arg(folder.write("a.yaml", yearly(5))).args(["--dns", "peers.test.:7946"]);
    command.env("PEERLIMIT_NAME_SERVERS", silent.local_addr().unwrap().to_string());
    let server = Server::spawn(&mut command);
    let statuses = ["/ready", "/healthcheck", "/live"].map(|path| server.get(path).0);
    // After ten seconds, it gives up waiting.
    assert!(statuses == [503, 500, 200] || server.log().contains("serve: ready"), "{statuses:?}");

    let mut unreachable = Server::spawn(command.env_remove("PEERLIMIT_BIND"));
    assert!(!unreachable.wait_for_exit().success() && unreachable.log().contains("set --gossip"));
}

#[test]
fn a_limit_inside_a_descriptor_is_shared_and_survives_a_deploy() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", "domain: d");
    let ask = |server: &Server, count| ask_with_limit(server, "ann", count);
    let first = Server::start(&rules, &[]);
    assert!(ask(&first, 10).contains(r#""limitRemaining":6"#));
    // This instance never sees the limit.
    let second = join(&rules, &first, &[]);
    drop(first);
    assert!(ask(&join(&rules, &second, &[]), 11).contains(r#""limitRemaining":3"#));
}

#[cfg(unix)]
#[test]
fn a_stop_completes_the_request_in_progress() {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};

    let folder = Folder::new();
    let mut server = Server::start(&folder.write("a.yaml", yearly(5)), &[]);
    let body = r#"{"domain": "d", "descriptors": [{"entries": [{"key": "user"}]}]}"#;
    let mut stream = BufReader::new(std::net::TcpStream::connect(server.address("http")).unwrap());
    let head = format!("POST /json HTTP/1.1\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.get_mut().write_all(head.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_line(&mut response).unwrap();
    server.signal("TERM");
    server.wait_for_log("stopping", 1);
    stream.get_mut().write_all(body.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains(r#""limitRemaining":4"#), "{response}");
    assert!(server.wait_for_exit().success());
}

#[cfg(unix)]
#[tokio::test]
async fn sigterm_fails_readiness_drains_and_hands_over_the_counts() {
    use tonic_health::pb::health_check_response::ServingStatus;

    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    let mut old = Server::start(&rules, &["--drain", "10min"]);
    let new = join(&rules, &old, &[]);
    old.signal("TERM");
    old.wait_for_log("stopping", 1);
    assert_eq!(["/ready", "/healthcheck", "/live"].map(|path| old.get(path).0), [503, 500, 200]);
    assert_eq!(crate::envoy_api::health(&old, "").await, ServingStatus::NotServing);
    assert_eq!(old.ask("user", "ann", 2), (200, 3));

    old.signal("TERM");
    assert!(old.wait_for_exit().success());
    eventually("the last admission", || new.ask("user", "ann", 0) == (200, 3));
}

#[cfg(unix)]
#[test]
fn a_paused_instance_catches_up() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(9));
    let first = Server::start(&rules, &[]);
    let second = join(&rules, &first, &[]);
    second.signal("STOP");
    assert_eq!(first.ask("user", "ann", 9), (200, 0));
    second.signal("CONT");
    eventually("the admission", || second.ask("user", "ann", 0).0 == 429);
}

#[test]
fn the_log_can_be_json() {
    let folder = Folder::new();
    let server = Server::spawn(program().arg(folder.write("a.yaml", yearly(5))).env("LOG_FORMAT", "json"));
    server.wait_for_log(r#""message":"ready""#, 1);
    let first: serde_json::Value = serde_json::from_str(server.log().lines().next().unwrap()).unwrap();
    assert!(first["level"].is_string() && first["message"].is_string());
}

#[test]
fn empty_variables_are_unset_and_misspelt_ones_are_logged() {
    let folder = Folder::new();
    let empty = ["DEBUG_PORT", "LOG_FORMAT", "PEERLIMIT_SERVER_ADMIN", "PEERLIMIT_SERVER_DRAIN"].map(|name| (name, ""));
    let others = [("PEERLIMIT_SERVER_EXCAT", "true"), ("PEERLIMIT_SERVER_SERVICE_HOST", "x")];
    let log = Server::start_with(&folder.write("a.yaml", yearly(5)), &[], &[&empty[..], &others].concat()).log();
    assert!(log.contains("PEERLIMIT_SERVER_EXCAT") && log.matches("unknown environment").count() == 1, "{log}");
    assert!(!log.contains("port=\"admin\"") && !log.contains("port=\"debug\""), "{log}");
}

#[cfg(unix)]
#[test]
fn sighup_keeps_the_server_and_a_lost_domain_is_logged() {
    let folder = Folder::new();
    folder.write("a.yaml", yearly(5));
    let other = folder.write("b.yaml", "domain: other");
    let server = Server::start(folder.path(), &[]);
    fs::remove_file(other).unwrap();
    server.signal("HUP");
    server.wait_for_log("SIGHUP", 1);
    server.wait_for_log("its limits are gone domain=\"other\"", 1);
    assert_eq!(server.ask("user", "ann", 1), (200, 4));
}

#[test]
fn a_periodic_task_continues_after_a_panic() {
    let (calls, called) = std::sync::mpsc::sync_channel(0);
    let work = move || {
        if calls.send(()).is_err() {
            thread::park();
        }
        panic!("injected by a test");
    };
    peerlimit_server::tasks::every("test", std::time::Duration::from_millis(1), work).unwrap();
    assert_eq!(called.iter().take(3).count(), 3);
}

//! Valid settings in all formats, and the errors for common mistakes.

use std::time::Duration;

use super::*;

fn vars(list: &[(&str, &str)]) -> Vec<(String, String)> {
    list.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

const TOML: &str = r#"
quota = "100/s burst 50"
preset = "wan"
node = "pod-1"
cluster = "payments"
bind = "[::]:7946"
advertise = "10.0.0.7:7946"
peers = ["a:7946", "b:7946"]
dns = "peers.default.svc:7946"
srv = "_peerlimit._udp.peers.default.svc"
discover_interval = "5s"
sync_interval = "100ms"
push_gap = "10ms"
datagram_budget = 500
anti_entropy_interval = "2s"
probe_interval = "2s"
suspicion_timeout = "1m"
on_partition = "conservative"
max_memory = '32 MiB'
key_ttl = "1h 30m"

[scopes]
login = "5/m"

"#;

/// The same settings as in `TOML`.
const YAML: &str = r#"
quota: 100/s burst 50
preset: wan
node: pod-1
cluster: payments
bind: "[::]:7946"
advertise: 10.0.0.7:7946
peers: [a:7946, b:7946]
dns: peers.default.svc:7946
srv: _peerlimit._udp.peers.default.svc
discover_interval: 5s
sync_interval: 100ms
push_gap: 10ms
datagram_budget: 500
anti_entropy_interval: 2s
probe_interval: 2s
suspicion_timeout: 1m
on_partition: conservative
max_memory: 33554432
scopes:
  login: 5/m
key_ttl: 1h 30m
"#;

const VARS: &[(&str, &str)] = &[
    ("PL_QUOTA", "100/s burst 50"),
    ("PL_PRESET", "wan"),
    ("PL_NODE", "pod-1"),
    ("PL_CLUSTER", "payments"),
    ("PL_BIND", "[::]:7946"),
    ("PL_ADVERTISE", "10.0.0.7:7946"),
    ("PL_PEERS", "a:7946, b:7946"),
    ("PL_DNS", "peers.default.svc:7946"),
    ("PL_SRV", "_peerlimit._udp.peers.default.svc"),
    ("PL_DISCOVER_INTERVAL", "5s"),
    ("PL_SYNC_INTERVAL", "100ms"),
    ("PL_PUSH_GAP", "10ms"),
    ("PL_DATAGRAM_BUDGET", "500"),
    ("PL_ANTI_ENTROPY_INTERVAL", "2s"),
    ("PL_PROBE_INTERVAL", "2s"),
    ("PL_SUSPICION_TIMEOUT", "1m"),
    ("PL_ON_PARTITION", "conservative"),
    ("PL_MAX_MEMORY", "32MiB"),
    ("PL_SCOPES__LOGIN", "5/m"),
    ("PL_KEY_TTL", "1h 30m"),
    ("PLANET", "belongs to another program"),
];

#[test]
fn toml_yaml_and_environment_give_equal_settings() {
    let toml = Config::from_toml(TOML).unwrap();
    assert_eq!(toml.quota, Quota::per_second(100).burst(50));
    assert_eq!(toml.scopes["login"], Quota::per_minute(5));
    assert_eq!(toml.peers, ["a:7946", "b:7946"]);
    assert_eq!(toml.dns, Some(("peers.default.svc".to_owned(), 7946)));
    assert_eq!(toml.key_ttl, Some(Duration::from_secs(90 * 60)));
    assert_eq!((toml.preset, toml.on_partition), (Some(Preset::Wan), Some(PartitionPolicy::Conservative)));
    assert_eq!((toml.max_memory, toml.datagram_budget), (Some(32 << 20), Some(500)));
    let expected = format!("{toml:?}");
    assert_eq!(format!("{:?}", Config::from_yaml(YAML).unwrap()), expected);
    assert_eq!(format!("{:?}", Config::from_vars("PL", vars(VARS)).unwrap()), expected);
    // The constants above set every field except the secret.
    assert_eq!(expected.matches(": None").count(), 1, "only the secret should be unset: {expected}");
    assert!(toml.into_builder().is_ok());
}

#[test]
fn missing_settings_have_defaults() {
    let config = Config::from_toml("quota = '1/s'").unwrap();
    assert!(config.scopes.is_empty() && config.peers.is_empty() && config.bind.is_none());
    assert!(config.into_builder().is_ok());
}

/// Returns the error message for invalid settings.
fn error(toml: &str) -> String {
    match Config::from_toml(toml).map(Config::into_builder) {
        Ok(Ok(_)) => panic!("{toml} is valid"),
        Ok(Err(error)) | Err(error) => {
            let source = std::error::Error::source(&error).map(|source| format!(": {source}"));
            format!("{error}{}", source.unwrap_or_default())
        }
    }
}

#[test]
fn error_names_the_invalid_setting() {
    for (toml, expected) in [
        ("", "quota: missing"),
        ("quota = '1/s'\nsync_intervall = '1s'", "sync_intervall: unknown field `sync_intervall`, expected one of"),
        ("quota = '1/s'\n[secret]\nfile = 'a'\nfiles = 'b'", "secret.files: unknown field `files`"),
        ("quota = '1/s'\nkey_ttl = 'soon'", "key_ttl: \"soon\" is not a duration"),
        ("quota = '1/s'\npush_gap = 5", "push_gap: \"5\" is not a duration"),
        ("quota = 'fast'", "quota: \"fast\" is not a quota; expected COUNT/PERIOD"),
        ("quota = '0/s'", "quota rate is 0 per 1s, must be at least 1 per 2592000s"),
        ("quota = '1/s'\n[scopes]\nlogin = '5 a minute'", "scopes: login: \"5 a minute\" is not a quota"),
        ("quota = '1/s'\nbind = 'here'", "bind: "),
        ("quota = '1/s'\ndns = 'peers'", "dns: \"peers\" is not a name with a port"),
        ("quota = '1/s'\npreset = 'moon'", "preset: "),
        ("quota = '1/s'\nmax_memory = -1", "max_memory: invalid"),
        ("quota = '1/s'\nmax_memory = 5", "max_memory is 5, must be from 1048576 to 68719476736"),
        ("quota = '1/s'\nsync_interval = '1ms'", "sync_interval is 1ms, must be from 10ms to 1s"),
        ("quota = '1/s'\npeers = ['nowhere']", "a discoverer has invalid settings: invalid peer address \"nowhere\""),
        ("quota = '1/s'\n[secret]\nfile = '/nowhere/secrets'", "secret.file: /nowhere/secrets"),
        ("quota = ", "settings cannot be read: TOML parse error at line 1"),
    ] {
        let error = error(toml);
        assert!(error.contains(expected), "the error for {toml:?} is {error:?}, not {expected:?}");
    }
    let unknown = Config::from_vars("PL", vars(&[("PL_QUOTA", "1/s"), ("PL_MAXKEYS", "2048")])).unwrap_err();
    assert!(unknown.to_string().starts_with("PL_MAXKEYS: unknown field"), "{unknown}");
    assert_eq!(format!("{:?}", Config::from_vars("PL", vars(&[])).unwrap_err()), "PL_QUOTA: missing");
}

#[test]
fn variables_that_kubernetes_sets_are_ignored() {
    let injected = vars(&[
        ("PL_QUOTA", "1/s"),
        ("PL_SERVICE_HOST", "10.0.0.11"),
        ("PL_SERVICE_PORT", "7946"),
        ("PL_SERVICE_PORT_GOSSIP", "7946"),
        ("PL_PORT", "udp://10.0.0.11:7946"),
        ("PL_PORT_7946_UDP", "udp://10.0.0.11:7946"),
        ("PL_PORT_7946_UDP_PROTO", "udp"),
        ("PL_PORT_7946_UDP_PORT", "7946"),
        ("PL_PORT_7946_UDP_ADDR", "10.0.0.11"),
        ("PL_GOSSIP_SERVICE_HOST", "10.0.0.12"),
        ("PL_GOSSIP_PORT_7946_TCP_ADDR", "10.0.0.12"),
    ]);
    assert!(Config::from_vars("PL", injected.clone()).is_ok());
    assert!(Config::from_vars("pl", injected).is_ok(), "the prefix is case-insensitive");
    let scope = Config::from_vars("PL", vars(&[("PL_QUOTA", "1/s"), ("PL_SCOPES__EXPORT_2", "5/m")])).unwrap();
    assert_eq!(scope.scopes.len(), 1, "the scope was mistaken for a Kubernetes variable");
    let own = Config::from_vars("PL", vars(&[("PL_QUOTA", "1/s"), ("PL_PORT", "7946")])).unwrap_err();
    assert!(own.to_string().starts_with("PL_PORT: unknown field"), "{own}");
}

#[test]
fn environment_takes_precedence_over_the_file() {
    let file = std::env::temp_dir().join(format!("peerlimit-config-{}.toml", std::process::id()));
    std::fs::write(&file, "quota = '1/s'\nnode = 'from the file'").unwrap();
    let prefix = format!("PEERLIMIT_UNSET_{}", std::process::id());
    let config = Config::from_file_and_env(&file, &prefix).unwrap();
    std::fs::remove_file(&file).unwrap();
    assert_eq!(config.node.as_deref(), Some("from the file"));
    assert!(matches!(Config::from_file_and_env(&file, &prefix), Err(ConfigError::Source { .. })));
    // Pass the variable directly, because a real environment variable would also affect other tests.
    let file = config::File::from_str("quota = '1/s'\nnode = 'from the file'", config::FileFormat::Toml);
    let variables = sources::variables("PL", vars(&[("PL_NODE", "from outside")]));
    let layers = sources::read(config::Config::builder().add_source(file).add_source(variables));
    assert_eq!(layers.unwrap().node.as_deref(), Some("from outside"));
}

#[tokio::test]
async fn limiter_starts_with_configured_scopes_and_secrets() {
    let file = std::env::temp_dir().join(format!("peerlimit-config-secrets-{}", std::process::id()));
    std::fs::write(&file, "ab".repeat(32)).unwrap();
    let toml = format!(
        "quota = '7/h'\nbind = '127.0.0.1:0'\n[scopes]\nlogin = '3/h'\n[secret]\nfile = {file:?}\nsealing = 'preferred'"
    );
    let limiter = Config::from_toml(&toml).unwrap().start().await.unwrap();
    std::fs::remove_file(&file).unwrap();
    assert_eq!(limiter.check("key").limit, 7);
    // The settings have already created this scope, so the call ignores its quota.
    assert_eq!(limiter.scope("login", Quota::per_hour(100)).check("key").remaining, 2);
    limiter.close().await;
}

//! The warnings about what a template leaves behind in the settings.

use peerlimit::{Limiter, Quota, StaticDiscoverer, config::Config};
use peerlimit_testkit::log::Log;

const SECRET: &str = "9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e9e";

fn log_of(action: impl FnOnce()) -> String {
    let log = Log::default();
    let _capture = log.capture_thread_up_to(tracing::Level::WARN);
    action();
    log.take()
}

fn read(yaml: &str) -> Config {
    Config::from_yaml(&format!("quota: 5/m\n{yaml}\n")).unwrap()
}

/// Returns the warnings of a start with these settings, and of an unchanged reload.
fn warnings(yaml: &str) -> String {
    log_of(|| {
        let config = read(yaml);
        let limiter = config.clone().into_builder().unwrap().start_local().unwrap();
        limiter.apply(&config).unwrap();
        limiter.apply(&read(yaml)).unwrap();
    })
}

#[track_caller]
fn assert_one_warning(yaml: &str, expected: &str) -> String {
    let log = warnings(yaml);
    assert!(log.lines().count() == 1 && log.contains(expected), "{yaml}: {log}");
    log
}

#[test]
fn one_warning_lists_the_empty_fields() {
    for field in ["exact", "lockout", "shadow", "keys", "snapshot_file", "cluster", "digest_secret", "dns", "peers"] {
        for empty in ["", "''", "null"] {
            assert_one_warning(&format!("{field}: {empty}"), &format!("fields={field:?}"));
        }
    }
    assert_one_warning(
        "plans:\nscopes: {block: {quota: 1/s, exact: {on_timeout: ' '}}}\nin_flight: {jobs: {limit: 2, on_timeout: }}",
        r#"fields="plans, scopes.block.exact.on_timeout, in_flight.jobs.on_timeout" count=3"#,
    );
}

#[test]
fn warning_about_empty_fields_is_short_and_shows_no_token() {
    let scopes: Vec<_> = (0..500).map(|id| format!("sk-Misplaced-token-{id}: {{quota: 1/s, exact: }}")).collect();
    let log = assert_one_warning(&format!("scopes: {{{}}}", scopes.join(", ")), "count=500");
    assert!(log.len() < 1_000 && !log.contains("Misplaced"), "{log}");
}

#[test]
fn fields_that_are_empty_on_purpose_are_silent() {
    for yaml in [
        "block:\nexempt: []\nassign:\nquotas:",
        "scopes: {api: {quota: 1/s, block: , exempt: , assign: , quotas: {}}}",
        "exact: {}\nscopes: {}",
        "peers:\nsrv: ''\ndns: peers.test:7946",
        &format!("secret: {SECRET}\ndns:\npeers: ['127.0.0.1:7946']"),
        &format!("secret: {{value: {SECRET}, file: }}\ndigest_secret: {SECRET}\ndigest_secret_file:"),
    ] {
        assert_eq!(warnings(yaml), "", "{yaml}");
    }
}

#[test]
fn reload_warns_when_the_leftovers_change() {
    let limiter = Limiter::local(Quota::per_second(1));
    let files = ["exact: true", "exact:", "exact:", "lockout:", "", "lockout:"];
    assert_eq!(files.map(|yaml| log_of(|| limiter.apply(&read(yaml)).unwrap()).lines().count()), [0, 1, 0, 1, 0, 1]);
}

#[tokio::test]
async fn secret_with_empty_discovery_causes_a_warning() {
    let log = Log::default();
    let _capture = log.capture_thread_up_to(tracing::Level::WARN);
    let builder =
        |discovery| read(&format!("secret: {SECRET}\nbind: 127.0.0.1:0\n{discovery}")).into_builder().unwrap();
    for discovery in ["dns:", "srv: ''", "peers: []", "peers: ['']", "peers: ','", "peers:\ndns:"] {
        let first = builder(discovery).start().await.unwrap();
        let warnings = log.take();
        assert!(warnings.contains("grants the whole quota") && !warnings.contains("have no value"), "{warnings}");
        let of_program = StaticDiscoverer::new([first.local_addr().unwrap().to_string()]);
        let _second = builder(discovery).discover(of_program).start().await.unwrap();
        assert!(!log.take().contains("grants the whole quota"), "{discovery}");
    }
}

#[test]
fn joined_tokens_and_placeholders_are_errors_in_each_list() {
    let error = |yaml: &str| Config::from_yaml(&format!("quota: 5/m\n{yaml}\n")).unwrap_err().to_string();
    let joined = ["sk-a sk-b", "sk-a,sk-b", "sk-a;sk-b", "Bearer sk-a sk-b"];
    for token in joined.into_iter().chain(["${TOKEN}", "sk-${TOKEN}", "$TOKEN", "sk-{{.TOKEN}}", "<nil>"]) {
        for (list, entries) in [
            ("block", format!("[good, '{token}']")),
            ("exempt", format!("[good, '{token}']")),
            ("assign", format!("{{good: pro, '{token}': pro}}")),
            ("quotas", format!("{{good: 1/s, '{token}': 1/s}}")),
        ] {
            let rules = format!("plans: {{pro: 9/s}}\n{list}: {entries}");
            let error = error(&format!("keys: bearer_token\n{rules}"));
            assert!(error.contains(&format!("{list}: entry 2: the token has a space")), "{error}");
            assert!(!error.contains("sk-") && !error.contains("TOKEN"), "{error}");
            assert_eq!(warnings(&format!("keys: text\n{rules}")), "");
        }
    }
    let in_scope = error("scopes: {api: {quota: 1/s, keys: bearer_token, block: [a b]}}");
    assert!(in_scope.contains("scopes.api.block: entry 1"), "{in_scope}");
    let broken_hash = error("block: ['sha256:9f86']");
    assert!(broken_hash.contains("block: entry 1: sha256: must be followed by 64"), "{broken_hash}");
    assert_eq!(warnings("keys: text\nblock: ['sha256:9f86']"), "");
    assert_eq!(warnings(&format!("keys: bearer_token\nblock: [' a ', Bearer b, 'c.D+/~=', 'sha256:{SECRET}']")), "");
}

#[test]
fn digest_secret_that_is_a_placeholder_or_a_path_causes_a_warning() {
    let placeholders = ["${PEERLIMIT_DIGEST}", "$(PEERLIMIT_DIGEST)", "$PEERLIMIT_DIGEST", "{{ .Values.digest }}"];
    let paths = ["/run/secrets/digest", "/run/secrets/DIGEST_SECRET", "./secrets/digest.txt", r"C:\Secrets\digest"];
    let others = ["${PEERLIMIT_DIGEST}-prod", "/run/secrets/DIGEST", "secrets/digest.txt", "digest_secret.txt"];
    let folders = ["/mnt/secrets/DIGEST", "$CREDENTIALS_DIRECTORY/digest", "/run/credentials/shop@1.service/digest"];
    for secret in placeholders.into_iter().chain(paths).chain(others).chain(folders) {
        let log = assert_one_warning(&format!("digest_secret: '{secret}'"), "a change of it loses all counts");
        assert!(!log.contains(secret), "{log}");
    }
    for secret in [
        "/3kq8Zr1vT0b/XyLm5Qe7uHs2NdAa9GfJc4WpB6oRiE=",
        "/3kq8zr1vt0b/xylm5qe7uhs2ndaa9gfjc4wpb6oriE",
        "/3kq8Zr1vT0b/XyLm5Qe7uHs2NdAa9Gf",
        "/3kq8zr1vt0b/xylm5qe7w==",
        "$7f!kQ${x9#Lm2@pW",
        "correct/horse/battery/staple",
    ] {
        assert_eq!(warnings(&format!("digest_secret: '{secret}'")), "", "{secret}");
    }
}

#[test]
fn settings_of_the_guide_are_silent() {
    let pages = [include_str!("../../src/guide/configuration.md"), include_str!("../../src/guide/platforms.md")];
    for block in pages.iter().flat_map(|page| page.split("```toml").skip(1)) {
        let toml = block.split_once("```").unwrap().0.trim();
        let quota = if toml.starts_with("quota") { "" } else { "quota = '1/s'\n" };
        let config = Config::from_toml(&format!("{quota}{toml}")).unwrap();
        assert_eq!(log_of(|| Limiter::local(config.quota).apply(&config).unwrap()), "", "{toml}");
    }
}

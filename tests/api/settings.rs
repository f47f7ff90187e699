//! Settings that people write in another way than the documented one.

use peerlimit::config::Config;
use peerlimit_testkit::log::Log;
use serde_json::json;

/// Returns the settings, and what reading them has logged.
fn with_log(read: impl FnOnce() -> Config) -> (String, String) {
    let log = Log::default();
    let _capture = log.capture_thread();
    (format!("{:?}", read()), log.take())
}

fn from_variables(variables: &[(&str, &str)]) -> Config {
    let all = [("QUOTA", "1/s"), ("SCOPES__API", "100/m")].iter().chain(variables);
    Config::from_vars("PL", all.map(|(name, value)| (format!("PL_{name}"), value.to_string()))).unwrap()
}

#[test]
fn embedded_settings_take_a_real_boolean_for_each_flag() {
    for flag in [true, false] {
        for (mut scope, line) in [
            (json!({ "shadow": flag }), format!("shadow = {flag}")),
            (json!({ "exact": flag }), format!("exact = {flag}")),
            (json!({ "exact": { "mostly_local": flag } }), format!("exact.mostly_local = {flag}")),
        ] {
            scope["quota"] = json!("1/s");
            let mut settings = scope.clone();
            settings["scopes"] = json!({ "api": scope });
            let embedded: Config = serde_json::from_value(settings).unwrap();
            let file = Config::from_toml(&format!("quota = '1/s'\n{line}\n[scopes.api]\nquota = '1/s'\n{line}"));
            assert_eq!(format!("{embedded:?}"), format!("{:?}", file.unwrap()), "{line}");
        }
    }
}

#[test]
fn value_of_exact_that_a_variable_replaces_causes_a_warning() {
    for (prefix, setting) in [("", "exact"), ("SCOPES__API__", "scopes.api.exact")] {
        let [exact, timeout] = ["EXACT", "EXACT__TIMEOUT"].map(|name| format!("{prefix}{name}"));
        let (only_timeout, log) = with_log(|| from_variables(&[(&timeout, "500ms")]));
        assert_eq!(log, "");
        for (value, warnings) in [("refuse", 1), ("false", 1), ("mostly_local", 1), ("true", 0), ("ON", 0), ("", 0)] {
            let (settings, log) = with_log(|| from_variables(&[(&exact, value), (&timeout, "500ms")]));
            assert_eq!(settings, only_timeout, "{exact}={value}");
            assert_eq!(log.lines().count(), warnings, "{exact}={value}: {log}");
            assert_eq!(log.matches(&format!("setting={setting:?} ignored={value:?}")).count(), warnings, "{log}");
        }
    }
    let scope_named_exact = [("SCOPES__EXACT", "5/m"), ("SCOPES__EXACT__SHADOW", "true")];
    assert_eq!(with_log(|| from_variables(&scope_named_exact)).1, "");
}

#[test]
fn value_of_exact_that_a_path_in_a_file_replaces_causes_a_warning() {
    for (value, warnings) in [("refuse", 1), ("false", 1), ("true", 0)] {
        let file = format!("quota: 1/s\nexact: {value}\nexact.timeout: 500ms");
        let (_, log) = with_log(|| Config::from_yaml(&file).unwrap());
        assert_eq!(log.matches("WARN").count(), warnings, "{value}: {log}");
    }
}

#[test]
fn error_for_a_word_as_exact_shows_the_table() {
    let errors =
        [Config::from_toml("quota = '1/s'\nexact = 'mostly_local'"), Config::from_yaml("quota: 1/s\nexact: refuse")];
    for error in errors.map(|result| result.unwrap_err().to_string()) {
        assert!(
            error.contains("exact = { mostly_local = true }") && error.contains("exact: { mostly_local: true }"),
            "{error}"
        );
    }
}

#[test]
fn mostly_local_without_a_value_causes_a_warning() {
    let read = |exact: &str| {
        let file = format!("quota: 1/s\nscopes:\n  api:\n    quota: 100/m\n    exact: {exact}");
        with_log(|| Config::from_yaml(&file).unwrap())
    };
    let (plain_exact, _) = read("true");
    for exact in ["{mostly_local}", "\n      mostly_local:", "{mostly_local: ''}"] {
        let (settings, log) = read(exact);
        assert_eq!(settings, plain_exact);
        assert!(log.contains("WARN") && log.contains("scopes.api.exact.mostly_local"), "{exact}: {log}");
    }
    for exact in ["true", "{}", "{mostly_local: false}", "{mostly_local: true}", "{timeout: 1s}"] {
        assert_eq!(read(exact).1, "", "{exact}");
    }
}

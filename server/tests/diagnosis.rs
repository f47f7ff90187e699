//! Finding out why a request is decided as it is: `explain`, the debug log, and the metric near the limit.

use serde_json::{Value, json};

use crate::{
    envoy_api::{call, connect, request},
    support::{Folder, Server, descriptor, http, program, yearly},
};

const RULES: &str = "domain: d
descriptors:
  - key: plan
    descriptors:
      - key: user
        rate_limit: { unit: day, requests_per_unit: 5, exact: true }
  - key: plan
    value: pro*
    descriptors:
      - { key: team, value: red, rate_limit: { unlimited: true } }
";

/// Returns the standard output and the standard error of `explain`.
fn explain(arguments: &str) -> (String, String) {
    let folder = Folder::new();
    folder.write("a.yaml", RULES);
    let mut command = program();
    let output = command.args(["explain", "a.yaml"]).args(arguments.split(' ')).current_dir(folder.path()).output();
    let output = output.unwrap();
    assert_eq!(output.status.success(), !output.stdout.is_empty(), "{output:?}");
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn explain_shows_the_way_to_the_rule() {
    assert_eq!(
        explain("d plan=free user=ann").0,
        "item   plan with any value, at a.yaml:3\nitem   user with any value, at a.yaml:5\n\
         rule   plan,user, at a.yaml:5\nlimit  5 per day, exact\n"
    );
    let answer: Value = serde_json::from_str(&explain("d plan=pro2 team=red --json").0).unwrap();
    let rule = json!({ "path": "plan=pro*,team=red", "file": "a.yaml", "line": 10, "description": "unlimited" });
    assert_eq!((&answer["rule"], &answer["items"][0]["value"]), (&rule, &json!("pro*")));
}

#[test]
fn explain_says_why_no_rule_applies() {
    for (arguments, cause) in [
        ("e plan=free", "no rule file has the domain \"e\"; the domains are \"d\""),
        ("d Plan=free", "the domain has no key \"Plan\" in its `descriptors`, only \"plan\""),
        ("d plan=free", "the item at a.yaml:3 has no `rate_limit`; a further entry may have \"user\""),
        ("d plan=free user=ann path=/", "a.yaml:5 has no `descriptors`, so the entry with the key \"path\" is one too"),
        ("d plan=pro team=blue", "the item at a.yaml:7 has the key \"team\" only with other values: \"red\""),
        ("d plan=pro user=ann", "the rule \"plan,user\" at a.yaml:5 does not apply, because a more specific item"),
        ("d \u{1b}[2J=1", "no key \"\\u{1b}[2J\""),
    ] {
        let (output, _) = explain(arguments);
        assert!(output.contains("no rule  ") && output.contains(cause), "{arguments}: {output}");
    }
    assert!(explain("d plan=free,user=ann").1.contains("separate entries with spaces"));
    assert_eq!(explain("d plan=free secret").1, "error: entry 2 must have the form KEY=VALUE\n");
}

#[tokio::test]
async fn the_debug_log_has_each_decision_and_no_frames() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(5));
    let (quiet, server) = (Server::start(&rules, &[]), Server::start_with(&rules, &[], &[("LOG_LEVEL", "debug")]));
    let long = format!("long={}", "x".repeat(5_000));
    let descriptors = ["user=a\nERROR \u{1b}", "user=a\nERROR \u{1b}", "usr=ann", &long].map(descriptor).to_vec();
    for server in [&quiet, &server] {
        let channel = connect(server).await;
        call(&channel, request(descriptors.clone(), 3)).await.unwrap();
        let mut elsewhere = request(vec![descriptor("user=bob")], 1);
        elsewhere.domain = "e".into();
        call(&channel, elsewhere).await.unwrap();
        server.wait_for_log("no rule file has the request's domain", 1);
    }
    server.wait_for_log("descriptor decided", 5);
    let log = server.log();
    for line in [
        r#"domain="d" descriptor=user=a%0AERROR%20%1B rule="user" limit="5 per year" cost=3 outcome="allowed" remaining=2"#,
        r#"cost=3 outcome="refused" remaining=0"#,
        r#"descriptor=usr=ann rule="no rule" cost=3 outcome="no_rule""#,
        r#"xxx... rule="no rule""#,
        r#"domain="e" descriptor=user=bob rule="no rule" outcome="unknown_domain""#,
    ] {
        assert!(log.contains(line), "no {line}");
    }
    assert!(log.lines().all(|line| line.contains(" peerlimit") && line.len() < 1_500));
    assert!(!quiet.log().contains("descriptor decided"));
}

#[test]
fn admissions_near_the_limit_are_counted() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", yearly(100));
    for (ratio, first, expected) in [("", 79, Some(2.0)), ("0.29", 28, Some(2.0)), ("1", 97, None)] {
        let server = Server::start_with(&rules, &[], &[("NEAR_LIMIT_RATIO", ratio)]);
        // The second request reaches the ratio. Neither a check without a cost nor a refusal counts.
        let statuses = [first, 1, 1, 0, 1, 100].map(|hits| server.ask("user", "ann", hits).0);
        assert_eq!(statuses, [200, 200, 200, 200, 200, 429]);
        assert_eq!(server.metric("peerlimit_server_near_limit_total{domain=\"d\",rule=\"user\"}"), expected, "{ratio}");
    }
}

#[test]
fn json_tells_a_ban_from_a_spent_limit() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", yearly(0)), &["--admin", ":0"]);
    let descriptors = ["ann", "bob"].map(|user| json!({ "entries": [{ "key": "user", "value": user }] }));
    let metadata = || {
        let (status, body) = server.post("/json", &json!({ "domain": "d", "descriptors": descriptors }).to_string());
        (status, serde_json::from_str::<Value>(&body).unwrap().get("dynamicMetadata").cloned())
    };
    assert_eq!(metadata(), (429, None));
    assert_eq!(http(server.address("admin"), "PUT", "/bans/d/user=bob?duration=1h", "").0, 200);
    assert_eq!(metadata(), (429, Some(json!({ "banned": [1] }))));
}

#[test]
fn the_rules_have_one_fingerprint_everywhere() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", yearly(5)), &["--debug-port", "0"]);
    let fingerprint = server.metric("peerlimit_server_rules_fingerprint").unwrap();
    assert!(server.log().contains(&format!("fingerprint={fingerprint}\n")));
    let cluster = http(server.address("debug"), "GET", "/cluster", "").1;
    assert!(cluster.contains(&format!("rules fingerprint {fingerprint}")), "{cluster}");
}

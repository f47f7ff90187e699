//! Rules and requests meet in one normal form, for forward authentication and for the operator's commands.

use std::fmt::Write as _;

use serde_json::json;

use crate::{
    client::get,
    support::{Folder, Server, program, wait_for},
};

const NEVER_APPLIES: &str = "rule never applies";

fn item(key: &str, value: &str, count: u32) -> String {
    let limit = format!("{{unit: year, requests_per_unit: {count}}}");
    format!("- {{key: {key}, value: {}, detailed_metric: true, rate_limit: {limit}}}\n", json!(value))
}

fn file(items: &[String]) -> String {
    format!("domain: d\ndescriptors:\n{}", items.concat())
}

fn start(items: &[String]) -> (Server, Folder) {
    let folder = Folder::new();
    (Server::start(&folder.write("a.yaml", file(items)), &["--admin=:0"]), folder)
}

/// Returns how many of ten requests with this header field pass.
fn admitted(server: &Server, mapping: &str, field: &str) -> usize {
    let target = format!("/forward_auth/d/{mapping}");
    (0..10).filter(|_| get(server.address("http"), &target, &[field]).status == 200).count()
}

fn admitted_at(server: &Server, mapping: &str, path: &str) -> usize {
    admitted(server, mapping, &format!("x-forwarded-uri: {path}"))
}

#[test]
fn a_rule_for_a_path_applies_however_it_is_written() {
    type Case = (&'static [(&'static str, u32)], &'static [(&'static str, usize)], bool);
    // The items, the admissions for each path, and whether an item never applies.
    let cases: [Case; 20] = [
        (&[("/api/token/*", 2)], &[("/api/token/", 2), ("/api/tokens", 10)], false),
        (
            &[("/accounts/login/", 2), ("/api/resetPassword", 3)],
            &[("/accounts/login/", 2), ("/api/resetPassword", 3)],
            false,
        ),
        (&[("/Caf%C3%A9/*", 2), ("*.PHP", 0)], &[("/caf%c3%a9/a", 2), ("/a.php", 0), ("/a", 10)], false),
        (&[("/admin", 7), ("/Admin/", 0)], &[("/Admin/", 0), ("/admin", 0)], true),
        (&[("/login/", 7), ("/login", 2)], &[("/login/", 2)], true),
        (&[("/Admin/*", 7), ("/admin/secret*", 0)], &[("/admin/secret", 0), ("/admin/a", 7)], false),
        (&[("/admin/*", 7), ("/Admin/secret*", 0)], &[("/Admin/secret", 0), ("/admin/a", 7)], false),
        (&[("/admin/*", 7), ("/admin*", 0)], &[("/admin", 0), ("/admin/a", 7)], false),
        (&[("/admin/*", 0), ("/*", 7)], &[("/admin/", 0), ("/other", 7)], false),
        (&[("/users/*", 0), ("/users", 7)], &[("/users", 7)], false),
        (&[("/API/login*", 2), ("/api/*", 7)], &[("/API/login", 2), ("/api/a", 7)], false),
        (&[("/search?debug=1", 0)], &[("/search", 10)], true),
        (&[("*//*", 0), ("*%2F*", 0), ("/*/", 0), ("/*.", 0)], &[("/a/b", 10)], true),
        (&[("*.css", 4), ("/*", 0)], &[("/a.css", 4), ("/a", 0)], false),
        (&[("*.php/*", 0), ("/users/*/*", 0)], &[("/a.php", 10), ("/users/7", 10), ("/users/7/a", 0)], false),
        (&[("/*/*", 0)], &[("/", 10), ("/a", 10)], false),
        (&[("/api//*", 0), ("/api/*%2F*", 0), ("/api/*/", 0), ("/api/*.", 0)], &[("/api/a/b", 10)], true),
        (&[("/a%3Bb", 0), ("//", 0), ("/b%2A", 0)], &[("/a", 10), ("/", 10), ("/bc", 10)], true),
        (&[("/users/*/", 2)], &[("/users/7/", 2)], false),
        (&[("/projects/a%2Fb/*", 2)], &[("/projects/a%2Fb/issues", 2)], false),
    ];
    for (items, requests, warns) in cases {
        let (server, _folder) = start(&Vec::from_iter(items.iter().map(|(value, count)| item("route", value, *count))));
        for (path, count) in requests {
            assert_eq!(admitted_at(&server, "route=path", path), *count, "{path} under {items:?}");
        }
        if warns {
            server.wait_for_log(NEVER_APPLIES, 1);
        }
        assert_eq!(server.log().contains(NEVER_APPLIES), warns, "{items:?}");
    }
}

#[test]
fn other_values_are_converted_but_no_block_is_widened() {
    for (mapping, value, field, is_blocked) in [
        ("method", "post", "x-forwarded-method: POST", true),
        ("method", "HEAD", "x-forwarded-method: GET", false),
        ("host", "Shop.Example.", "x-forwarded-host: shop.example:80", true),
        ("host", "2001:DB8::1", "x-forwarded-host: [2001:db8::1]:80", true),
        ("host", "*:8443", "x-forwarded-host: shop.example", false),
        ("remote_address", "2001:db8::7", "x-forwarded-for: 2001:db8::8", true),
        ("remote_address", "2001:DB8:*", "x-forwarded-for: 2001:db8::8", true),
        ("header:authorization", "SSWS*", "authorization: SSWS a", true),
        ("header:authorization", "AWS4-* Credential=a*", "authorization: AWS4-HMAC-SHA256 Credential=a", true),
        ("remote_address", "0.0.0.0/0", "x-forwarded-for: 2001:db8::8", true),
        ("remote_address", "10.0.0.0/8", "x-forwarded-for: 2001:db8::8", false),
        ("masked_remote_address:48", "2001:db8:0:1::/64", "x-forwarded-for: 2001:db8:0:2::1", false),
    ] {
        let (server, _folder) = start(&[item(mapping.trim_prefix("header:").split(':').next().unwrap(), value, 0)]);
        assert_eq!(admitted(&server, mapping, field), if is_blocked { 0 } else { 10 }, "{value}");
    }
}

#[test]
fn json_matches_a_path_as_it_is_written() {
    let (server, _folder) = start(&[item("path", "/Login/", 0), item("path", "/admin/*", 0)]);
    assert_eq!(admitted_at(&server, "path", "/login"), 0);
    let statuses = ["/Login/", "/login", "/admin", "/admin/"].map(|path| server.ask("path", path, 1).0);
    assert_eq!(statuses, [429, 200, 200, 429]);
}

#[test]
fn a_field_has_one_count_in_any_case_of_its_name() {
    let (server, _folder) = start(&["- {key: X-Api-Key, rate_limit: {unit: year, requests_per_unit: 12}}".into()]);
    let counts =
        ["header:x-api-key", "header:X-API-KEY", "header:X-Api-Key"].map(|it| admitted(&server, it, "x-api-key: a"));
    assert_eq!(counts, [10, 2, 0]);
    assert!(server.command(&["usage", "d", "x-api-key=a"]).contains("12 of 12"));
    assert!(!server.command(&["ban", "d", "x-api-key=b", "--duration=1h"]).contains("warning"));
    assert_eq!(admitted(&server, "header:x-api-key", "x-api-key: b"), 0);
}

#[test]
fn commands_find_the_rule_of_a_request_also_after_a_reload() {
    for (key, mapping) in [("path", "path"), ("route", "route=path")] {
        let general = format!("- {{key: {key}, rate_limit: {{unit: year, requests_per_unit: 9}}}}\n");
        let mut items = vec![general, item(key, "/Login/", 2)];
        let (server, folder) = start(&items);
        assert_eq!(admitted_at(&server, mapping, "/Login/"), 2);
        items.push(item("other", "a", 1));
        folder.write("a.yaml", file(&items));
        wait_for("the reload", || server.admin("/counts/d/other=a")["usage"]["limit"].as_u64());

        let top = wait_for("the top list", || server.admin("/top/d")["permits"].get(0).cloned());
        assert_eq!([&top["usage"]["used"], &top["usage"]["limit"]], [2, 2], "{top}");
        for written in ["/Login/", "/login"] {
            let descriptor = format!("{key}={written}");
            assert!(server.command(&["usage", "d", &descriptor]).contains("2 of 2"), "{descriptor}");
            assert!(!server.command(&["reset", "d", &descriptor]).contains("warning"), "{descriptor}");
            assert_eq!(admitted_at(&server, mapping, "/login"), 2, "{descriptor}");
        }
    }
}

#[test]
fn an_instance_without_requests_finds_and_resets_the_count_of_its_peer() {
    let folder = Folder::new();
    let general = "- {key: path, rate_limit: {unit: month, requests_per_unit: 9}}\n".to_owned();
    let rules = folder.write("a.yaml", file(&[general, item("path", "/Login/", 2)]));
    let [busy, idle] = crate::costs::cluster(&rules, &["--admin=:0"]);
    assert_eq!(admitted_at(&busy, "path", "/login"), 2);
    wait_for("the count", || idle.command(&["usage", "d", "path=/login"]).contains("2 of 2").then_some(()));
    assert!(idle.command(&["reset", "d", "path=/login"]).contains("0 of 2"));
}

#[test]
fn commands_do_the_same_on_an_instance_that_has_seen_no_mapping() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", file(&[item("route", "/Login/", 2).replace("year", "month")]));
    let [busy, idle] = crate::costs::cluster(&rules, &["--admin=:0"]);
    let passes = || {
        (get(busy.address("http"), "/forward_auth/d/route=path", &["x-forwarded-uri: /login"]).status == 200)
            .then_some(())
    };
    assert_eq!(admitted_at(&busy, "route=path", "/login"), 2);
    wait_for("the count", || idle.command(&["usage", "d", "route=/Login/"]).contains("2 of 2").then_some(()));
    busy.command(&["ban", "d", "route=/Login/", "--duration=1h"]);
    wait_for("the ban", || idle.admin("/counts/d/route=/Login/")["banned_for_seconds"].as_u64());
    idle.command(&["reset", "d", "route=/Login/"]);
    idle.command(&["unban", "d", "route=/Login/"]);
    wait_for("an admission", passes);
}

#[test]
fn reset_clears_the_counts_of_both_kinds_of_proxies() {
    let (server, _folder) = start(&[item("path", "/Login/", 2)]);
    for _ in 0..2 {
        assert_eq!(admitted_at(&server, "path", "/Login/"), 2);
        assert_eq!([1; 3].map(|cost| server.ask("path", "/Login/", cost).0), [200, 200, 429]);
        assert!(!server.command(&["reset", "d", "path=/Login/"]).contains("warning"));
    }
}

#[test]
fn explain_names_both_rules_if_the_proxies_differ() {
    let folder = Folder::new();
    let rules = folder.write("a.yaml", file(&[item("path", "/Login/", 2), item("path", "/search", 3)]));
    let explain =
        |entry| String::from_utf8(program().arg("explain").arg(&rules).args(["d", entry]).output().unwrap().stdout);
    let text = explain("path=/login").unwrap();
    let (of_envoy, of_others) = text.split_once("nginx, Caddy and Traefik:").unwrap();
    assert!(of_envoy.contains("only with other values") && of_others.contains("2 per year"), "{text}");
    assert!(!explain("path=/search").unwrap().contains("Envoy"));
}

#[test]
fn each_unnamed_rule_has_its_own_label_and_no_name_is_listed_twice() {
    let mut items = Vec::from_iter((0..108).map(|number| item("generic_key", &format!("zone-{number}"), 100 + number)));
    for (key, count) in [("a", 9), ("b", 5)] {
        items.push(format!("- {{key: {key}, rate_limit: {{name: same, unit: year, requests_per_unit: {count}}}}}\n"));
    }
    let (server, _folder) = start(&items);
    let policies = |mapping: &str| {
        let reply = get(server.address("http"), &format!("/forward_auth/d/{mapping}"), &[]);
        reply
            .field("ratelimit-policy")
            .unwrap()
            .split(", ")
            .map(|it| it.split(";w=").next().unwrap())
            .collect::<String>()
    };
    let mut expected = String::new();
    for number in [1, 108] {
        write!(expected, r#""generic_key#{number}";q={}"#, 99 + number).unwrap();
    }
    assert_eq!(policies("value:zone-0/value:zone-107"), expected);
    let series = r##"peerlimit_server_descriptors_total{domain="d",rule="generic_key#108",outcome="allowed"}"##;
    assert_eq!(server.metric(series), Some(1.0));
    assert_eq!([policies("a=value:1/b=value:1"), policies("b=value:2/a=value:2")], [r#""same";q=5"#; 2]);
}

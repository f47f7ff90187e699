//! Reading and resetting counts, and the subcommands that call the admin port.

use std::time::Duration;

use peerlimit_server::{
    decide::{MAX_OVERRIDES, Outcome, Settings},
    limit::Unit,
    rules::Dialect,
};
use serde_json::{Value, json};

use crate::{
    costs::cluster,
    decisions::{Rig, SETTINGS, daily, with_limit},
    support::{Folder, Server, descriptor, eventually, http, program, yearly},
};

const MORE_RULES: &str = "\
- {key: voucher, rate_limit: {unit: year, requests_per_unit: 5, exact: true}}
- {key: tokens, rate_limit: {unit: year, requests_per_unit: 5, debt: true}}
- {key: login, rate_limit: {unit: day, unit_multiplier: 30, requests_per_unit: 5}}
- {key: team, value: 'red*', share_threshold: true, rate_limit: {unit: year, requests_per_unit: 5}}
- {key: remote_address, rate_limit: {unit: year, requests_per_unit: 5}}
- key: shop
  rate_limit: {unit: year, requests_per_unit: 5}
  descriptors: [{key: path, descriptors: [{key: user, rate_limit: {unit: year, requests_per_unit: 1}}]}]
- {key: free, rate_limit: {unlimited: true}}";

fn start<const N: usize>() -> (Folder, [Server; N]) {
    let folder = Folder::new();
    let servers = cluster(&folder.write("a.yaml", yearly(5) + MORE_RULES), &["--admin=:0", "--exact-timeout=30s"]);
    (folder, servers)
}

fn used(server: &Server, descriptor: &str) -> Value {
    server.admin(&format!("/counts/d/{descriptor}"))["usage"]["used"].clone()
}

#[test]
fn every_instance_shows_and_resets_the_count_of_the_cluster() {
    let (_folder, servers) = start::<3>();
    for key in ["user", "voucher", "login"] {
        let count = format!("{key}=secret-ann");
        let all_show = |expected: u64| eventually(&count, || servers.iter().all(|it| used(it, &count) == expected));
        assert!(servers.iter().all(|server| server.ask(key, "secret-ann", 1).0 == 200));
        assert_eq!(servers[0].ask(key, "bob", 2).0, 200);
        all_show(3);
        let answer: Value = serde_json::from_str(&servers[1].command(&["reset", "d", &count, "--json"])).unwrap();
        assert_eq!((&answer["used_before_reset"], &answer["usage"]["used"]), (&json!(3), &json!(0)), "{key}");
        all_show(0);
        assert_eq!((servers[2].ask(key, "secret-ann", 5), servers[0].ask(key, "bob", 1)), ((200, 0), (200, 2)));
    }
    servers[1].wait_for_log("count reset", 3);
    assert!(!servers[1].log().contains("secret-ann"));
}

#[test]
fn a_count_comes_with_its_rule_its_window_and_its_ban() {
    let (folder, [server]) = start();
    server.ask("user", "ann", 3);
    server.command(&["ban", "d", "user=ann", "--duration", "1h"]);
    let answer = server.admin("/counts/d/user=ann");
    let file = folder.path().join("a.yaml");
    assert_eq!(answer["rule"], json!({ "path": "user", "file": file, "line": 3, "description": "5 per year" }));
    let usage = &answer["usage"];
    assert_eq!([&usage["used"], &usage["limit"], &usage["remaining"]], [3, 5, 0]);
    assert!(["start", "end"].iter().all(|it| usage["window"][it].as_str().unwrap().ends_with("-01-01T00:00:00Z")));
    assert!((3_000..=3_600).contains(&answer["banned_for_seconds"].as_u64().unwrap()));

    assert!(server.command(&["reset", "d", "user=ann"]).contains("\nbanned      for "), "a reset lifts no ban");
    assert_eq!(server.command(&["unban", "d", "user=ann"]), "ban lifted\n");
    server.ask("user", "ann", 1);
    let table = server.command(&["usage", "d", "user=ann"]);
    assert!(table.contains("a.yaml:3\nlimit       5 per year\nused        1 of 5\nremaining   4\n"), "{table}");
    assert!(table.ends_with("\nbanned      no\n"), "{table}");
    let ban: Value = serde_json::from_str(&server.command(&["ban", "d", "usr=x", "--duration=1h", "--json"])).unwrap();
    assert!(ban["banned_for_seconds"].is_u64() && ban["warnings"][0].as_str().unwrap().contains("no rule"), "{ban}");
}

#[test]
fn the_count_is_the_one_that_requests_use() {
    let (_folder, [server]) = start();
    let odd = "a b,c=%41?#/../\u{1b}ä'";
    for (key, sent, asked, hits) in [
        ("tokens", "ann", "ann", 12),
        ("team", "red-1", "red-2", 2),
        ("remote_address", "2001:db8::/64", "2001:DB8::7", 3),
        ("user", odd, odd, 4),
    ] {
        server.ask(key, sent, hits);
        let call = |name, value: &str| {
            serde_json::from_str::<Value>(&server.command(&[name, "d", &format!("{key}={value}"), "--json"])).unwrap()
        };
        assert_eq!(call("usage", asked)["usage"]["used"], hits, "{key}");
        let named = if key == "remote_address" { sent } else { asked };
        assert_eq!(call("reset", named)["used_before_reset"], hits, "{key}");
        assert_eq!(server.ask(key, sent, 1), (200, 4), "{key}");
    }
    let shown = r"descriptor  $'user=a\x20b\x2cc=%41\x3f\x23/../\x1b\xc3\xa4\x27'";
    assert_eq!(server.command(&["usage", "d", &format!("user={odd}")]).lines().next(), Some(shown));

    for (limit, text) in [
        (json!({ "requestsPerUnit": 70, "unit": "YEAR" }), "70/year"),
        (json!({ "requestsPerUnit": 70, "unit": "YEAR", "unitMultiplier": 2 }), "70/2years"),
    ] {
        let own = json!({ "entries": [{ "key": "own", "value": "1" }], "limit": limit, "hitsAddend": 9 });
        server.post("/json", &json!({ "domain": "d", "descriptors": [own] }).to_string());
        assert!(server.command(&["usage", "d", "own=1", "--limit", text]).contains(" 9 of 70\n"));
        assert!(server.command(&["reset", "d", "own=1", "--limit", text]).contains(" 0 of 70\n"));
    }
}

#[tokio::test]
async fn reading_a_count_changes_nothing() {
    let rig = Rig::new(&[daily("key: k", 24, "burst: 24")]);
    rig.states("k=v", 10).await;
    rig.advance(3 * 3_600);
    let count = rig.decider.count_of("d", &descriptor("k=v")).await.unwrap().unwrap();
    for _ in 0..2 {
        let usage = count.usage().await;
        assert_eq!((usage.used, usage.remaining, usage.reset_after), (7, 17, Duration::from_secs(7 * 3_600)));
    }
}

#[test]
fn invalid_requests_get_their_cause() {
    let (_folder, [server]) = start();
    server.ask("user", "ann", 1);
    let deep = format!("/counts/d/{}", ["user=ann"; 33].join(","));
    for (method, path, status, cause) in [
        ("GET", "/counts/d/usr=ann", 200, "the domain has no key \\\"usr\\\""),
        ("DELETE", "/counts/d/usr=ann", 404, "has no count: the domain has no key \"usr\""),
        ("DELETE", "/counts/d/free=ann", 404, "`unlimited`"),
        ("DELETE", "/counts/e/user=ann", 400, "no rule file has the domain \"e\""),
        ("DELETE", "/counts/d/ann", 400, "expected /counts/DOMAIN/KEY=VALUE"),
        ("DELETE", "/counts/d/user=ann?b", 400, "the only query parameter is `limit`"),
        ("DELETE", "/counts/d/user=ann?limit=5/fortnight", 400, "limit is \"5/fortnight\""),
        ("DELETE", "/counts/d/user=ann?limit=1/9year", 400, "quota rate"),
        ("DELETE", &deep, 400, "more than 32 entries"),
        ("POST", "/counts/d/user=ann", 405, ""),
        ("GET", "/top/d", 404, "--track-top"),
        ("GET", "/top/e", 400, "no rule file has the domain"),
        ("GET", "/top/d?count=101", 400, "count is \"101\", must be from 1 to 100"),
    ] {
        let answer = http(server.address("admin"), method, path, "");
        assert!(answer.0 == status && answer.1.contains(cause), "{method} {path}: {answer:?}");
    }
    assert_eq!(used(&server, "user=ann"), 1);
    assert_eq!(server.get("/counts/d/user=ann").0, 404, "only the admin port has the route");

    let [admin, other] = ["admin", "http"].map(|port| format!("--admin={}", server.address(port)));
    for (arguments, cause) in [
        (&["status"][..], "no admin port; name it with --admin"),
        (&["status", &other], "is no admin port"),
        (&[&admin, "unban", "d", "user=ann"], "the descriptor is not banned (404 Not Found)"),
    ] {
        let output = program().args(arguments).output().unwrap();
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(cause), "{output:?}");
    }
}

#[test]
fn an_address_and_its_network_keep_their_own_counts_and_bans() {
    let (_folder, [server]) = start();
    server.ask("remote_address", "2001:db8::7", 1);
    server.ask("remote_address", "2001:db8::/64", 3);
    for _ in 0..2 {
        let table = server.command(&["reset", "d", "remote_address=2001:db8::7"]);
        assert!(table.contains("64 has a count of its own, which stays"), "{table}");
    }
    assert_eq!(used(&server, "remote_address=2001:db8::/64"), 3);

    server.command(&["ban", "d", "remote_address=2001:db8:1::/64", "--duration=1h"]);
    let shown = || server.admin("/counts/d/remote_address=2001:db8:1::2");
    assert!(shown()["descriptor"].as_str().unwrap().ends_with("64") && shown()["banned_for_seconds"].is_u64());
    assert_eq!(server.ask("remote_address", "2001:db8:1::2", 1), (200, 4));
    assert_eq!((&shown()["usage"]["remaining"], &shown()["banned_for_seconds"]), (&json!(4), &Value::Null));
}

#[test]
fn a_count_above_32_bits_is_shared_and_reset() {
    let (_folder, servers) = start::<2>();
    servers[0].ask("tokens", "ann", 5_000_000_000);
    eventually("both have the count", || servers.iter().all(|it| used(it, "tokens=ann") == 5_000_000_000_u64));
    servers[0].command(&["reset", "d", "tokens=ann"]);
    eventually("both have the reset", || servers.iter().all(|it| used(it, "tokens=ann") == 0));
}

#[test]
fn all_instances_show_an_exact_bucket_far_above_its_new_limit() {
    let folder = Folder::new();
    let servers: [_; 2] =
        cluster(&folder.write("a.yaml", yearly(5)), &["--admin=:0", "--exact", "--exact-timeout=30s"]);
    let limit = json!({ "requestsPerUnit": 100, "unit": "DAY", "unitMultiplier": 100 });
    let own = json!({ "entries": [{ "key": "own", "value": "1" }], "limit": limit, "hitsAddend": 45 });
    let request = json!({ "domain": "d", "descriptors": [own] }).to_string();
    assert!(servers.iter().all(|server| server.post("/json", &request).0 == 200));
    eventually("both show all permits", || servers.iter().all(|it| used(it, "own=1?limit=10/100day") == 90));
}

#[test]
fn usage_mentions_global_shadow_mode() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", yearly(5)), &["--admin=:0", "--shadow-mode"]);
    assert!(server.command(&["usage", "d", "user=ann"]).contains("the server is in shadow mode"));
}

#[tokio::test]
async fn reading_counts_takes_no_room_from_requests() {
    let rig = Rig::with(Settings { dialect: Dialect { token_buckets: true, ..SETTINGS.dialect }, ..SETTINGS }, &[]);
    for count in 1..=MAX_OVERRIDES as u32 + 1 {
        let read = rig.decider.count_of("d", &with_limit("k=v", count, Unit::Day)).await.unwrap().unwrap();
        assert_eq!(read.usage().await.limit, u64::from(count));
    }
    assert_eq!(rig.state_of(with_limit("k=v", 3, Unit::Hour)).await, (Outcome::Allowed, 2));
}

#[test]
fn a_reset_says_what_it_leaves() {
    let (_folder, [server]) = start();
    let reset = |key: &str, hits| {
        server.ask(key, "ann", hits);
        server.command(&["reset", "d", &format!("{key}=ann")])
    };
    let (plain, unused, nested) = (reset("user", 2), reset("user", 0), reset("shop", 2));
    assert!(plain.contains("reset from  2") && !plain.contains("warning"), "{plain}");
    assert!(unused.contains("nothing was reset") && !unused.contains("reset from"), "{unused}");
    assert!(nested.contains(r#"nested rules stay: "shop,path,user""#), "{nested}");
    server.command(&["ban", "d", "user=ann", "--duration=1h"]);
    assert!(reset("user", 2).contains("the ban stays"));
}

#[test]
fn the_first_command_of_the_readme_opens_the_admin_port() {
    let readme = include_str!("../README.md");
    let command = |start: &str| readme.split('`').find(|code| code.starts_with(start)).unwrap().replace(":8082", ":0");
    let folder = Folder::new();
    folder.write("rules.yaml", readme.split_once("```yaml").unwrap().1.split_once("```").unwrap().0);
    let start = command("peerlimit-server rules.yaml");
    let server = Server::spawn(program().args(start.split(' ').skip(1)).current_dir(folder.path())).ready();
    assert!(server.log().contains("port=\"admin\" address=127.0.0.1:"));
    let usage = command("peerlimit-server usage");
    assert!(server.command(&Vec::from_iter(usage.split(' ').skip(1).take(3))).contains("0 of 3"));
}

#[test]
fn a_summed_count_states_how_much_it_may_lack() {
    let folder = Folder::new();
    let rules = yearly(5) + "- {key: call, rate_limit: {unit: minute, requests_per_unit: 1000}}";
    let rules = folder.write("a.yaml", rules);
    let start = |args: &[&str]| Server::start_with(&rules, args, &[("PEERLIMIT_SUMMING", "always")]);
    let first = start(&["--admin=:0"]);
    let usage = |count: &str| first.admin(&format!("/counts/d/{count}"))["usage"].clone();
    assert_eq!(usage("call=ann")["may_lack"], 0, "a single instance does not sum");

    let _others = [(); 2].map(|()| start(&[&format!("--peers={}", first.address("gossip"))]));
    eventually("the instances sum", || usage("call=ann")["may_lack"] == 500);
    assert!(first.command(&["usage", "d", "call=ann"]).contains("up to 500 that other instances have admitted"));
    assert_eq!(usage("user=ann")["may_lack"], 0, "a yearly count is never summed");
}

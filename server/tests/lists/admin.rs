//! The admin port and its subcommands, for a descriptor with several limits.

use peerlimit_server::{limit::Unit, proto::Descriptor};
use serde_json::{Value, json};

use super::{Api, forward_auth, item, long, post, short, start, usages};
use crate::{
    decisions::with_limit,
    support::{Folder, Server, avoid_the_end_of, descriptor},
};

fn start_with_three_limits() -> (Folder, Server) {
    let bucket = "{unit: day, unit_multiplier: 30, requests_per_unit: 5}".to_owned();
    start(&[item("key: k", &[long(9, "exact: true"), short(2, ""), bucket])], &["--track-top"])
}

fn field(counted: &Value, name: &str) -> Value {
    usages(counted).map(|usage| usage[name].clone()).collect()
}

#[test]
fn usage_shows_all_limits_and_the_longest_first() {
    let (_folder, server) = start_with_three_limits();
    assert_eq!(Api::Json.admitted(&server, &["k"], 3), 2);
    let counted = server.admin("/counts/d/k=Json");
    assert_eq!([field(&counted, "limit"), field(&counted, "remaining")], [json!([9, 5, 2]), json!([7, 3, 0])]);
    let paths = [&counted["rule"], &counted["other_rules"][0], &counted["other_rules"][1]].map(|rule| &rule["path"]);
    assert_eq!(paths, ["k@year", "k@day.bucket", "k@day"]);

    let table = server.command(&["usage", "d", "k=Json"]);
    let rows = table.lines().filter(|row| row.starts_with("rule") || row.starts_with("used"));
    let cells: Vec<_> = rows.map(|row| row[4..].trim_start().split(',').next().unwrap()).collect();
    assert_eq!(cells, ["k@year", "2 of 9", "k@day.bucket", "2 of 5", "k@day", "2 of 2"], "{table}");
}

#[test]
fn a_single_limit_has_no_fields_for_others() {
    let (_folder, server) = start(&[item("key: k", &[long(9, "")])], &[]);
    let counted = server.admin("/counts/d/k=Json");
    assert!(counted["usage"]["limit"] == 9 && !counted.to_string().contains("other_"), "{counted}");
}

#[test]
fn reset_frees_all_limits() {
    let (_folder, server) = start_with_three_limits();
    for api in Api::ALL {
        assert_eq!(api.admitted(&server, &["k"], 3), 2);
        let answer: Value = serde_json::from_str(&server.command(&["reset", "d", &api.entry("k"), "--json"])).unwrap();
        let before =
            [&answer, &answer["other_usages"][0], &answer["other_usages"][1]].map(|it| &it["used_before_reset"]);
        assert_eq!((before.map(Value::as_u64), field(&answer, "used")), ([Some(2); 3], json!([0, 0, 0])));
        assert_eq!((api.admitted(&server, &["k"], 3), api.used(&server, "k")), (2, vec![2; 3]));
    }
}

#[test]
fn a_count_under_any_limit_makes_a_spelling_used() {
    let (_folder, server) = start(&[item("key: remote_address", &[short(2, ""), long(9, "")])], &[]);
    let is_idle = || server.command(&["reset", "d", "remote_address=192.0.2.7"]).contains("nothing was reset");
    assert!(is_idle());
    // The cost uses up the day, and leaves the year at 0.
    assert_eq!(server.ask("remote_address", "192.0.2.7", 3).0, 429);
    assert_eq!(server.admin("/counts/d/remote_address=::ffff:192.0.2.7")["descriptor"], "remote_address=192.0.2.7");
    assert!(!is_idle());
}

#[test]
fn a_ban_covers_all_limits_and_spends_none() {
    let (_folder, server) = start_with_three_limits();
    for api in Api::ALL {
        assert!(!server.command(&["ban", "d", &api.entry("k"), "--duration=1h"]).contains("warning"));
        assert_eq!((api.passes(&server, &["k"]), api.used(&server, "k")), (false, vec![0; 3]));
    }
    assert_eq!(field(&server.admin("/counts/d/k=Json"), "remaining"), json!([0, 0, 0]));
    assert!(forward_auth(&server, &["k"]).retry_after() <= 3_600);
    let free = descriptor("k=free");
    let (_, answer) = post(&server, &[free.clone(), Api::Json.descriptor("k"), free]);
    assert_eq!(answer["dynamicMetadata"]["banned"], json!([1]));
    for api in Api::ALL {
        server.command(&["unban", "d", &api.entry("k")]);
        assert_eq!(api.admitted(&server, &["k"], 3), 2);
    }
}

#[test]
fn top_counts_a_request_once() {
    avoid_the_end_of(3_600);
    let (_folder, server) = start_with_three_limits();
    assert_eq!(Api::Json.admitted(&server, &["k"], 3), 2);
    let top = server.admin("/top/d");
    assert_eq!(
        [&top["permits"][0]["count"], &top["refusals"][0]["count"], &top["permits"][0]["usage"]["limit"]],
        [3, 1, 9]
    );
}

#[test]
fn the_flag_for_a_limit_selects_that_limit_of_a_list() {
    avoid_the_end_of(86_400);
    for (fields, named) in [
        ("unit: day", "2/day"),
        ("unit: day, exact: true", "2/day"),
        ("unit: day, burst: 2", "2/day"),
        ("unit: day, unit_multiplier: 7", "2/7days"),
        ("unit: day, window: sliding", "2/day"),
        ("unit: day, window: sliding, unit_multiplier: 90", "2/90day"),
        ("unit: day, scope: daily", "2/day"),
    ] {
        let limits = [format!("{{requests_per_unit: 2, {fields}}}"), long(9, "")];
        let (_folder, server) = start(&[item("key: k", &limits)], &[]);
        assert_eq!(Api::Json.admitted(&server, &["k"], 3), 2);
        let table = server.command(&["usage", "d", "k=Json", "--limit", named]);
        let counts = ["k@day", " 2 of 2\n", "used", "k@year", "no rule"].map(|text| table.matches(text).count());
        assert_eq!(counts, [1, 1, 1, 0, 0], "{fields}: {table}");

        let table = server.command(&["reset", "d", "k=Json", "--limit", named]);
        assert!(!table.contains("warning"), "{fields}: {table}");
        assert_eq!(Api::Json.used(&server, "k"), [2, 0], "{fields}");
        assert_eq!(Api::Json.admitted(&server, &["k"], 3), 2, "{fields}");
    }
}

/// Returns the descriptor `k=Json` with a daily limit inside.
fn with_daily(count: u32) -> Descriptor {
    with_limit("k=Json", count, Unit::Day)
}

#[test]
fn the_flag_for_a_limit_still_covers_the_limit_of_a_proxy() {
    avoid_the_end_of(86_400);
    // Unlike a window, a token bucket shares no count with the limit that a proxy sends.
    let bucket = "{unit: day, requests_per_unit: 2, burst: 2}";
    let (_folder, server) = start(&[item("key: k", &[bucket.to_owned(), long(9, "")])], &[]);
    let passes = || post(&server, &[with_daily(2)]).0 == 200;
    assert_eq!((Api::Json.admitted(&server, &["k"], 1), [(); 3].map(|()| passes())), (1, [true, true, false]));
    assert_eq!(field(&server.admin("/counts/d/k=Json?limit=2/day"), "used"), json!([2, 1]));
    server.command(&["reset", "d", "k=Json", "--limit=2/day"]);
    assert_eq!((Api::Json.used(&server, "k"), [(); 3].map(|()| passes())), (vec![1, 0], [true, true, false]));
}

#[test]
fn the_flag_for_a_limit_spares_another_limit_with_the_same_unit() {
    avoid_the_end_of(86_400);
    let limits = ["{unit: day, requests_per_unit: 2, burst: 2}", "{unit: day, requests_per_unit: 9}"];
    let (_folder, server) = start(&[item("key: k", &limits.map(str::to_owned))], &[]);
    assert_eq!(Api::Json.admitted(&server, &["k"], 3), 2);
    server.command(&["reset", "d", "k=Json", "--limit=2/day"]);
    let counted = server.admin("/counts/d/k=Json");
    assert_eq!([field(&counted, "limit"), field(&counted, "used")], [json!([2, 9]), json!([0, 2])]);
}

#[test]
fn a_reset_warns_if_it_leaves_the_count_of_a_proxy() {
    avoid_the_end_of(86_400);
    let limits = ["{unit: day, requests_per_unit: 2, scope: s}", "{unit: day, requests_per_unit: 9}"];
    let (_folder, server) = start(&[item("key: k", &limits.map(str::to_owned))], &[]);
    let reset = |limit| server.command(&["reset", "d", "k=Json", "--limit", limit]);
    let passes = || post(&server, &[with_daily(2)]).0 == 200;
    assert!(!reset("2/day").contains("9 per day"), "the shared count is 0");
    assert_eq!([(); 3].map(|()| passes()), [true, true, false]);

    let table = reset("2/day");
    assert!(table.contains("\"9 per day\", which stays; to reset it, run `reset` with `--limit 9/day`"), "{table}");
    assert!(!passes());
    assert!(!reset("9/day").contains("warning"));
    assert!(passes());
}

#[test]
fn a_reset_warns_if_it_erases_the_count_of_another_limit() {
    avoid_the_end_of(86_400);
    let limits = ["{unit: day, requests_per_unit: 2}", "{unit: year, requests_per_unit: 9}"];
    let (_folder, server) = start(&[item("key: k", &limits.map(str::to_owned))], &[]);
    let reset = |limit| server.command(&["reset", "d", "k=Json", "--limit", limit]);
    assert_eq!(Api::Json.admitted(&server, &["k"], 3), 2);
    assert!(!reset("2/month").contains("was reset too"));
    let table = reset("2/year");
    assert!(table.contains("the rule's limit \"9 per year\" shares this count, and was reset too"), "{table}");
    assert_eq!(Api::Json.used(&server, "k"), [0, 2]);
}

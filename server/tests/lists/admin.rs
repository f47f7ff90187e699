//! The admin port and its subcommands, for a descriptor with several limits.

use serde_json::{Value, json};

use super::{Api, forward_auth, item, long, post, short, start, usages};
use crate::support::{Folder, Server, avoid_the_end_of, descriptor};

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

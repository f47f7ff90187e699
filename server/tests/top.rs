//! The top descriptors.

use peerlimit_server::decide::{Ranking, Settings};
use serde_json::json;

use crate::{
    costs::cluster,
    decisions::{Rig, SETTINGS, daily},
    support::{Folder, avoid_the_end_of, eventually, yearly},
};

/// Returns the lists by permits and by refusals, with the first value of each descriptor.
fn top(rig: &Rig, most: usize) -> [String; 2] {
    let top = rig.decider.top("d", most).unwrap().unwrap();
    let row = |(descriptor, count): &(peerlimit_server::proto::Descriptor, u64)| {
        format!("{}:{count}", String::from_utf8_lossy(&descriptor.entries[0].value))
    };
    [top.permits, top.refusals].map(|ranking: Ranking| ranking.iter().map(row).collect::<Vec<_>>().join(" "))
}

#[tokio::test]
async fn permits_and_refusals_are_ranked_in_shadow_mode_too() {
    for (shadow_mode, fields) in [(false, ""), (true, ""), (false, ", shadow_mode: true")] {
        let items = [daily(&format!("key: user, detailed_metric: true{fields}"), 100, "")];
        let rig = Rig::with(Settings { shadow_mode, ..SETTINGS }, &items);
        for (user, cost, times) in [("ann", 50, 3), ("bob", 1, 104), ("eve", 7, 1)] {
            for _ in 0..times {
                rig.states(&format!("user={user}"), cost).await;
            }
        }
        assert_eq!(top(&rig, 10), ["ann:150 bob:104 eve:7", "bob:4 ann:1"]);
        assert_eq!(top(&rig, 1), ["ann:150", "bob:4"], "a second reading counts nothing twice");
        rig.advance(3_600);
        assert_eq!(top(&rig, 10), ["", ""]);
        rig.states("user=bob", 2).await;
        assert_eq!(top(&rig, 10), ["bob:2", "bob:1"]);
    }
}

#[tokio::test]
async fn names_are_kept_only_where_the_operator_asks() {
    let (open, secret) = (daily("key: user, detailed_metric: true", 9, ""), daily("key: token", 9, ""));
    let rig = Rig::new(&[open.clone(), secret.clone()]);
    rig.states("user=ann token=secret other=x", 1).await;
    rig.load(&[open.clone(), daily("key: token, detailed_metric: true", 9, "")]);
    assert_eq!(top(&rig, 10)[0], "ann:1");
    rig.load(&[daily("key: user", 9, ""), daily("key: token, detailed_metric: true", 9, "")]);
    assert_eq!(top(&rig, 10)[0], "");
    rig.load(std::slice::from_ref(&secret));
    assert!(rig.decider.top("d", 10).unwrap().is_none());

    let rig = Rig::with(Settings { track_top: true, ..SETTINGS }, &[open, secret]);
    rig.states(&format!("user=ann token=secret other=x user={}", "a".repeat(1_024)), 1).await;
    assert_eq!(top(&rig, 10)[0], "ann:1 x:1 secret:1");
}

#[tokio::test]
async fn a_flood_hides_no_heavy_descriptor_and_takes_no_room() {
    let rig = Rig::with(Settings { track_top: true, ..SETTINGS }, &[]);
    for round in 0..300 {
        let flood: String = (0..100).map(|n| format!("k={round}-{n} ")).collect();
        rig.states(&(flood + if round < 200 { "k=early" } else { "k=late" }), 1).await;
        if round % 10 == 0 {
            rig.decider.publish_top().unwrap();
        }
    }
    assert_eq!(top(&rig, 2)[0], "early:200 late:100");
    // Three rounds of 100 are published before the first eviction, and later only the two heavy descriptors.
    assert!(rig.decider.limiter().stats().keys <= 302, "{:?}", rig.decider.limiter().stats());
}

#[cfg(unix)]
#[test]
fn instances_share_the_numbers_but_not_the_names() {
    avoid_the_end_of(3_600);
    let folder = Folder::new();
    let (rules, snapshot) = (folder.write("a.yaml", yearly(0)), folder.path().join("counts"));
    let [first] = cluster(&rules, &["--admin=:0", "--track-top", "--snapshot", snapshot.to_str().unwrap()]);
    let peers = format!("--peers={}", first.address("gossip"));
    let [second] = cluster(&rules, &["--admin=:0", "--track-top", &peers]);
    for (server, user, cost) in [(&first, "secret-ann", 5), (&second, "secret-ann", 4), (&first, "secret-bob", 7)] {
        server.ask("user", user, cost);
    }
    let rows = |server: &crate::support::Server, list: &str| {
        let top = server.admin("/top/d");
        json!(top[list].as_array().unwrap().iter().map(|row| [&row["descriptor"], &row["count"]]).collect::<Vec<_>>())
    };
    eventually("both have the sum", || {
        rows(&first, "permits") == json!([["user=secret-ann", 9], ["user=secret-bob", 7]])
            && rows(&second, "refusals") == json!([["user=secret-ann", 2]])
    });
    let table = second.command(&["top", "d"]);
    assert!(
        table.ends_with(
            "REFUSALS  USED  LIMIT       BANNED  DESCRIPTOR\n2         0     0 per year  no      user=secret-ann\n"
        ),
        "{table}"
    );

    let mut first = first;
    first.signal("TERM");
    assert!(first.wait_for_exit().success());
    assert!(
        !String::from_utf8_lossy(&std::fs::read(snapshot).unwrap()).contains("secret-")
            && !first.log().contains("secret-")
    );
}

#[tokio::test]
async fn the_first_requests_of_an_hour_are_ranked() {
    let rig = Rig::with(Settings { track_top: true, ..SETTINGS }, &[]);
    rig.states("k=old", 1).await;
    rig.decider.publish_top().unwrap();
    rig.advance(3_600);
    rig.states("k=new", 2).await;
    assert_eq!(top(&rig, 10)[0], "new:2");
}

#[tokio::test]
async fn a_spent_quota_is_a_refusal_only_if_all_are_spent() {
    let items = [daily("key: a", 1, ""), daily("key: b", 3, "")];
    let rig = Rig::with(Settings { track_top: true, quota_mode: true, ..SETTINGS }, &items);
    for _ in 0..4 {
        rig.states("a=small b=large", 1).await;
    }
    assert_eq!(top(&rig, 10)[1], "small:1 large:1");
}

#[test]
fn the_subcommand_joins_the_lists_of_several_instances() {
    avoid_the_end_of(3_600);
    let folder = Folder::new();
    let [first, second] = cluster(&folder.write("a.yaml", yearly(100)), &["--admin=:0", "--track-top"]);
    for (server, user, cost) in [(&first, "ann", 5), (&second, "ann", 4), (&first, "bob", 1), (&second, "worst", 70)] {
        server.ask("user", user, cost);
    }
    let alone = first.command(&["top", "d"]);
    assert!(alone.contains("covers 1 of 2 members; for the clients") && !alone.contains("worst"), "{alone}");

    let also = format!("--also=localhost:{},{}", second.address("admin").port(), first.address("admin"));
    eventually("the joined list", || {
        let top: serde_json::Value =
            serde_json::from_str(&first.command(&["top", "d", "--count=2", "--json", &also])).unwrap();
        let rows = top["permits"].as_array().unwrap().iter().map(|row| [&row["descriptor"], &row["count"]]);
        json!(rows.collect::<Vec<_>>()) == json!([["user=worst", 70], ["user=ann", 9]])
    });
    assert!(first.command(&["top", "d", &also]).contains("covers 2 of 2 members\n"));

    let ports = [format!("--admin={}", first.address("admin")), format!("--also={}", second.address("http"))];
    let output = crate::support::program().args(["top", "d"]).args(ports).output().unwrap();
    let [table, warnings] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(table.contains("covers 1 of 2") && warnings.contains("is no admin port"), "{output:?}");
}

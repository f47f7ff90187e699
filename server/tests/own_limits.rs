//! Customers with a number, a period, a zone or a start day of their own.

use peerlimit::{Quota, Window};
use peerlimit_server::{
    decide::{
        Outcome::{Allowed, Refused},
        RequestError, Settings,
    },
    limit::Unit,
    proto::{Descriptor, Override},
    rules::Dialect,
};

use crate::{
    decisions::{Rig, SETTINGS, daily, with_limit},
    support::{Folder, Server, descriptor},
};

const CUSTOMERS: u32 = 10_000;
const DAY: u64 = 24 * 60 * 60;

fn monthly(customer: u32, count: u32, more: &str) -> String {
    format!("{{key: id, value: {customer}, rate_limit: {{unit: month, requests_per_unit: {count}, {more}}}}}")
}

/// Asserts that a descriptor gets `limit` permits, and no more.
async fn assert_limit(rig: &Rig, descriptor: Descriptor, limit: u32) {
    let most = Descriptor { hits_addend: Some(u64::from(limit) - 1), ..descriptor.clone() };
    for (request, expected) in [(most, (Allowed, 1)), (descriptor.clone(), (Allowed, 0)), (descriptor, (Refused, 0))] {
        assert_eq!(rig.state_of(request).await, expected, "{limit}");
    }
}

#[tokio::test]
#[ignore = "takes seconds"]
async fn each_customer_in_a_file_gets_their_own_number() {
    let variants = ["", "exact: true", "start_day: 17", "time_zone: Asia/Tokyo"];
    let items = (0..CUSTOMERS).map(|id| monthly(id, id + 2, variants[id as usize % variants.len()]));
    let rig = Rig::new(&items.collect::<Vec<_>>());
    for id in 0..CUSTOMERS {
        assert_limit(&rig, descriptor(&format!("id={id}")), id + 2).await;
    }
    // This limit now has a plan, and had none before.
    rig.load(&[monthly(9_996, 20_000, "")]);
    assert_eq!(rig.states("id=9996", 1).await, [(Allowed, 20_000 - 9_998 - 1)]);
}

#[tokio::test]
#[ignore = "takes seconds"]
async fn each_customer_may_send_their_own_number() {
    for exact in [false, true] {
        let rig = Rig::with(Settings { dialect: Dialect { exact, ..SETTINGS.dialect }, ..SETTINGS }, &[]);
        let own = |id: u32| with_limit(&format!("id={id}"), id + 2, Unit::Month);
        // Many at once, because each addition of plans sets all of them again.
        let checks: Vec<_> = (0..CUSTOMERS).map(|id| Descriptor { hits_addend: Some(0), ..own(id) }).collect();
        for some in checks[..640].chunks(128) {
            assert!(rig.try_decide(some, 1).await.unwrap().allowed);
        }
        for id in 0..CUSTOMERS {
            assert_limit(&rig, own(id), id + 2).await;
        }
        let bucket = Override { requests_per_unit: 5, unit: Unit::Minute as i32, unit_multiplier: Some(15) };
        assert_limit(&rig, Descriptor { limit: Some(bucket), ..descriptor("id=0") }, 5).await;
    }
}

#[tokio::test]
async fn a_month_ends_on_the_start_day_of_its_rule() {
    // The first request is on 10 February.
    for (fields, seconds) in [
        ("start_day: 1", 19 * DAY),
        ("start_day: 10", 28 * DAY),
        ("start_day: 11", DAY),
        ("start_day: 31, exact: true", 18 * DAY),
        ("start_day: 11, time_zone: Asia/Tokyo", DAY - 9 * 3_600),
    ] {
        let rig = Rig::new(&[monthly(1, 1, fields), monthly(2, 0, fields), daily("key: id", 1, "")]);
        for (wait, outcome) in [(0, Allowed), (seconds - 1, Refused), (1, Allowed)] {
            rig.advance(wait);
            assert_eq!(rig.states("id=1 id=2", 1).await, [(outcome, 0), (Refused, 0)], "{fields}");
        }
    }
}

#[tokio::test]
async fn a_rule_with_several_units_counts_like_such_a_descriptor() {
    let rig = Rig::new(&["{key: k, rate_limit: {unit: minute, unit_multiplier: 15, requests_per_unit: 5}}".into()]);
    let limit = Override { requests_per_unit: 5, unit: Unit::Minute as i32, unit_multiplier: Some(15) };
    assert_eq!(rig.states("k=v", 4).await, [(Allowed, 1)]);
    assert_eq!(rig.state_of(Descriptor { limit: Some(limit), ..descriptor("k=v") }).await, (Allowed, 0));
    for (wait, outcome) in [(179, Refused), (1, Allowed)] {
        rig.advance(wait);
        assert_eq!(rig.states("k=v", 1).await, [(outcome, 0)]);
    }
}

#[tokio::test]
async fn a_day_ends_at_midnight_in_the_zone_of_its_rule() {
    for (zone, hours) in
        [("UTC", 24), ("europe/berlin", 23), ("America/New_York", 5), ("Etc/GMT+1", 1), ("Etc/GMT-1", 23)]
    {
        for more in ["", "exact: true"] {
            let rig = Rig::new(&[daily("key: k", 1, &format!("time_zone: {zone}, {more}")), daily("key: utc", 1, "")]);
            for (wait, outcome) in [(0, Allowed), (hours * 3_600 - 1, Refused), (1, Allowed)] {
                rig.advance(wait);
                assert_eq!(rig.states("k=v", 1).await, [(outcome, 0)], "{zone} {more}");
            }
        }
    }
}

#[tokio::test]
async fn limits_apply_while_other_quotas_fill_the_limiter() {
    let rig = Rig::new(&[]);
    let limiter = rig.decider.limiter();
    // Each of these limits takes the room of one quota.
    let mut others = (0..100).flat_map(|n| {
        let scope = limiter.scope(&format!("other-{n}"), Quota::per_calendar(1, Window::Day));
        (0..120).map(move |step| scope.with_limit((4 + step % 4) << (step / 4)))
    });
    let mut held = Vec::new();
    while !limiter.health().quotas_full {
        held.push(others.next().unwrap().unwrap());
    }
    assert_limit(&rig, with_limit("id=1", 1_234, Unit::Day), 1_234).await;
    rig.load(&[monthly(2, 77, "start_day: 17")]);
    assert_limit(&rig, descriptor("id=2"), 77).await;

    held.extend(others.map_while(Result::ok));
    let result = rig.try_decide(&[with_limit("id=3", 5, Unit::Week)], 1).await;
    assert!(matches!(result, Err(RequestError::Internal(_))), "{result:?} beside {} limits", held.len());
    // Token buckets have room of their own.
    rig.load(&[daily("key: id", 9, "burst: 9")]);
    assert!(rig.decide("id=4", 9).await.allowed && !rig.decide("id=4", 1).await.allowed);
}

#[test]
fn other_rules_for_a_zone_are_reported_beside_its_neighbour() {
    let folder = Folder::new();
    let item =
        |key, zone| format!("- {{key: {key}, rate_limit: {{unit: year, requests_per_unit: 9, time_zone: {zone}}}}}\n");
    let rules = format!("domain: d\ndescriptors:\n{}{}", item("west", "Etc/GMT+8"), item("east", "Etc/GMT+7"));
    let rules = folder.write("a.yaml", rules);
    // A TZif file without transitions, in which the western zone has the offset of the eastern one.
    let counts = [0, 0, 0, 0, 1, 4, -7 * 3_600].map(i32::to_be_bytes);
    let zones = folder.path().join("zones");
    folder.write("zones/Etc/GMT+8", [&b"TZif"[..], &[0; 16], counts.as_flattened(), b"\0\0MST\0"].concat());

    let first = Server::start(&rules, &[]);
    let peers = format!("--peers={}", first.address("gossip"));
    let second = Server::start_with(&rules, &[&peers], &[("TZDIR", zones.to_str().unwrap())]);
    second.wait_for_log("member up", 1);
    assert_eq!(second.ask("west", "ann", 9), (200, 0));
    first.wait_for_log("other time zone rules", 1);
    first.wait_for_log(r#"problem="time_zones_differ""#, 1);
}

#[tokio::test]
async fn a_sent_limit_keeps_the_count_and_the_window_of_its_rule() {
    for fields in [
        "start_day: 15",
        "time_zone: Asia/Tokyo",
        "start_day: 15, time_zone: Asia/Tokyo",
        "start: 2026-12-20T06:00:00Z",
        "window: sliding",
        "window: fixed, unit_multiplier: 3",
        "window: fixed, unit_multiplier: 3, start: 2026-12-20",
        "scope: paid",
    ] {
        let rig = Rig::new(&[monthly(1, 10, fields)]);
        let unit_multiplier = fields.contains("unit_multiplier").then_some(3);
        let sent = |requests_per_unit| Descriptor {
            limit: Some(Override { requests_per_unit, unit: Unit::Month as i32, unit_multiplier }),
            ..descriptor("id=1")
        };
        assert_limit(&rig, descriptor("id=1"), 10).await;
        assert_eq!(rig.state_of(sent(15)).await, (Allowed, 4), "{fields}");
        assert_eq!(rig.state_of(sent(11)).await, (Refused, 0), "{fields}");
        assert_eq!(rig.state_of(sent(u32::MAX)).await.0, Allowed, "{fields}");
        let [of_rule, of_proxy] = [descriptor("id=1"), sent(15)];
        let end =
            async |it| rig.decider.count_of("d", it).await.unwrap().unwrap().local_usage().window.map(|it| it.end);
        assert_eq!(end(&of_proxy).await, end(&of_rule).await, "{fields}");
        assert_limit(&rig, with_limit("id=1", 3, Unit::Day), 3).await;
        // The second reload removes the plans of the first rules.
        for _ in 0..2 {
            rig.load(&[monthly(1, 0, fields)]);
            assert_eq!(rig.state_of(sent(11)).await, (Refused, 0), "{fields}");
        }
    }
}

#[tokio::test]
async fn sent_limits_in_the_time_zone_of_a_rule_take_no_plans() {
    let rig = Rig::new(&[daily("key: id", 1, "time_zone: Asia/Tokyo")]);
    for id in 0..600 {
        assert_limit(&rig, with_limit(&format!("id={id}"), id + 2, Unit::Day), id + 2).await;
    }
}

//! Rules whose windows are not those of the calendar.

use std::{
    fs,
    time::{Duration, SystemTime},
};

use peerlimit::Quota;

use crate::{
    decisions::Rig,
    support::{Folder, Server, program},
};

fn rules(fields: &str) -> String {
    format!("domain: d\ndescriptors:\n- {{key: k, rate_limit: {{{fields}}}}}\n")
}

#[test]
fn explain_names_the_windows() {
    let folder = Folder::new();
    for (fields, expected) in [
        ("unit: minute, unit_multiplier: 15", "5 per 15 minutes, token bucket of 5"),
        ("unit: minute, unit_multiplier: 15, window: fixed", "5 per fixed 15m"),
        ("unit: month, unit_multiplier: 3, window: FIXED", "5 per fixed 3 months"),
        ("unit: minute, unit_multiplier: 15, window: sliding", "5 per sliding 15m"),
        ("unit: week, window: fixed", "5 per week"),
        ("unit: year, start: 2027-06-03T17:00:00.5+02:00", "5 per fixed year from 2027-06-03T15:00:00Z"),
    ] {
        let file = folder.write("a.yaml", rules(&format!("requests_per_unit: 5, {fields}")));
        let output = program().arg("explain").arg(file).args(["d", "k=v"]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
    }
}

#[test]
fn count_survives_a_new_number_but_no_new_length() {
    // The windows begin now, so none ends during the test.
    let quota = Quota::per_fixed_months(1, 1).starting_at(SystemTime::now()).unwrap().to_string();
    let fixed = format!("window: fixed, start: {}", quota.rsplit(' ').next().unwrap());
    for window in [&*fixed, &format!("{fixed}, exact: true"), "window: sliding", "window: sliding, exact: true"] {
        let folder = Folder::new();
        let file = |count, units| {
            rules(&format!("unit: minute, unit_multiplier: {units}, requests_per_unit: {count}, {window}"))
        };
        let server = Server::start(&folder.write("a.yaml", file(5, 15)), &["--token-buckets"]);
        assert_eq!([4, 1, 1].map(|hits| server.ask("k", "v", hits)), [(200, 1), (200, 0), (429, 0)]);
        for (loads, count, units, expected) in [(2, 9, 15, (200, 3)), (3, 9, 20, (200, 8)), (4, 0, 20, (429, 0))] {
            fs::rename(folder.write(".new", file(count, units)), folder.path().join("a.yaml")).unwrap();
            server.wait_for_log("rule files loaded", loads);
            assert_eq!(server.ask("k", "v", 1), expected, "{window}");
        }
    }
}

#[test]
fn check_warns_if_an_offset_shifts_the_renewal_of_months() {
    let folder = Folder::new();
    for (unit, start, warns) in [
        ("month", "2027-03-01T00:00:00+09:00", true),
        ("month", "2027-01-31 20:00-08", true),
        ("month", "2027-01-27T20:00:00-08:00", true),
        ("month", "2027-01-28T00:00:00+09:00", true),
        ("month", "2027-01-27T00:00:00+09:00", false),
        ("month", "2027-01-31T12:00:00+09:00", false),
        ("month", "2027-02-28T15:00:00Z", false),
        ("month", "2027-01-31", false),
        ("week", "2027-03-01T00:00:00+09:00", false),
    ] {
        let file = folder.write("a.yaml", rules(&format!("requests_per_unit: 5, unit: {unit}, start: {start}")));
        let output = program().arg("check").arg(file).output().unwrap();
        let warnings = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(warnings.contains("`time_zone` and `start_day`"), warns, "{start}: {warnings}");
    }
}

#[tokio::test]
async fn client_that_obeys_envoys_fields_gets_its_sliding_quota() {
    const PERIOD: Duration = Duration::from_secs(15 * 60);
    for is_exact in [false, true] {
        let limit =
            format!("unit: minute, unit_multiplier: 15, requests_per_unit: 100, window: sliding, exact: {is_exact}");
        let rig = Rig::new(&[format!("{{key: k, rate_limit: {{{limit}}}}}")]);
        let mut elapsed = Duration::ZERO;
        let mut admitted = 0;
        while elapsed < 20 * PERIOD {
            let verdict = rig.decide("k=v", 1).await;
            assert!(verdict.allowed, "after {elapsed:?}");
            admitted += 1;
            let status = &verdict.statuses[0];
            let is_spent = status.decision.unwrap().remaining == 0;
            let pause = if is_spent { status.until_reset().unwrap() } else { PERIOD / 110 };
            rig.clock.advance(pause);
            elapsed += pause;
        }
        assert!((85..=100).contains(&(admitted / 20)), "{admitted} in 20 periods");
    }
}

/// The library warns of calls that seem to lack a start or a plan. The rule files leave no such doubt.
#[cfg(unix)]
#[test]
fn rules_with_and_without_a_start_cause_no_warning() {
    let limits = [
        "requests_per_unit: 5, start_day: 15",
        "requests_per_unit: 5",
        "requests_per_unit: 7, start_day: 15",
        "requests_per_unit: 5, start_day: 15, time_zone: Asia/Tokyo",
        "requests_per_unit: 5, time_zone: Asia/Tokyo",
        "requests_per_unit: 5, window: fixed, unit_multiplier: 3, start: 2026-01-17",
        "requests_per_unit: 5, window: fixed, unit_multiplier: 3",
        "requests_per_unit: 5, window: sliding, debt: true",
        "requests_per_unit: 5, burst: 5, debt: true",
        "requests_per_unit: 0, start_day: 15",
        "requests_per_unit: 0",
    ];
    let item = |(value, limit)| format!("- {{key: k, value: {value}, rate_limit: {{unit: month, {limit}}}}}\n");
    let items: Vec<_> = limits.iter().enumerate().map(item).collect();
    let folder = Folder::new();
    let rules = folder.write("a.yaml", format!("domain: d\ndescriptors:\n{}", items.concat()));
    for exact in ["--exact=false", "--exact"] {
        let mut server = Server::start(&rules, &["--admin=:0", exact]);
        for value in 0..limits.len() {
            for cost in [0, 1, 0, 20] {
                server.ask("k", &value.to_string(), cost);
            }
            server.command(&["reset", "d", &format!("k={value}")]);
        }
        server.command(&["usage", "d", "k=0", "--limit=9/month"]);
        server.signal("TERM");
        assert!(server.wait_for_exit().success());
        assert!(!server.log().contains("WARN peerlimit::table"));
    }
}

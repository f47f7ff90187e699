//! Tests of calendar windows in a table that is too small, and of updates that name no quota.

use super::*;
use crate::{
    bucket::Window,
    table::{Adopt, Rules},
};

const HOUR: u64 = 60 * 60 * 1_000;

#[test]
fn keys_without_room_keep_their_quota_and_reset() {
    let (table, spec) = table_of(256, false, Quota::per_calendar(3, Window::Hour));
    for hour in 1..4 {
        let now = Timestamp::from_millis(hour * HOUR);
        let decide = |key: u64, cost| {
            let key = key.to_le_bytes();
            table.terms(&spec, None, &key, spec.digest(&key), 0, || now).decide(cost, || now)
        };
        let admitted = (0..512).filter(|key| decide(*key, 3).allowed).count();
        assert!(admitted > 500, "{admitted} in hour {hour}");
        assert!((0..512).all(|key| decide(key, 1).retry_after == Some(Duration::from_millis(HOUR))));
        assert!(table.is_short_of_memory(now));
        table.set_quota(&spec, Quota::per_calendar(4, Window::Hour), || now);
        assert!((0..512).all(|key| !decide(key, 2).allowed), "shared counts follow the quota");
        table.set_quota(&spec, Quota::per_calendar(3, Window::Hour), || now);
    }
    assert!(table.stats().untracked > 0);
    assert!(!table.is_short_of_memory(Timestamp::from_millis(4 * HOUR)));
}

/// An owner's receipt for its own caller is such an update.
#[test]
fn update_without_a_quota_counts_in_its_window() {
    let (table, spec) = table_of(256, true, Quota::per_second(1));
    let (now, later) = (Timestamp::from_millis(HOUR), Timestamp::from_millis(2 * HOUR));
    table.set_rules(&spec, Rules::new().plan("pro", Quota::per_calendar(10, Window::Month)), || now).unwrap();
    let plan = spec.controls().plan(spec.id().of_plan("pro"));
    let terms = table.terms(&spec, plan.as_deref(), b"ann", spec.digest(b"ann"), 0, || now);
    let meter = table.meter_for_update(&spec, terms.digest, None, Adopt::Always, now);
    table.charge(&meter, terms.digest, Charge::of(7, now), now);
    assert_eq!(terms.decide(1, || later).remaining, 2);
}

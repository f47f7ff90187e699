//! Quotas in the formats of serde.

use std::{
    num::NonZeroU32,
    time::{Duration, UNIX_EPOCH},
};

use proptest::{prelude::*, sample::select, test_runner::RngSeed};

use super::{config, magnitude, quotas};
use crate::{
    bucket::{Anchor, Quota, Schedule, Window},
    time_zones::ZoneId,
};

/// Generates all kinds of window, with each zone, start day and start that the kind allows.
fn windows() -> impl Strategy<Value = Quota> {
    let count = || magnitude(Quota::MAX_BURST);
    let seconds = || magnitude(366 * 86_400);
    let plain = prop_oneof![
        (count(), select(Window::ALL.to_vec())).prop_map(|(count, window)| Quota::per_calendar(count, window)),
        (count(), seconds()).prop_map(|(count, length)| Quota::per_fixed(count, Duration::from_secs(length))),
        (count(), 1..=12_u32).prop_map(|(count, months)| Quota::per_fixed_months(count, months)),
        (count(), seconds()).prop_map(|(count, period)| Quota::per_sliding(count, Duration::from_secs(period.max(10)))),
    ];
    let zones = select(vec!["UTC", "Etc/UTC", "Europe/Berlin", "Etc/GMT+5", "America/Port-au-Prince"]);
    // About half of the days and of the starts are out of range, and leave the quota as it is.
    (plain, zones, 0..64_u8, 0..1_u64 << 33).prop_map(|(quota, zone, day, start)| {
        let quota = quota.with_zone(zone).unwrap_or(quota);
        let quota = quota.with_start_day(day).unwrap_or(quota);
        quota.starting_at(UNIX_EPOCH + Duration::from_secs(start)).unwrap_or(quota)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4_096, rng_seed: RngSeed::Fixed(1), ..config() })]

    #[test]
    fn every_kind_of_quota_survives_the_round_trip(quota in prop_oneof![1 => quotas(), 4 => windows()], refuses: bool) {
        let quota = if refuses { quota.refuse_all() } else { quota };
        let json = serde_json::to_string(&quota).unwrap();
        prop_assert_eq!(&json, &format!("\"{quota}\""));
        prop_assert_eq!(serde_json::from_reader::<_, Quota>(json.as_bytes()).unwrap(), quota);
        let binary = bincode::config::standard();
        let bytes = bincode::serde::encode_to_vec(quota, binary).unwrap();
        prop_assert_eq!(bincode::serde::decode_from_slice::<Quota, _>(&bytes, binary).unwrap().0, quota);
    }
}

#[test]
fn quota_in_an_unknown_zone_is_not_written_as_utc() {
    let schedule = Schedule::Calendar(Window::Day, Anchor::in_zone(Some(ZoneId(NonZeroU32::MAX))));
    let error = serde_json::to_string(&Quota::in_windows(5, schedule).unwrap()).unwrap_err();
    assert_eq!(error.to_string(), "the text \"5 per calendar day\" does not describe this quota completely");
}

#[test]
fn invalid_value_gives_an_error_with_the_cause() {
    for (json, cause) in [
        ("100", "expected a quota such as \"100/s\""),
        ("\"100\"", "expected COUNT/PERIOD"),
        ("\"2M/s\"", "must be at most 1000000 per second"),
        ("\"5 per calendar day in Mars\"", "unknown time zone \"Mars\""),
    ] {
        let error = serde_json::from_str::<Quota>(json).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

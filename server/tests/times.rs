//! The forms in which the server prints times and durations. Scripts read them.

use std::time::{Duration, SystemTime};

use peerlimit_server::times;

#[test]
fn dates_have_whole_seconds_in_utc() {
    for (millis, text) in [
        (0, "1970-01-01T00:00:00Z"),
        (1_801_396_800_999, "2027-01-31T12:00:00Z"),
        (253_402_300_799_000, "9999-12-31T23:59:59Z"),
    ] {
        assert_eq!(times::date(SystemTime::UNIX_EPOCH + Duration::from_millis(millis)), text);
    }
}

#[test]
fn printed_durations_are_valid_in_flags() {
    for (millis, text) in [
        (0, "0s"),
        (61_500, "1m 1s 500ms"),
        (90_000_000, "1day 1h"),
        (2_592_000_000, "30days"),
        (65_918_016_000, "2years 1month 2days"),
    ] {
        assert_eq!(times::duration(Duration::from_millis(millis)), text);
        assert_eq!(peerlimit::config::duration::parse(text), Ok(Duration::from_millis(millis)));
    }
}

use super::*;

#[test]
fn outage_is_reported_when_it_begins_and_when_it_ends() {
    let at = |secs| Timestamp::ZERO.saturating_add(Duration::from_secs(secs));
    let log = OutageLog::new("a store", Clock::system());
    assert_eq!(log.succeeded(at(1)), None);
    assert!(log.failed(at(2)));
    assert!(!log.failed(at(3)));
    assert_eq!(log.succeeded(at(4)), None, "some requests succeed during the outage");
    assert!(!log.failed(at(5)));
    assert_eq!(log.succeeded(at(14)), None);
    assert_eq!(log.succeeded(at(15)), Some(3));
    assert_eq!(log.succeeded(at(30)), None);
    assert!(log.failed(at(31)), "a later failure must start a new outage");
}

#[test]
fn reconnect_pause_grows_to_a_maximum_and_has_jitter() {
    let pauses = |random| [0, 1, 2, 3, 4, 5, 6, u32::MAX].map(|failures| pause(failures, random).as_millis());
    assert_eq!(pauses(u64::MAX), [10, 20, 40, 80, 160, 320, 500, 500]);
    assert_eq!(pauses(0), [5, 10, 20, 40, 80, 160, 250, 250]);
}

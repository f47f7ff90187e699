use super::*;

/// Returns whether stalls of one second count as an overload, if one ends at each multiple of `period`.
fn is_overloaded_by_stalls(period_millis: u64) -> bool {
    let mut load = Load::new();
    (1..=6).map(|turn| Timestamp::from_millis(turn * period_millis)).any(|now| {
        load.note_delay(Duration::from_secs(1), 1_000, now);
        load.delays.has_tripped_within(Load::RECOVERY, now)
    })
}

#[test]
fn long_stalls_in_a_row_are_an_overload() {
    assert!(is_overloaded_by_stalls(1_010));
    assert!(!is_overloaded_by_stalls(5_000));
}

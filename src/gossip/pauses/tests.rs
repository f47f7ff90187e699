use super::*;

fn at(millis: u64) -> Timestamp {
    Timestamp::from_nanos(millis * 1_000_000)
}

#[test]
fn datagrams_buffered_during_a_pause_count_as_old() {
    let mut pauses = Pauses::new(Duration::from_millis(200), at(0));
    for turn in 1..=10 {
        assert!(!pauses.note_input(at(turn * 200)));
        assert_eq!(pauses.arrival(at(turn * 200)), at(turn * 200));
    }
    // This delay is normal on a busy machine, so it is not a pause.
    assert!(!pauses.note_input(at(3_200)));
    assert!(pauses.note_input(at(63_200)));
    assert_eq!(pauses.arrival(at(63_200)), at(3_200));
    assert!(!pauses.note_input(at(63_300)));
    assert_eq!(pauses.arrival(at(63_449)), at(3_200));
    assert_eq!(pauses.arrival(at(63_450)), at(63_450));
}

#[test]
fn clock_going_backwards_is_not_a_pause() {
    let mut pauses = Pauses::new(Duration::from_millis(200), at(10_000));
    assert!(!pauses.note_input(at(5_000)));
    assert!(!pauses.note_input(at(10_100)));
    assert_eq!(pauses.arrival(at(10_100)), at(10_100));
}

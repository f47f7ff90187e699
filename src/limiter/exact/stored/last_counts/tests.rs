use super::*;

fn id(key: u64) -> CountId {
    (0, Digest::from_words(key, 0))
}

fn at(millis: u64) -> Timestamp {
    Timestamp::from_nanos(millis * 1_000_000)
}

#[test]
fn last_50_000_counts_fit_into_10_mib() {
    let mut counts = LastCounts::default();
    (0..150_000).for_each(|key| counts.record(id(key), LastCount::new(key, 0, at(0), at(0)), false));
    // A map leaves an eighth of its slots empty, and keeps its former half while it grows.
    let slots = (counts.newer.capacity() * 3 / 2 + counts.older.capacity()) * 8 / 7;
    assert!(slots * (size_of::<(CountId, LastCount)>() + 1) < 10 << 20, "{slots}");
    assert!((100_000..150_000).all(|key| counts.get(id(key)).is_some_and(|count| count.used(0) == key)));
}

#[test]
fn only_a_refund_replaces_the_answer_to_a_later_call() {
    let mut counts = LastCounts::default();
    for (used, asked, is_refund, kept) in [(7, 2, false, 7), (6, 1, false, 7), (0, 1, true, 0)] {
        counts.record(id(1), LastCount::new(used, 0, at(asked), at(3)), is_refund);
        assert_eq!(counts.get(id(1)).map(|count| count.used(0)), Some(kept));
    }
}

#[test]
fn renewed_count_refuses_for_less_than_a_second() {
    let mut count = LastCount::new(1, 0, at(0), at(0));
    count.renew(at(850));
    assert!(count.is_fresh(at(899)) && !count.is_fresh(at(900)));
}

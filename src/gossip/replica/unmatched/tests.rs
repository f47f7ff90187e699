use crate::{
    crdt::{DigestKey, ScopeId},
    gossip::tests::at,
};

use super::{Kind::*, *};

const REFILL: Duration = Duration::from_secs(60);

fn key(number: u8) -> ScopedDigest {
    ScopedDigest { scope: ScopeId::of(""), digest: DigestKey::PUBLIC.digest(&[number]) }
}

/// Returns a list with a tolerance of 250 ms, in which key 0 has got ten permits of each kind after one second.
fn filled(max_keys: usize) -> Unmatched {
    let mut unmatched = Unmatched::new(max_keys, Duration::from_millis(200));
    Kind::ALL.into_iter().for_each(|kind| unmatched.add(key(0), kind, 10, at(1_000)));
    unmatched
}

fn permits(unmatched: &Unmatched) -> [u64; 4] {
    Kind::ALL.map(|kind| unmatched.of(key(0), kind))
}

#[test]
fn permits_add_up_by_kind_and_are_taken_once() {
    let mut unmatched = filled(8);
    unmatched.add(key(0), PeerRefunds, 5, at(1_000));
    assert_eq!([9; 3].map(|most| unmatched.take(key(0), PeerRefunds, most, REFILL, at(2_000))), [9, 6, 0]);
    assert_eq!(permits(&unmatched), [0, 10, 10, 10]);
}

#[test]
fn permits_are_void_after_the_refill_time() {
    let mut unmatched = filled(8);
    assert_eq!([61_000, 61_001].map(|now| unmatched.take(key(0), PeerRefunds, 1, REFILL, at(now))), [1, 0]);
    assert_eq!(permits(&unmatched), [0, 10, 10, 10]);
}

#[test]
fn update_may_seem_later_by_the_tolerance() {
    let unmatched = filled(8);
    assert_eq!([0, 1_250, 1_251].map(|time| unmatched.may_precede(key(0), PeerRefunds, at(time))), [true, true, false]);
    assert!(!unmatched.may_precede(key(1), PeerRefunds, at(0)));
}

#[test]
fn correction_creates_no_permits_and_frees_an_empty_key() {
    let mut unmatched = filled(8);
    unmatched.clear(OwnRefunds);
    Kind::ALL.into_iter().for_each(|kind| unmatched.correct(key(0), kind, 3));
    assert_eq!(permits(&unmatched), [3, 0, 3, 3]);
    Kind::ALL.into_iter().for_each(|kind| unmatched.correct(key(0), kind, 0));
    assert_eq!(unmatched.keys(), []);
}

#[test]
fn full_list_drops_only_new_keys_and_reports_that_once() {
    let mut unmatched = filled(1);
    unmatched.add(key(0), PeerRefunds, 1, at(1_000));
    unmatched.add(key(1), PeerRefunds, 0, at(1_000));
    assert!(!unmatched.take_overflow());
    unmatched.add(key(1), PeerRefunds, 1, at(1_000));
    assert_eq!([unmatched.take_overflow(), unmatched.take_overflow()], [true, false]);
    assert_eq!((unmatched.keys(), permits(&unmatched)), (vec![key(0)], [11, 10, 10, 10]));
}

#[test]
fn permits_outlast_the_horizon_only_while_there_is_room() {
    let cases = [
        ("within the tolerance", 8, [1_250, 1_250], false, [10; 4]),
        ("beyond it", 8, [1_251, 1_251], false, [0; 4]),
        ("an unknown member may have the admission", 8, [2_000, 0], false, [0, 10, 0, 0]),
        ("a snapshot may have any other half", 8, [2_000, 2_000], true, [10; 4]),
        ("the list is half full", 2, [2_000, 0], true, [0; 4]),
    ];
    for (case, max_keys, [horizon, oldest], awaits_snapshots, left) in cases {
        let mut unmatched = filled(max_keys);
        unmatched.expire(at(horizon), at(oldest), awaits_snapshots);
        assert_eq!(permits(&unmatched), left, "{case}");
    }
}

#[test]
fn key_counts_as_just_refunded_within_the_tolerance() {
    let mut unmatched = filled(8);
    unmatched.add(key(1), DoubtfulRefunds, 1, at(1_000));
    assert_eq!(
        [1_100, 1_250, 1_251].map(|now| unmatched.just_refunded(at(now))),
        [vec![(key(0), 10)], vec![(key(0), 10)], vec![]]
    );
    assert_eq!(permits(&unmatched), [10; 4]);
}

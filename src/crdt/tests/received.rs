//! Tests that `Received` behaves like a set of versions.

use super::*;
use crate::crdt::received::Received;

/// Returns the highest `n` such that the set contains all of `1..=n`.
fn contiguous(covered: &BTreeSet<u64>) -> Version {
    version((1..).take_while(|version| covered.contains(version)).last().unwrap_or(0))
}

proptest! {
    #![proptest_config(config(512))]

    #[test]
    fn received_versions_behave_like_a_set(ranges in prop::collection::vec((0..60_u64, 0..60_u64), 0..30)) {
        let (mut held, mut covered) = (Received::default(), BTreeSet::new());
        for (from, to) in ranges {
            // Some ranges end before they begin. Such a range covers no version.
            let no_gap = from <= held.upto().raw();
            prop_assert_eq!(held.cover(version(from), version(to)), no_gap);
            covered.extend(from + 1..=to);
            prop_assert_eq!(held.upto(), contiguous(&covered));
        }
    }

    #[test]
    fn missing_versions_never_count_as_received(ranges in prop::collection::vec((0..400_u64, 1..4_u64), 100..300)) {
        let (mut held, mut covered) = (Received::default(), BTreeSet::new());
        for (from, length) in ranges {
            held.cover(version(from), version(from + length));
            covered.extend(from + 1..=from + length);
            prop_assert!(held.upto() <= contiguous(&covered));
        }
        held.cover(Version::NONE, version(500));
        prop_assert_eq!((held.upto(), held.has_gap()), (version(500), false));
    }
}

#[test]
fn version_vector_advances_when_a_gap_is_filled() {
    let mut log = log(1);
    let upto = |log: &ReplicaLog| log.versions().find(|(id, _)| *id == run(2)).map(|(_, version)| version.raw());
    assert!(log.cover(run(2), version(0), version(3), at(1)));
    assert!(!log.cover(run(2), version(5), version(9), at(2)));
    assert!(log.has_gap(run(2)));
    assert_eq!(upto(&log), Some(3));
    assert!(!log.cover(run(2), version(20), version(30), at(3)));
    assert!(log.cover(run(2), version(3), version(5), at(4)));
    assert_eq!(upto(&log), Some(9));
    assert!(log.has_gap(run(2)));
    // This range fills the last gap, and overlaps versions that have already arrived.
    assert!(log.cover(run(2), version(1), version(25), at(5)));
    assert_eq!((upto(&log), log.has_gap(run(2))), (Some(30), false));
    assert_eq!(log.version_of(run(2)), version(30));
    assert_eq!(log.version_of(run(3)), Version::NONE);
}

/// The engine marks versions as received with [`ReplicaLog::cover`], after it has applied all deltas of a datagram.
#[test]
fn apply_delta_does_not_mark_versions_as_received() {
    let mut log = log(1);
    let _new_permits = log.apply_delta(run(2), &delta(1, 0, 5, 1), at(1));
    assert_eq!(log.version_of(run(2)), Version::NONE);
}

#[test]
fn peers_cannot_raise_the_version_of_this_node() {
    let mut log = log(1);
    log.publish(key(1), 1, at(1));
    assert!(log.cover(run(1), version(0), version(100), at(1)));
    assert_eq!(log.own_version(), version(1));
    assert_eq!(log.in_sync_since(run(1), at(50)), Duration::ZERO);
}

#[test]
fn node_is_in_sync_only_if_it_has_all_updates() {
    let mut log = log(1);
    assert_eq!(log.in_sync_since(run(2), at(10)), Duration::MAX);
    log.cover(run(2), version(0), version(3), at(10));
    assert_eq!(log.in_sync_since(run(2), at(12)), Duration::from_secs(2));
    // Version 5 arrives but version 4 is missing, so the node is not in sync.
    log.cover(run(2), version(4), version(5), at(20));
    assert_eq!(log.in_sync_since(run(2), at(20)), Duration::from_secs(10));
    // A peer reports that version 5 existed at 19 s. Version 4 is still missing, so the sync time must not advance.
    log.note_in_sync(run(2), version(5), at(19));
    assert_eq!(log.in_sync_since(run(2), at(20)), Duration::from_secs(10));
    // At 15 s, only versions 1 to 3 existed. This node has all three, so it is in sync as of 15 s.
    log.note_in_sync(run(2), version(3), at(15));
    assert_eq!(log.in_sync_since(run(2), at(20)), Duration::from_secs(5));
    // An older report changes nothing.
    log.note_in_sync(run(2), version(3), at(11));
    assert_eq!(log.in_sync_since(run(2), at(20)), Duration::from_secs(5));
}

#[test]
fn repeated_frame_does_not_update_the_time_of_the_last_sync() {
    let mut log = log(1);
    log.cover(run(2), version(0), version(3), at(10));
    log.cover(run(2), version(4), version(5), at(20));
    // The first frame is repeated. Version 4 is still missing.
    log.cover(run(2), version(0), version(3), at(100));
    assert!(log.has_gap(run(2)));
    assert_eq!(log.in_sync_since(run(2), at(100)), Duration::from_secs(90));
}

use std::{iter, thread};

use super::*;

/// Clones on a thread whose stripe is not that of `original`.
fn clone_elsewhere(original: &StripedArc<u8>) -> StripedArc<u8> {
    let clone = || (stripe() != original.0.stripe).then(|| original.clone());
    (0..100).find_map(|_| thread::scope(|scope| scope.spawn(clone).join().unwrap())).unwrap()
}

#[test]
fn clones_share_a_count_only_within_a_stripe() {
    let original = StripedArc::new(7);
    let kept = clone_elsewhere(&original);
    let [one, other] = [kept.clone(), kept.clone()];
    assert!(Arc::ptr_eq(&one.0, &other.0) && !Arc::ptr_eq(&one.0, &kept.0));
    assert_eq!((Arc::strong_count(&original.0), *one), (1, 7));
}

#[test]
fn value_is_dropped_with_the_last_clone() {
    for last in 0..4 {
        let mut clones: Vec<_> =
            iter::successors(Some(StripedArc::new(7)), |of| Some(clone_elsewhere(of))).take(4).collect();
        let value = clones[0].downgrade();
        let last = clones.remove(last);
        drop(clones);
        assert!(value.upgrade().is_some());
        drop(last);
        assert!(value.upgrade().is_none());
    }
}

#[test]
fn value_is_unique_once_all_stripes_have_dropped_it() {
    let mut original = StripedArc::new(7);
    for clone in [StripedArc::clone, clone_elsewhere, |of: &_| clone_elsewhere(&clone_elsewhere(of))] {
        let held = clone(&original);
        assert!(!original.is_unique());
        drop((held, clone(&original)));
        assert!(original.is_unique());
    }
}

#[test]
fn clone_that_moves_between_threads_adds_two_counts() {
    let original = StripedArc::new(7);
    let _moved = (0..10).fold(original.clone(), |of, _| clone_elsewhere(&of));
    assert_eq!(Arc::strong_count(&original.0.value), 3);
}

#[test]
fn lock_stays_usable_after_a_panic() {
    let lock = StripedLock::<u8>::default();
    let write = || {
        let _guard = lock.write();
        panic!("on purpose");
    };
    assert!(std::panic::catch_unwind(write).is_err());
    *lock.write() = 7;
    assert_eq!(*lock.read(), 7);
}

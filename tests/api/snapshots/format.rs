//! The stored format of snapshots.

use peerlimit::Limiter;

use super::{DAILY, DATE, HOUR, assert_sample, restored};

/// The [`sample`](super::sample) in format 1, after one restart. These bytes never change.
const FORMAT_1: &[u8] = include_bytes!("../../../fuzz/corpus/snapshot/format-1");

#[test]
fn format_1_stays_readable() {
    assert_sample(&restored(DAILY, FORMAT_1, DATE + 6 * HOUR));
}

#[test]
fn every_damage_is_detected() {
    let is_rejected =
        |bytes: Vec<u8>| Limiter::builder(DAILY).restore(bytes).start_local_with_clock(super::clock_at(0)).is_err();
    for at in 0..FORMAT_1.len() {
        let mut changed = FORMAT_1.to_vec();
        changed[at] ^= 1 << (at % 8);
        assert!(is_rejected(changed) && is_rejected(FORMAT_1[..at].to_vec()), "byte {at}");
    }
    assert!(is_rejected([FORMAT_1, &[0]].concat()));
}

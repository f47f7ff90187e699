//! A bound on warnings that any request can cause.

use std::{cell::Cell, thread::LocalKey};

/// Counts one occurrence of a problem on this thread. Returns the count if it is 1, 10, 100 and so on, and the problem
/// should be logged. This bounds the log without a clock.
pub(super) fn is_due(occurrences: &'static LocalKey<Cell<u64>>) -> Option<u64> {
    let count = occurrences.get().saturating_add(1);
    occurrences.set(count);
    is_power_of_ten(count).then_some(count)
}

pub(super) fn is_power_of_ten(count: u64) -> bool {
    10_u64.pow(count.ilog10()) == count
}

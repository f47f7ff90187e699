//! How many keys in constant use fit into the default memory if their quota is a window.

use std::time::Duration;

use peerlimit::{Limiter, ManualClock, Quota};

const PERIOD: Duration = Duration::from_secs(15 * 60);

/// Uses each key `uses` times in each of four periods. Returns whether the limiter has kept all counts.
fn fits(quota: Quota, keys: u32, uses: u32) -> bool {
    let clock = ManualClock::new();
    let limiter = Limiter::local_with_clock(quota, clock.clone());
    for _ in 0..4 * uses {
        for key in 0..keys {
            assert!(limiter.allow(key.to_le_bytes()));
        }
        if limiter.health().short_of_memory {
            return false;
        }
        clock.advance(PERIOD / uses);
    }
    true
}

#[test]
#[ignore = "takes seconds"]
fn default_memory_holds_425_000_keys_of_a_fixed_window() {
    assert!(fits(Quota::per_fixed(100, PERIOD), 425_000, 2));
}

#[test]
#[ignore = "takes seconds"]
fn default_memory_holds_55_000_keys_of_a_sliding_window() {
    let quota = Quota::per_sliding(100, PERIOD);
    assert!(fits(quota, 55_000, 10));
    assert!(!fits(quota, 110_000, 10));
}

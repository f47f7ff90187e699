//! Whole nodes whose hosts have wrong wall clocks, or right ones beside a monotonic clock that stops.

mod clients;
mod frozen;
mod majorities;
mod one_wrong;
mod reports;
mod restarts;
mod right_clocks;

use std::time::Duration;

use peerlimit_testkit::{sim::play_some_or_all, virtual_net::Network};

use crate::nodes::shop::in_virtual_time;

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Runs a script on networks with several seeds.
fn play(name: &str, script: impl AsyncFn(Network) + Sync) {
    play_some_or_all(name, [2, 10], |seed, _| in_virtual_time(async { script(Network::new(seed)).await }));
}

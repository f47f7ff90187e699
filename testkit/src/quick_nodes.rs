//! Settings for real nodes that find each other, and notice a crash, within about a second.

use std::time::Duration;

use peerlimit::{Builder, Limiter, Quota};

use crate::process::own_address;

pub const QUOTA: Quota = Quota::per_second(100).burst(50);

pub fn builder(name: &str) -> Builder {
    Limiter::builder(QUOTA)
        .node(name)
        .bind(own_address())
        .discover_interval(Duration::from_millis(500))
        .probe_interval(Duration::from_millis(300))
        .suspicion_timeout(Duration::from_millis(600))
}

//! Tests of the memory of real nodes under floods and churn. Each runs in a process of its own, and reads `/proc`.

#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a panic fails the test, and real nodes run in real time"
)]
#![allow(unreachable_pub, reason = "modules of a test are private by nature")]

mod floods;
mod leaks;
mod million;
mod own_quotas;
mod sizing;
mod soak;
mod windows;

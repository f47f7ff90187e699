//! Tests that observe process-wide state, such as logs, metrics and sockets. They use `in_own_process`, so that other
//! tests cannot interfere.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a panic fails the test, and real nodes run in real time"
)]
#![allow(unreachable_pub, reason = "modules of a test are private by nature")]

mod blocked_log;
mod configured;
mod debug_output;
#[cfg(target_os = "linux")]
mod forks;
#[cfg(target_os = "linux")]
mod hosts;
mod in_flight_layer;
mod layer_logs;
mod logs;
mod metered;
mod metrics;
mod panics;
mod rules;
mod run;
mod shutdown;
mod unawaited;
mod without_tokio;

/// Returns a builder for a runtime in virtual time.
fn paused_runtime() -> tokio::runtime::Builder {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.start_paused(true);
    runtime
}

#[test]
#[should_panic(expected = "the child process failed")]
fn failure_in_the_child_process_fails_the_test() {
    peerlimit_testkit::process::in_own_process(|| std::process::exit(1));
}

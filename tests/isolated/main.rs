//! Tests of the log, metrics, memory, threads and sockets of a whole process. Other tests in the same process would
//! change the results, so these tests use [`in_own_process`].

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "a panic fails the test, and real nodes run in real time"
)]
#![allow(unreachable_pub, reason = "modules of a test are private by nature")]
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only the tests for Linux use all helpers"))]

#[cfg(target_os = "linux")]
mod floods;
#[path = "../support/log.rs"]
mod log;
mod logs;
#[cfg(feature = "metrics")]
mod metrics;
#[path = "../support/pair.rs"]
mod pair;
#[cfg(target_os = "linux")]
mod shutdown;
#[cfg(target_os = "linux")]
mod soak;
#[path = "../support/wait.rs"]
mod wait;
#[path = "../support/wait_async.rs"]
mod wait_async;

use std::{env, fs, process::Command, thread};

/// The environment variable that is set in a child process of [`in_own_process`].
const IS_CHILD: &str = "PEERLIMIT_ISOLATED";

/// Starts this program again with only the current test, and calls `test` in that process.
fn in_own_process(test: impl FnOnce()) {
    if env::var_os(IS_CHILD).is_some() {
        return test();
    }
    let thread = thread::current();
    let name = thread.name().expect("the thread of a test has the name of the test");
    let output = Command::new(env::current_exe().unwrap())
        .args([name, "--exact", "--include-ignored", "--nocapture"])
        .env(IS_CHILD, "1")
        .output()
        .expect("the child process starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    print!("{stdout}");
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "the child process failed ({})", output.status);
    assert!(stdout.contains(" 1 passed;"), "the child process found no test named {name}");
}

/// Like [`in_own_process`], for an asynchronous test. Builds the test's runtime with `runtime`.
fn in_own_process_on(mut runtime: tokio::runtime::Builder, test: impl Future<Output = ()>) {
    in_own_process(|| runtime.enable_all().build().unwrap().block_on(test));
}

/// Returns the resident memory of this process in bytes.
fn resident() -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("/proc exists on Linux");
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    1024 * kilobytes.and_then(|number| number.parse::<u64>().ok()).expect("a number of kB")
}

#[test]
#[should_panic(expected = "the child process failed")]
fn failure_in_the_child_process_fails_the_test() {
    in_own_process(|| std::process::exit(1));
}

//! A log that blocks, as on a full pipe, holds up only the thread that writes to it.

use std::{
    fs, io, mem,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use peerlimit::{Limiter, ManualClock, Quota, Rules, Scope, Window, stores::redis::Redis};
use peerlimit_testkit::{
    process::{in_own_process, own_address},
    scratch::Scratch,
    wait::eventually,
};

use crate::logs::capture_log;

const DAILY: Quota = Quota::per_day(5);
const BAN: Duration = Duration::from_secs(900);

/// Whether a thread is blocked in the log. Each test has its own process.
static IS_BLOCKED: AtomicBool = AtomicBool::new(false);

/// A log that never returns from the first line with this text.
struct BlocksAt(&'static str);

impl io::Write for BlocksAt {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if String::from_utf8_lossy(line).contains(self.0) && !IS_BLOCKED.swap(true, Relaxed) {
            loop {
                thread::park();
            }
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs `logs` until the log blocks at `text`. Then checks that `other` returns on another thread.
fn assert_returns<T: Send + Sync + 'static>(text: &'static str, set_up: fn() -> T, logs: fn(&T), other: fn(&T)) {
    in_own_process(|| {
        let log = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_writer(move || BlocksAt(text));
        tracing::subscriber::set_global_default(log.finish()).unwrap();
        let shared: &T = Box::leak(Box::new(set_up()));
        thread::spawn(move || logs(shared));
        eventually("the log blocks", || IS_BLOCKED.load(Relaxed));
        let other = thread::spawn(move || other(shared));
        eventually("the other thread returns", || other.is_finished());
        other.join().unwrap();
    });
}

fn with_bans(clock: ManualClock) -> Limiter {
    let limiter = Limiter::builder(DAILY).max_memory(1 << 20).start_local_with_clock(clock).unwrap();
    limiter.default_scope().set_rules(Rules::new().longest_ban(BAN)).unwrap();
    limiter
}

fn fill_bans(limiter: &Limiter) {
    assert!((0..30_000_u32).any(|key| limiter.default_scope().ban(key.to_le_bytes(), BAN).is_err()));
}

/// Names more quotas than have room. Each new one then borrows from the room of the rules.
fn fill_quotas(limiter: &Limiter) {
    for scope in (0..42).map(|number| limiter.scope(&number.to_string(), DAILY)) {
        (0..25).flat_map(|shift| (4..8).map(move |count| count << shift)).for_each(|count| name_quota(&scope, count));
    }
}

/// Names a quota, which then stays in use.
fn name_quota(scope: &Scope, count: u64) {
    mem::forget(scope.with_quota(Quota::per_calendar(count, Window::Day)).unwrap());
}

#[test]
fn warning_of_full_bans_holds_up_no_other_thread() {
    let other = |limiter: &Limiter| assert!(limiter.health().bans_full && !limiter.allow(0_u32.to_le_bytes()));
    assert_returns("no room for more bans", || with_bans(ManualClock::new()), fill_bans, other);
}

#[test]
fn health_leaves_the_log_of_the_bans_to_other_calls() {
    in_own_process(|| {
        let (log, clock) = (capture_log(), ManualClock::new());
        let limiter = with_bans(clock.clone());
        fill_bans(&limiter);
        assert_eq!(log.take().matches("no room for more bans").count(), 1);
        clock.advance(2 * BAN);
        assert_eq!((limiter.health().bans_full, log.take()), (false, String::new()));
        (0..2).for_each(|_| limiter.default_scope().ban("bob", BAN).unwrap());
        assert_eq!(log.take().matches("room for bans again").count(), 1);
    });
}

#[test]
fn warning_of_full_quotas_holds_up_no_other_thread() {
    let other = |limiter: &Limiter| assert!(limiter.health().quotas_full);
    assert_returns("too many calendar scopes", || Limiter::local(DAILY), fill_quotas, other);
}

#[test]
fn log_of_new_rules_holds_up_no_request() {
    let set_up = || {
        let limiter = Limiter::local(DAILY);
        fill_quotas(&limiter);
        limiter
    };
    let logs = |limiter: &Limiter| limiter.default_scope().set_rules(Rules::new().longest_ban(BAN)).unwrap();
    assert_returns("rules changed", set_up, logs, |limiter| name_quota(limiter.default_scope(), 7));
}

#[test]
fn warning_of_a_stop_holds_up_no_snapshot() {
    let set_up = || {
        let node = Limiter::builder(DAILY).bind(own_address()).start_on_thread().unwrap();
        node.ready_blocking();
        assert!(node.allow("ann"));
        node
    };
    assert_returns("no snapshot and no peer", set_up, Limiter::close_blocking, |node| drop(node.snapshot()));
}

#[test]
fn log_of_a_failed_save_holds_up_no_other_save() {
    let set_up = || {
        let folder = Scratch::new();
        let limiter = Limiter::builder(DAILY).snapshot_file(folder.0.join("counts")).start_local().unwrap();
        fs::remove_dir_all(&folder.0).unwrap();
        limiter
    };
    let save = |limiter: &Limiter| assert!(limiter.save_snapshot().is_err());
    assert_returns("cannot save a snapshot", set_up, save, save);
}

#[test]
fn log_of_a_lost_redis_holds_up_no_other_call() {
    // Nothing listens at port 1.
    let set_up = || Redis::builder("redis://127.0.0.1:1").build().unwrap();
    let ping = |redis: &Redis| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        loop {
            assert!(runtime.block_on(redis.ping()).is_err());
            if IS_BLOCKED.load(Relaxed) {
                return;
            }
        }
    };
    assert_returns("no connection to Redis; pausing", set_up, ping, ping);
}

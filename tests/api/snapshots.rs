//! Snapshots through the public API: what is restored.

mod ended_windows;
mod files;
mod format;
mod idle;
mod logs;

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Builder, Limiter, ManualClock, Quota, Reason, Rules, Scope, StaticDiscoverer, Window};
use peerlimit_testkit::{scratch::Scratch, wait_async::eventually};

const DAILY: Quota = Quota::per_day(100);
const MONTHLY: Quota = Quota::per_calendar(10_000, Window::Month);
const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;
/// 15 January 2026, at midnight in UTC.
const DATE: u64 = 1_768_435_200;

fn clock_at(date: u64) -> ManualClock {
    let clock = ManualClock::new();
    clock.set_date(UNIX_EPOCH + Duration::from_secs(date));
    clock
}

fn restored(quota: Quota, snapshot: &[u8], date: u64) -> Limiter {
    Limiter::builder(quota).restore(snapshot).start_local_with_clock(clock_at(date)).unwrap()
}

fn left(scope: &Scope, key: &str) -> u64 {
    scope.peek_n(key, 0).remaining
}

fn rules() -> Rules {
    Rules::new()
        .plan("pro", Quota::per_day(1_000))
        .quota_for("carol", Quota::per_day(500))
        .longest_ban(Duration::from_secs(DAY))
}

/// Returns a limiter with every kind of record.
fn sample() -> Limiter {
    let limiter = Limiter::local_with_clock(DAILY, clock_at(DATE));
    let api = limiter.scope("api", Quota::per_day(10));
    api.set_rules(rules()).unwrap();
    assert!(limiter.check_n("alice", 70).allowed);
    assert!(api.check_n("alice", 9).allowed);
    assert!(api.plan("pro").unwrap().check_n("bob", 900).allowed);
    assert!(api.check_n("carol", 400).allowed);
    assert!(limiter.scope("month", MONTHLY).check_n("alice", 9_999).allowed);
    for key in ["mallory", "lifted"] {
        api.ban(key, Duration::from_secs(10 * HOUR)).unwrap();
    }
    api.unban("lifted").unwrap();
    limiter
}

/// Checks a limiter that has restored the [`sample`] six hours later.
fn assert_sample(limiter: &Limiter) {
    let api = limiter.scope("api", Quota::per_day(10));
    api.set_rules(rules()).unwrap();
    assert_eq!(left(limiter.default_scope(), "alice"), 30 + 25);
    assert_eq!(left(&api, "alice"), 1 + 2);
    assert_eq!(left(&api.plan("pro").unwrap(), "bob"), 100 + 250);
    assert_eq!(left(&api, "carol"), 100 + 125);
    assert_eq!(left(&limiter.scope("month", MONTHLY), "alice"), 1);
    let banned = api.check("mallory");
    assert_eq!((banned.reason(), banned.retry_after), (Some(Reason::Banned), Some(Duration::from_secs(4 * HOUR))));
    assert!(api.allow("lifted"));
}

#[test]
fn levels_and_bans_return_minus_the_elapsed_time() {
    assert_sample(&restored(DAILY, &sample().snapshot(), DATE + 6 * HOUR));
}

#[test]
fn second_save_keeps_scopes_that_were_not_created() {
    let first = sample().snapshot();
    let second = restored(DAILY, &first, DATE + 3 * HOUR).snapshot();
    assert_sample(&restored(DAILY, &second, DATE + 6 * HOUR));
}

#[test]
fn restoring_a_snapshot_twice_charges_once() {
    let snapshot = sample().snapshot();
    let builder = Limiter::builder(DAILY).restore(snapshot.clone()).restore(snapshot);
    assert_sample(&builder.start_local_with_clock(clock_at(DATE + 6 * HOUR)).unwrap());
}

#[test]
fn clock_before_the_snapshot_refills_nothing() {
    let limiter = restored(DAILY, &sample().snapshot(), DATE - DAY);
    assert_eq!(left(limiter.default_scope(), "alice"), 30);
    assert_eq!(left(&limiter.scope("month", MONTHLY), "alice"), 1);
}

#[test]
fn count_lasts_until_the_end_of_its_window() {
    let snapshot = sample().snapshot();
    let at = |date| left(&restored(DAILY, &snapshot, date).scope("month", MONTHLY), "alice");
    assert_eq!([at(DATE + 17 * DAY - 1), at(DATE + 17 * DAY)], [1, 10_000]);

    let clock = clock_at(DATE + 20 * DAY);
    let limiter = Limiter::builder(DAILY).restore(snapshot).start_local_with_clock(clock.clone()).unwrap();
    clock.advance(Duration::from_secs(2 * HOUR));
    assert_eq!(restored(DAILY, &limiter.snapshot(), DATE).stats().keys, 0, "a past window is saved again");
}

#[test]
fn used_permits_stay_used_under_another_quota() {
    let snapshot = sample().snapshot();
    assert_eq!(left(restored(Quota::per_day(200), &snapshot, DATE).default_scope(), "alice"), 130);
    let larger = Quota::per_calendar(20_000, Window::Month);
    assert_eq!(left(&restored(DAILY, &snapshot, DATE).scope("month", larger), "alice"), 10_001);

    for placeholder in [Quota::per_day(1), Quota::per_second(1_000)] {
        let clock = clock_at(DATE);
        let limiter = Limiter::builder(placeholder).restore(&*snapshot).start_local_with_clock(clock.clone()).unwrap();
        clock.advance(Duration::from_secs(5));
        limiter.default_scope().set_quota(DAILY);
        assert_eq!(left(limiter.default_scope(), "alice"), 30);
    }
}

#[test]
#[ignore = "a flood"]
fn snapshot_beyond_max_memory_keeps_the_spent_keys() {
    let limiter = Limiter::local_with_clock(DAILY, clock_at(DATE));
    let cost = |key: u32| if key.is_multiple_of(100) { 100 } else { 1 };
    (0..25_000_u32).for_each(|key| assert!(limiter.check_n(key.to_le_bytes(), cost(key)).allowed));
    let builder = Limiter::builder(DAILY).max_memory(1 << 20).restore(limiter.snapshot());
    let small = builder.start_local_with_clock(clock_at(DATE)).unwrap();
    assert!(small.health().short_of_memory);
    assert!(small.stats().keys < 20_000);
    assert!((0..25_000_u32).step_by(100).all(|key| !small.allow(key.to_le_bytes())));
}

fn node(folder: &Scratch, name: &str) -> Builder {
    let builder = Limiter::builder(MONTHLY).bind("127.0.0.1:0".parse().unwrap());
    builder.digest_secret("a secret for the digests").snapshot_file(folder.0.join(name))
}

async fn join(builder: Builder, peer: &Limiter) -> Limiter {
    let peers = StaticDiscoverer::new([peer.local_addr().unwrap().to_string()]);
    let limiter = builder.discover(peers).start().await.unwrap();
    limiter.wait_for_counts().await;
    limiter
}

#[tokio::test]
async fn nodes_keep_counts_and_refunds_across_restarts() {
    let folder = Scratch::new();
    let alice = |limiter: &Limiter| 10_000 - left(limiter.default_scope(), "alice");
    let a = node(&folder, "a").start().await.unwrap();
    let b = join(node(&folder, "b"), &a).await;
    assert!(b.check_n("alice", 700).allowed);
    b.close().await;
    eventually("the admission arrives", || alice(&a) == 700).await;
    a.refund("alice", 200);

    let b = join(node(&folder, "b"), &a).await;
    assert_eq!([alice(&a), alice(&b)], [500; 2]);
    tokio::join!(a.close(), b.close());

    let c = node(&folder, "c").start().await.unwrap();
    let b = join(node(&folder, "b"), &c).await;
    assert_eq!(alice(&b), 500);
    eventually("the node without a file has the count", || alice(&c) == 500).await;
    assert_eq!(alice(&node(&folder, "a").start_local().unwrap()), 500);
}

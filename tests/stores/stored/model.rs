//! Compares random calls with those of an ordinary scope.

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Decision, OnTimeout, Op, Quota, RateLimiter as _, Rules, Window, stores::redis::Redis};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::redis::{
    cluster,
    support::{self, Raw},
};

use super::{HOUR, clock, monthly, scope_with, stored, used};

const OPS: [Op; 5] = [Op::Decide { keep: 0 }, Op::Decide { keep: 5 }, Op::Peek, Op::Charge, Op::Refund];

/// Every field of each decision and usage must be equal, over years.
pub async fn compare_windows(redis: &Redis, calls: usize) {
    let (clock, mut random) = (clock(), StdRng::seed_from_u64(7));
    let scopes = [(); 2].map(|()| scope_with(&clock, monthly(20)));
    let rules = Rules::new().plan("free", monthly(20)).plan("pro", monthly(90)).longest_ban(48 * HOUR);
    let rules = rules.quota_for("c", monthly(50)).exempt("d").block("e");
    scopes.iter().for_each(|scope| scope.set_rules(rules.clone()).unwrap());
    let stored = scopes[1].exact().stored_in(redis).on_timeout(OnTimeout::Fail);
    let daily = Quota::per_calendar(15, Window::Day).in_time_zone("Europe/Berlin").unwrap();
    let fixed_month = Quota::per_fixed_months(40, 1);
    let (mut open, mut outcomes) = (Vec::new(), [0, 0]);
    for step in 0..calls {
        let key = ["a", "a", "a", "{b} ", "c", "d", "e"][random.random_range(0..7)].as_bytes();
        let choice = random.random_range(0..12);
        let permits = if random.random_ratio(1, 200) { u64::MAX } else { random.random_range(0..25) };
        macro_rules! choose {
            ($handle:expr) => {
                match choice {
                    0 => Ok($handle.clone()),
                    1 => $handle.plan("free"),
                    2 => $handle.plan("pro"),
                    3 => $handle.plan("pro").unwrap().starting_on(31),
                    4 => $handle.with_limit(37).unwrap().starting_on(30),
                    5 => $handle.with_quota(daily),
                    6 => $handle.with_quota(monthly(60).refuse_all()),
                    7 => $handle.with_quota(Quota::per_fixed(25, HOUR / 4)),
                    8 => $handle.with_quota(fixed_month),
                    9 => $handle.with_quota(fixed_month).unwrap().starting_at(UNIX_EPOCH + 735 * HOUR),
                    10 => $handle.with_quota(fixed_month).unwrap().starting_at(UNIX_EPOCH + 711 * HOUR),
                    _ => $handle.with_quota(Quota::per_calendar(30, Window::Week)),
                }
                .unwrap()
            };
        }
        let (model, stored) = (choose!(scopes[0]), choose!(stored));
        match random.random_range(0..100) {
            0..3 => clock.advance(HOUR * random.random_range(1..100)),
            3 => clock.advance(Duration::from_millis(random.random_range(1..900_000))),
            4 => scopes.iter().for_each(|scope| scope.set_shadow(permits < 4)),
            5 => scopes.iter().for_each(|scope| scope.ban(key, HOUR).unwrap()),
            6 => assert_eq!(stored.unban(key).await, model.unban(key)),
            7 => {
                model.reset(key);
                stored.reset(key).await.unwrap();
            }
            8..17 => {
                let both = [stored.reserve(key, permits).await.unwrap(), model.reserve(key, permits).await.unwrap()];
                assert_eq!(both[0].0, both[1].0, "step {step}");
                open.push(both);
            }
            17..26 => {
                for (_, reservation) in open.pop().into_iter().flatten() {
                    reservation.settle(permits).await;
                }
            }
            other => {
                let op = OPS[other % 5];
                let decision = match random.random_bool(0.5).then(|| stored.call_now(op, key, permits)).flatten() {
                    Some(answer) => answer.unwrap(),
                    None => stored.call(op, key, permits).await.unwrap(),
                };
                assert_eq!(Ok(decision), model.call(op, key, permits).await, "step {step}: {op:?} {permits}, {choice}");
                outcomes[usize::from(decision.allowed)] += 1;
            }
        }
        assert_eq!(stored.usage(key).await.unwrap(), model.usage(key), "step {step}, handle {choice}");
    }
    assert!(outcomes.iter().all(|count| *count > calls / 20), "{outcomes:?}");
}

/// A permit takes whole days to refill, so the server's clock changes no time that is rounded up to days.
async fn compare_buckets(redis: &Redis, calls: usize) {
    let quota = |days: u32, burst| Quota::new(1, 24 * HOUR * days).unwrap().burst(burst);
    let days = |time: Duration| time.as_secs().div_ceil(86_400);
    let fields =
        |it: Decision| (it.reason(), it.policy, it.limit, it.remaining, days(it.reset_after), it.retry_after.map(days));
    let (clock, mut random) = (clock(), StdRng::seed_from_u64(7));
    let [model, scope] = [(); 2].map(|()| {
        let scope = scope_with(&clock, quota(3, 20));
        scope.set_rules(Rules::new().plan("free", quota(7, 8)).plan("pro", quota(1, 90))).unwrap();
        scope
    });
    let stored = scope.exact().stored_in(redis).on_timeout(OnTimeout::Fail);
    for step in 0..calls {
        // As on the server, a bucket at its debt limit has a little room again at the next call.
        clock.advance(Duration::from_micros(1));
        let (key, choice) = (format!("key-{}", step / 25), random.random_range(0..6));
        macro_rules! choose {
            ($handle:expr) => {
                match choice {
                    0 => $handle.plan("free"),
                    1 => $handle.plan("pro"),
                    2 => $handle.with_quota(quota(2, 12)),
                    3 => $handle.with_quota(quota(5, 30).refuse_all()),
                    _ => Ok($handle.clone()),
                }
                .unwrap()
            };
        }
        let (model, stored) = (choose!(model), choose!(stored));
        let (op, mut permits) = (OPS[random.random_range(0..5)], random.random_range(0..25));
        // Both sides drop a full bucket with its rate, but at different times.
        if op == Op::Refund {
            permits = model.usage(&key).used.saturating_sub(1).min(permits * 2);
        }
        let expected = fields(model.call(op, key.as_bytes(), permits).await.unwrap());
        let decision = stored.call(op, key.as_bytes(), permits).await.unwrap();
        assert_eq!(fields(decision), expected, "step {step}: {op:?} {permits}, handle {choice}");
        assert_eq!(used(&stored, &key).await, model.usage(&key).used, "step {step}");
    }
}

#[tokio::test]
async fn calls_equal_those_of_a_scope_under_the_documented_acl() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let _ok: String = raw.ask(&format!("ACL SETUSER app on >hush {}", support::documented_acl())).await;
    let builder = Redis::builder(format!("redis://app:hush@{}", server.addr()));
    let redis = support::with_long_timeouts(builder).build().unwrap();
    compare_windows(&redis, 10_000).await;
    compare_buckets(&redis, 3_000).await;
    assert!(raw.expiries().await.iter().all(|(_, left)| *left >= 0));
}

#[tokio::test]
async fn calls_equal_those_of_a_scope_in_a_redis_cluster() {
    let servers = cluster::start().await;
    let redis = cluster::connect(&servers);
    compare_windows(&redis, 10_000).await;
    compare_buckets(&redis, 200).await;
}

#[tokio::test]
async fn charge_under_a_smaller_quota_erases_nothing() {
    let server = support::start();
    let yearly = |count| Quota::new(count, 365 * 24 * HOUR).unwrap();
    let [small, large] = [100, 10_000].map(|count| stored(&support::redis_at(&server), yearly(count)));
    assert!(large.check_n("ann", 9_000).await.unwrap().allowed);
    for handle in [large.with_quota(yearly(100)).unwrap(), small] {
        assert!(!handle.charge(b"ann", 1).await.unwrap().allowed);
        assert_eq!(used(&large, "ann").await, 9_000);
    }
}

#[tokio::test]
async fn apply_quota_changes_the_rate_of_a_stored_bucket() {
    let server = support::start();
    let slow = stored(&support::redis_at(&server), Quota::per_day(10));
    assert!(slow.check_n("ann", 10).await.unwrap().allowed);
    let fast = slow.with_quota(Quota::per_second(1_000_000)).unwrap();
    assert_eq!([used(&fast, "ann").await, used(&fast, "ann").await], [10, 10]);
    fast.apply_quota(b"ann");
    support::eventually("the refill", async || used(&slow, "ann").await == 0).await;
}

#[tokio::test]
async fn plain_charge_leaves_a_full_bucket_at_its_quota() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let plain = stored(&support::redis_at(&server), Quota::per_day(4));
    for (key, named, hours) in [("slower", 1, 24), ("faster", 12, 2)] {
        assert!(plain.with_quota(Quota::per_day(named)).unwrap().check(key).await.unwrap().allowed);
        plain.reset(key).await.unwrap();
        assert_eq!(plain.charge(key.as_bytes(), 1).await.unwrap().remaining, 3);
        let left: f64 = raw.ask(&format!("TTL peerlimit:{{={key}}}:level:=tokens")).await;
        assert_eq!((left / 3_600.0).round() as u64, hours);
    }
}

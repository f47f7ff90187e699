//! Tests of limits with extreme numbers, changing quotas, and similar names.

use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{
            AtomicBool,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::{Duration, Instant},
};

use allocation_counter::measure;
use peerlimit::{Decision, Limiter, ManualClock, Quota, RateLimiter, Scope, Wait, WaitError};
use peerlimit_testkit::{several::cluster, virtual_net::ready_nodes, wait_async::eventually};
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};
use tokio::task::{JoinSet, yield_now};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

/// Returns a limiter in virtual time.
fn local(quota: Quota) -> (Limiter, ManualClock) {
    let clock = ManualClock::new();
    clock.advance(SECOND);
    (Limiter::local_with_clock(quota, clock.clone()), clock)
}

/// Returns a random number of any magnitude. One in three is a corner case, such as the maximum of `u32`.
fn number(rng: &mut Xoshiro256PlusPlus) -> u64 {
    const ENDS: [u64; 10] =
        [0, 1, 2, 999, 1_000, 1_000_000, 200_000_000, u32::MAX as u64, u32::MAX as u64 + 1, u64::MAX];
    match rng.random_range(0..3) {
        0 => ENDS[rng.random_range(0..ENDS.len())],
        _ => rng.random::<u64>() >> rng.random_range(0..64),
    }
}

#[test]
#[ignore = "takes seconds"]
fn every_valid_quota_works_with_any_cost() {
    let seed = std::env::var("PEERLIMIT_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("PEERLIMIT_SEED={seed}");
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut built = 0;
    for _ in 0..20_000 {
        let period = Duration::from_nanos(number(&mut rng)).saturating_mul(rng.random_range(1..1_000));
        let quota = Quota::new(number(&mut rng), period).and_then(|quota| quota.with_burst(number(&mut rng)));
        let Ok(quota) = quota else { continue };
        built += 1;
        let (limiter, _clock) = local(quota);
        let burst = quota.burst_size();
        for key in 0..4_u8 {
            let cost = number(&mut rng);
            let decision = limiter.check_n([key], cost);
            assert_eq!(decision.allowed, cost <= burst, "cost {cost} with {quota:?}: {decision:?}");
            assert_eq!(decision.is_impossible(), cost > burst, "cost {cost} with {quota:?}: {decision:?}");
            assert_eq!(
                decision.remaining,
                if cost <= burst { burst - cost } else { burst },
                "cost {cost} with {quota:?}"
            );
            let refused = limiter.check_n([key], burst.min(decision.remaining + 1));
            assert_eq!(refused.allowed, decision.remaining == burst, "cost {cost} with {quota:?}: {refused:?}");
            assert!(refused.allowed || refused.retry_after.is_some_and(|wait| !wait.is_zero()), "{refused:?}");
        }
    }
    assert!(built > 200, "only {built} of 20,000 random quotas are valid");
}

#[tokio::test]
async fn cost_above_the_burst_is_reported_as_impossible() {
    let (limiter, _clock) = local(Quota::per_day(1));
    let scope = limiter.scope("daily", Quota::per_day(1));
    for cost in [2, 200_000_000, u64::from(u32::MAX), u64::from(u32::MAX) + 1, 1 << 63, u64::MAX] {
        let all = [(limiter.default_scope(), "key", cost), (&scope, "key", 1)];
        let twice = [(&scope, "key", 1), (&scope, "key", cost), (&scope, "key", cost)];
        let decisions = [
            limiter.check_n("key", cost),
            scope.check_n("key", cost),
            scope.peek_n("key", cost),
            limiter.check_all_n(&all),
            limiter.check_all_n(&twice),
            limiter.decide(b"key", cost).await.unwrap(),
        ];
        for decision in decisions {
            assert!(decision.is_impossible(), "{cost}: {decision:?}");
        }
        let error = scope.until_ready_n("key", cost, Wait::FOREVER).await.expect_err("more than the burst");
        assert_eq!(error, WaitError::Impossible { cost, limit: 1 });
        assert_eq!((limiter.peek("key").remaining, scope.peek("key").remaining), (1, 1), "after {cost}");
    }
    assert!(limiter.check_all_n(&[(limiter.default_scope(), "key", 1), (&scope, "key", 1)]).allowed);
}

#[test]
fn charges_and_refunds_keep_a_bucket_within_its_bounds() {
    for quota in [Quota::per_day(1), Quota::per_second(10), Quota::per_second(1_000_000).burst(Quota::MAX_BURST)] {
        let (limiter, clock) = local(quota);
        for permits in [0, quota.burst_size(), 200_000_000, u64::from(u32::MAX), u64::MAX] {
            for _ in 0..3 {
                limiter.charge("key", permits);
                let wait = limiter.peek("key").retry_after.unwrap_or_default();
                assert!(wait <= 2 * quota.refill_time() + SECOND, "{permits} permits with {quota:?}: {wait:?}");
            }
            limiter.refund("key", u64::MAX);
            assert_eq!(limiter.peek("key").remaining, quota.burst_size());
            limiter.refund("key", u64::MAX);
            assert!(!limiter.check_n("key", quota.burst_size() + 1).allowed, "more than the burst was refunded");
        }
        limiter.charge("key", u64::MAX);
        clock.advance(2 * quota.refill_time() + SECOND);
        assert!(limiter.allow("key"));
    }
}

/// Runs the other tasks of this thread until they are all blocked.
async fn settle() {
    for _ in 0..50 {
        yield_now().await;
    }
}

#[tokio::test]
async fn waiter_fails_when_its_cost_exceeds_the_new_burst() {
    let (limiter, clock) = local(Quota::per_second(1).burst(5));
    assert!(limiter.check_n("key", 5).allowed);
    let waits = |cost| {
        let limiter = limiter.clone();
        async move { limiter.until_ready_n("key", cost, Wait::FOREVER).await }
    };
    let large = tokio::spawn(waits(5));
    settle().await;
    let small = tokio::spawn(waits(1));
    settle().await;
    limiter.default_scope().set_quota(Quota::per_second(1).burst(2));
    clock.advance(5 * SECOND);
    assert_eq!(large.await.unwrap(), Err(WaitError::Impossible { cost: 5, limit: 2 }));
    assert_eq!(small.await.unwrap(), Ok(()));
}

#[test]
fn cancelled_waiters_hold_no_memory() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (limiter, _clock) = local(Quota::per_day(1));
    let keys = || (0..100_u8).map(|key| [key]);
    assert!(keys().all(|key| limiter.allow(key)));
    let wait_and_cancel = || {
        runtime.block_on(async {
            let mut waiters = JoinSet::new();
            for key in keys().cycle().take(1_000) {
                let limiter = limiter.clone();
                waiters.spawn(async move { limiter.until_ready(key).await });
            }
            settle().await;
            assert!(waiters.try_join_next().is_none(), "no waiter should have finished");
            waiters.shutdown().await;
        });
    };
    let first = measure(wait_and_cancel);
    let again = measure(wait_and_cancel);
    assert!(first.bytes_max > 100_000, "the waiters were not measured: {first:?}");
    // The first batch of waiters grows the tables and the runtime's buffers. Later batches must reuse that memory.
    assert!(first.bytes_current < 40_000, "{first:?}");
    assert!(again.bytes_current < 1_000, "{again:?}");
}

fn scopes(nodes: &[Limiter], name: &str, quota: Quota) -> Vec<Scope> {
    nodes.iter().map(|node| node.scope(name, quota)).collect()
}

/// Waits until every node reports the given number of remaining permits for the key.
async fn agree(scopes: &[Scope], key: &str, remaining: u64) {
    let left = || scopes.iter().map(|scope| scope.peek(key).remaining).collect::<Vec<_>>();
    eventually(&format!("{key} has {remaining} permits"), || left().iter().all(|left| *left == remaining)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_change_on_a_busy_cluster_does_not_refill_buckets() {
    let nodes = cluster().await;
    let slow = |burst: u64| Quota::per_day(10).burst(burst);
    let scopes = scopes(&nodes, "slow", slow(100));
    let [block_began, block_ended] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let (done, mut load) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for scope in scopes.clone() {
        let [done, block_began, block_ended] = [&done, &block_began, &block_ended].map(Arc::clone);
        load.spawn(async move {
            let check = |decision: Decision, might_block: bool| {
                assert!(decision.remaining <= decision.limit && decision.limit <= 200, "{decision:?}");
                let waits = decision.retry_after.is_some_and(|wait| !wait.is_zero() && wait <= 100 * DAY);
                assert!(decision.allowed || waits || might_block, "{decision:?}");
            };
            let mut asked = 0_u64;
            while !done.load(Relaxed) {
                // This thread may be preempted for the whole time of the block.
                let had_ended = block_ended.load(SeqCst);
                let decision = scope.check("busy");
                check(decision, !had_ended && block_began.load(SeqCst));
                asked += 1;
                tokio::time::sleep(Duration::from_micros(200)).await;
            }
            asked
        });
    }
    let set = |quota: Quota| scopes.iter().for_each(|scope| scope.set_quota(quota));
    eventually("the load has begun", || scopes.iter().all(|scope| scope.peek("busy").remaining < 100)).await;
    assert!(scopes[0].check_n("user", 60).allowed);
    agree(&scopes, "user", 40).await;
    set(slow(200));
    agree(&scopes, "user", 140).await;
    assert!(scopes[1].check_n("user", 10).allowed);
    agree(&scopes, "user", 130).await;
    // 70 permits have been consumed, but the new burst is only 50. The key now has a debt of 20 permits.
    set(slow(50));
    agree(&scopes, "user", 0).await;
    for scope in &scopes {
        let refused = scope.check("user");
        let days = refused.retry_after.expect("a retry delay").as_secs_f64() / DAY.as_secs_f64();
        // The request needs 21 permits: 20 for the debt and one for itself. At 10 permits a day, this takes 2.1 days.
        assert!(!refused.allowed && (2.0..=2.11).contains(&days), "{refused:?}");
    }
    block_began.store(true, SeqCst);
    set(slow(50).refuse_all());
    assert!(scopes.iter().all(|scope| scope.check("user").is_impossible() && scope.check("new").is_impossible()));
    set(slow(100));
    block_ended.store(true, SeqCst);
    agree(&scopes, "user", 30).await;
    assert!(scopes[2].check_n("user", 30).allowed);
    agree(&scopes, "user", 0).await;
    done.store(true, Relaxed);
    assert!(load.join_all().await.into_iter().all(|asked| asked > 0));
}

#[tokio::test(start_paused = true)]
async fn equal_keys_of_two_scopes_have_separate_buckets() {
    let nodes = ready_nodes::<3>(|| Limiter::builder(Quota::per_second(100))).await;
    // Scope "a" with key "bc" must not collide with scope "ab" with key "c", although both concatenate to "abc".
    let quota = Quota::per_day(100);
    let [one, other, third] = ["a", "ab", "b"].map(|name| scopes(&nodes, name, quota));
    assert!(one[0].check_n("bc", 60).allowed);
    assert!(other[1].check_n("c", 7).allowed);
    agree(&one, "bc", 40).await;
    agree(&other, "c", 93).await;
    for (scopes, key) in [(&one, "c"), (&other, "bc"), (&third, "bc"), (&third, "c")] {
        agree(scopes, key, 100).await;
    }
    other[2].reset("c");
    agree(&other, "c", 100).await;
    agree(&one, "bc", 40).await;
    assert!(nodes.iter().all(|node| node.peek("bc").remaining == node.default_scope().quota().burst_size()));
}

#[tokio::test(start_paused = true)]
async fn repeated_charges_block_a_key_for_at_most_two_refill_times() {
    let nodes = ready_nodes::<3>(|| Limiter::builder(Quota::per_second(100))).await;
    let quota = Quota::per_day(100);
    let scopes = scopes(&nodes, "slow", quota);
    for _ in 0..3 {
        scopes.iter().for_each(|scope| scope.charge("key", u64::MAX));
        agree(&scopes, "key", 0).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        for scope in &scopes {
            let wait = scope.peek("key").retry_after.expect("a retry delay");
            assert!(wait <= 2 * quota.refill_time() + SECOND, "{wait:?}");
        }
    }
    assert!(scopes.iter().all(|scope| scope.peek("another").remaining == 100));
}

/// Looks for races: six threads compete for a key that gains one permit every 20 ms. With fewer cores than threads, a
/// thread can be preempted in the middle of a decision.
#[test]
#[ignore = "takes a minute"]
fn weekly_retry_after_never_exceeds_the_wait_for_the_next_permit() {
    let limiter = Limiter::local(Quota::per_second(50).burst(1));
    let began = Instant::now();
    let ask = || {
        let (mut asked, mut admitted, mut too_long) = (0_u64, 0_u64, 0_u64);
        while began.elapsed() < Duration::from_secs(60) {
            let decision = limiter.check("key");
            asked += 1;
            admitted += u64::from(decision.allowed);
            // The burst is one permit, so a refused request waits for a single permit. This takes at most 20 ms.
            too_long += u64::from(decision.retry_after > Some(Duration::from_micros(20_050)));
        }
        [asked, admitted, too_long]
    };
    let threads = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..6).map(|_| scope.spawn(ask)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    let [asked, admitted, too_long] = [0, 1, 2].map(|at| threads.iter().map(|thread| thread[at]).sum::<u64>());
    println!("{admitted} of {asked} requests admitted, {too_long} reported waits are too long");
    assert_eq!(too_long, 0);
    assert!(admitted <= 3_001);
}

#[test]
fn key_that_panics_charges_all_limits_or_none() {
    struct Fragile(Cell<u32>);
    impl AsRef<[u8]> for Fragile {
        fn as_ref(&self) -> &[u8] {
            assert_ne!(self.0.replace(self.0.get().wrapping_sub(1)), 0, "the key is used up");
            b"ann"
        }
    }
    for uses in 0..8 {
        let (limiter, _clock) = local(Quota::per_day(10));
        let (scopes, key) =
            (["user", "team"].map(|name| limiter.scope(name, Quota::per_day(10))), Fragile(uses.into()));
        let check = || limiter.check_all(&scopes.each_ref().map(|scope| (scope, &key)));
        let used = u64::from(catch_unwind(AssertUnwindSafe(check)).is_ok());
        assert_eq!(scopes.map(|scope| scope.usage("ann").used), [used; 2], "{uses} uses");
    }
}

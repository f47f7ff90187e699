//! Tests of the decisions on a single bucket.

use super::*;

proptest! {
    #![proptest_config(config())]

    #[test]
    fn retry_after_is_exact(state in states(), share in 0.0..=1.0_f64) {
        let State { quota, gcra, tat, now } = state;
        let cost = ((quota.burst_size() as f64 * share) as u64).clamp(1, quota.burst_size());
        if gcra.admit(tat, now, cost).is_some() {
            return Ok(());
        }
        let wait = gcra.refused(tat, now, cost).retry_after.expect("the cost is within the burst");
        prop_assert!(wait > Duration::ZERO);
        let on_time = now.saturating_add(wait);
        if on_time > LIFETIME {
            return Ok(());
        }
        let early = on_time.saturating_sub(Duration::from_nanos(1));
        prop_assert!(gcra.admit(tat, early, cost).is_none(), "admitted 1 ns before `retry_after`");
        prop_assert!(gcra.admit(tat, on_time, cost).is_some(), "refused after `retry_after`");
    }

    #[test]
    fn quota_is_recovered_without_share_and_reserve(quota in quotas(), keep in 0..9_u64, refuses in any::<bool>()) {
        let (burst, whole) = (quota.burst_size(), Gcra::new(&if refuses { quota.refuse_all() } else { quota }));
        let used = whole.with_share(1, 2).keeping(keep);
        let recovered = Gcra::new(&used.quota(None).expect("a bucket needs no window"));
        prop_assert_eq!((recovered.most_missing(), recovered.sized_as(&used).burst()), (2 * burst, used.burst()));
        // The refill time is a whole number of nanoseconds.
        prop_assert!(recovered.interval().abs_diff(whole.interval()) <= 16_u64.div_ceil(burst));
    }

    #[test]
    fn exactly_the_remaining_permits_are_admitted(state in states()) {
        let State { quota, gcra, tat, now } = state;
        let remaining = gcra.refused(tat, now, 1).remaining;
        prop_assert!(remaining <= quota.burst_size());
        prop_assert!(remaining == 0 || gcra.admit(tat, now, remaining).is_some());
        prop_assert!(gcra.admit(tat, now, remaining + 1).is_none());
    }

    #[test]
    fn low_priority_request_leaves_permits_to_others(state in states(), shares in (0.0..=1.0_f64, 0.0..=1.0_f64)) {
        let State { quota, gcra, tat, now } = state;
        let [cost, keep] = [shares.0, shares.1].map(|share| (quota.burst_size() as f64 * share) as u64);
        let low = gcra.keeping(keep);
        prop_assert_eq!(low.kept(), keep);
        // A request of low priority must leave `keep` permits in the bucket. It is admitted only if `cost + keep`
        // permits are available, but it consumes only `cost` permits.
        let available = gcra.admit(tat, now, cost + keep).is_some();
        prop_assert_eq!(low.admit(tat, now, cost), gcra.admit(tat, now, cost).filter(|_| available));
    }

    #[test]
    fn reset_after_is_exact(state in states()) {
        let State { quota, gcra, tat, now } = state;
        let reset = gcra.refused(tat, now, 1).reset_after;
        let then = now.saturating_add(reset);
        if then > LIFETIME {
            return Ok(());
        }
        prop_assert!(gcra.admit(tat, then, quota.burst_size()).is_some());
        prop_assert!(tat.is_full_since(then));
        if !reset.is_zero() {
            let early = then.saturating_sub(Duration::from_nanos(1));
            prop_assert!(gcra.admit(tat, early, quota.burst_size()).is_none());
        }
    }

    #[test]
    fn cost_above_the_burst_is_impossible_and_consumes_nothing(state in states(), beyond in magnitude(u64::MAX - (1 << 32))) {
        let State { quota, gcra, mut tat, now } = state;
        let before = tat;
        for cost in [quota.burst_size() + 1, quota.burst_size() + beyond, 200_000_000_000, u64::MAX] {
            let decision = decide(&gcra, &mut tat, now, cost);
            prop_assert!(decision.is_impossible(), "{cost}: {decision:?}");
            prop_assert_eq!(decision.retry_after, None);
            prop_assert_eq!(tat, before);
        }
    }

    #[test]
    fn erratic_clock_keeps_remaining_within_the_burst(
        quota in quotas(),
        steps in prop::collection::vec((0..TEN_YEARS, 0..4_u64), 1..40),
    ) {
        let gcra = Gcra::new(&quota);
        let mut tat = Tat::FULL;
        for (now, cost) in steps {
            let now = Timestamp::from_nanos(now);
            for _ in 0..2 {
                let decision = decide(&gcra, &mut tat, now, cost);
                prop_assert!(decision.remaining <= quota.burst_size());
            }
        }
    }

    #[test]
    fn bucket_admits_at_most_burst_plus_rate_in_any_window(
        quota in quotas(),
        steps in prop::collection::vec((0..=4_u32, 0.0..1.5_f64, 0.0..1.2_f64), 1..60),
    ) {
        let gcra = Gcra::new(&quota);
        let (mut tat, mut now) = (Tat::FULL, Timestamp::from_millis(1));
        let mut passed: Vec<(u64, u64)> = Vec::new();
        for (small, gap, share) in steps {
            // Most pauses refill only a small part of the bucket, but some refill it completely.
            let gap = quota.refill_time().as_nanos() as f64 * gap / 10_f64.powi(small as i32);
            now = now.saturating_add(Duration::from_nanos(gap as u64));
            if now > LIFETIME {
                break;
            }
            let cost = ((quota.burst_size() as f64 * share / 10_f64.powi(small as i32)) as u64).max(1);
            if decide(&gcra, &mut tat, now, cost).allowed {
                passed.push((now.as_nanos(), cost));
            }
        }
        for first in 0..passed.len() {
            let mut sum = 0_u128;
            for (at, cost) in &passed[first..] {
                sum += u128::from(*cost);
                let window = u128::from(at - passed[first].0) * u128::from(quota.count());
                // At most `burst + rate * window + 1` permits may be admitted in any window of time. `rate` may be up
                // to 0.0032 % above the quota's rate, because the time between two permits is rounded to ticks.
                let allowed = (u128::from(quota.burst_size()) + 1) * quota.period().as_nanos() + window + window * 32 / 1_000_000;
                prop_assert!(sum * quota.period().as_nanos() <= allowed, "{sum} permits in a window of {} ns", at - passed[first].0);
            }
        }
    }
}

#[test]
fn a_full_bucket_admits_exactly_its_burst() {
    for quota in [Quota::per_second(1), Quota::per_second(7), Quota::per_day(3), Quota::per_second(1_000_000)] {
        let gcra = Gcra::new(&quota);
        let now = Timestamp::from_millis(5);
        let mut tat = Tat::FULL;
        let decision = decide(&gcra, &mut tat, now, quota.burst_size());
        assert!(decision.allowed, "{quota:?}");
        assert_eq!((decision.remaining, decision.retry_after), (0, None));
        assert_eq!(decision.limit, quota.burst_size());
        assert!(!decide(&gcra, &mut tat, now, 1).allowed);
    }
}

#[test]
fn zero_cost_request_changes_nothing() {
    let gcra = Gcra::new(&Quota::per_second(10));
    let now = Timestamp::from_millis(5);
    let spent = gcra.admit(Tat::FULL, now, 10).expect("a full bucket");
    assert_eq!(gcra.admit(spent, now, 0), Some(spent));
}

#[test]
fn one_permit_is_refilled_after_one_interval() {
    // Each case is (permits per second, expected wait 200 ms after the bucket was emptied).
    let cases =
        [(1, Some(Duration::from_millis(800))), (3, Some(Duration::from_nanos(133_333_334))), (7, None::<Duration>)];
    for (rate, wait) in cases {
        let gcra = Gcra::new(&Quota::per_second(rate).burst(1));
        let start = Timestamp::from_millis(1_000);
        let mut tat = Tat::FULL;
        assert!(decide(&gcra, &mut tat, start, 1).allowed);
        let later = start.saturating_add(Duration::from_millis(200));
        let decision = decide(&gcra, &mut tat.clone(), later, 1);
        assert_eq!(decision.retry_after, wait, "{rate} per second");
        // At 7 permits per second, the bucket refills in 142.9 ms, so a request after 200 ms needs no wait.
        let then = later.saturating_add(wait.unwrap_or_default());
        assert!(decide(&gcra, &mut tat, then, 1).allowed, "{rate} per second");
    }
    let gcra = Gcra::new(&Quota::per_second(7).burst(1));
    let mut tat = Tat::FULL;
    assert!(decide(&gcra, &mut tat, Timestamp::ZERO, 1).allowed);
    let decision = decide(&gcra, &mut tat, Timestamp::from_millis(100), 1);
    assert_eq!(decision.retry_after, Some(Duration::from_nanos(42_857_143)));
}

#[test]
fn idle_bucket_holds_exactly_one_burst() {
    let quotas = [
        Quota::per_second(10),
        Quota::per_second(1_000_000).burst(Quota::MAX_BURST),
        Quota::every(Duration::from_nanos(1_000)).burst(Quota::MAX_BURST),
        Quota::per_day(1).burst(3650),
    ];
    let hour = Duration::from_secs(3_600);
    for quota in quotas {
        for idle in [12 * hour, 30 * 24 * hour, 10 * 365 * 24 * hour] {
            let gcra = Gcra::new(&quota);
            let start = Timestamp::from_millis(1);
            let mut tat = Tat::FULL;
            assert!(decide(&gcra, &mut tat, start, quota.burst_size()).allowed);
            let later = start.saturating_add(idle.max(quota.refill_time() + Duration::from_secs(1)));
            let decision = gcra.allowed(tat, later);
            assert_eq!(decision.remaining, quota.burst_size(), "{quota:?} after {idle:?}");
            assert!(decide(&gcra, &mut tat, later, quota.burst_size()).allowed);
            assert!(!decide(&gcra, &mut tat, later, 1).allowed);
        }
    }
}

#[test]
fn idle_time_refills_at_most_one_burst() {
    let gcra = Gcra::new(&Quota::per_second(1).burst(10));
    let mut tat = Tat::FULL;
    for _ in 0..10 {
        assert!(decide(&gcra, &mut tat, Timestamp::from_millis(0), 1).allowed);
    }
    let calls = (0..1_000).map(|call| Timestamp::from_millis(30_000 + call));
    let admitted = calls.filter(|now| decide(&gcra, &mut tat, *now, 1).allowed).count();
    assert!((10..=11).contains(&admitted), "admitted {admitted}");
}

#[test]
fn remaining_never_exceeds_the_burst_if_the_clock_goes_back() {
    let gcra = Gcra::new(&Quota::per_second(10));
    let mut tat = Tat::FULL;
    let before = Timestamp::from_millis(10_000);
    let after = Timestamp::from_millis(8_400);
    assert!(decide(&gcra, &mut tat, before, 1).allowed);
    let decision = gcra.refused(tat, after, 1);
    assert!(decision.remaining <= 10);
    assert_eq!(gcra.allowed(Tat::FULL, Timestamp::ZERO).remaining, 10);
    // Once the clock has caught up, the bucket holds as many permits as before the jump.
    assert_eq!(gcra.allowed(tat, before).remaining, 9);
}

#[test]
fn timestamp_arithmetic_saturates() {
    assert_eq!(Timestamp::ZERO.saturating_sub(Duration::MAX), Timestamp::ZERO);
    assert_eq!(Timestamp::ZERO.saturating_add(Duration::MAX), Timestamp::MAX);
    assert_eq!(Timestamp::from_millis(u64::MAX), Timestamp::MAX);
    assert_eq!(Timestamp::ZERO.saturating_since(Timestamp::MAX), Duration::ZERO);
}

//! Tests of buckets with clocks that differ between threads or go back.

use super::*;

proptest! {
    #![proptest_config(config())]

    /// The clock readings of two threads differ by at most a millisecond; see `node::clock`.
    #[test]
    fn clock_skew_delays_admission_by_at_most_a_millisecond(
        quota in quotas(),
        steps in prop::collection::vec((0..=4_u32, 0.0..1.5_f64, 0.0..0.4_f64, 0..=1_000_000_u64), 1..80),
    ) {
        const APART: Duration = Duration::from_millis(1);
        let gcra = Gcra::new(&quota);
        // Two buckets for the same requests: `tat` uses inexact clock readings, `exact` uses the exact time.
        let (mut tat, mut exact) = (Tat::FULL, Tat::FULL);
        let mut now = Timestamp::from_millis(10);
        for (small, gap, share, behind) in steps {
            let gap = quota.refill_time().as_nanos() as f64 * gap / 10_f64.powi(small as i32);
            now = now.saturating_add(Duration::from_nanos(gap as u64));
            if now > LIFETIME {
                break;
            }
            let cost = ((quota.burst_size() as f64 * share / 10_f64.powi(small as i32)) as u64).max(1);
            let read = now.saturating_sub(Duration::from_nanos(behind));
            let would_pass_a_millisecond_ago = gcra.admit(exact, now.saturating_sub(APART), cost).is_some();
            let decision = decide(&gcra, &mut tat, read, cost);
            prop_assert!(decision.remaining <= quota.burst_size());
            if decision.allowed {
                // Mirror the admission in the reference bucket, even if that puts it into debt.
                exact = gcra.charge(exact, now, cost);
            } else {
                prop_assert!(!would_pass_a_millisecond_ago, "{decision:?} at {now:?}, read as {read:?}");
                let most = gcra.refill_time() + APART;
                prop_assert!(decision.retry_after.is_none_or(|wait| wait <= most), "{decision:?}");
            }
            prop_assert!(tat <= exact, "clock skew left the bucket emptier than an exact clock would");
        }
    }

    #[test]
    fn clock_going_back_adds_no_permits_and_keeps_waits_bounded(
        quota in quotas(),
        start in 2_000_000_000..TEN_YEARS,
        calls in prop::collection::vec((0..=1_600_000_000_u64, 0.0..0.3_f64), 1..60),
    ) {
        let gcra = Gcra::new(&quota);
        let (mut tat, mut admitted) = (Tat::FULL, 0);
        let back = Duration::from_millis(1_600);
        for (behind, share) in calls {
            let now = Timestamp::from_nanos(start - behind);
            let cost = ((quota.burst_size() as f64 * share) as u64).max(1);
            let decision = decide(&gcra, &mut tat, now, cost);
            admitted += if decision.allowed { cost } else { 0 };
            prop_assert!(decision.remaining <= quota.burst_size());
            prop_assert!(decision.reset_after <= gcra.refill_time() + back + Duration::from_nanos(1));
            prop_assert!(decision.retry_after.is_none_or(|wait| wait <= gcra.refill_time() + back));
        }
        // The clock readings span 1.6 s, so the bucket can admit at most one burst plus 1.6 s of refill.
        let came_back = back.as_nanos() as f64 / quota.period().as_nanos() as f64 * quota.count() as f64;
        prop_assert!(admitted as f64 <= quota.burst_size() as f64 + came_back * 1.000_1 + 1.0, "{admitted} admitted");
    }
}

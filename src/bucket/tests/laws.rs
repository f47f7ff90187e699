//! Tests of how updates from peers change a bucket.

use super::*;
use crate::bucket::Missing;

/// Generates numbers of permits, from 0 to values far out of range.
fn permits() -> impl Strategy<Value = u64> {
    prop_oneof![4 => 0..1_000_u64, 2 => magnitude(u64::MAX - 1), 1 => Just(u64::MAX)]
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn charge_and_raise_never_move_a_tat_earlier(state in states(), permits in permits(), missing in permits()) {
        let State { gcra, tat, now, .. } = state;
        prop_assert!(gcra.charge(tat, now, permits) >= tat);
        prop_assert!(gcra.raise(tat, now, Missing::from_raw(missing)) >= tat);
    }

    #[test]
    fn bucket_is_full_two_refill_times_after_any_update(state in states(), permits in permits(), missing in permits()) {
        let State { quota, gcra, tat, now } = state;
        let two = gcra.refill_time() * 2 + Duration::from_nanos(2);
        let charged = gcra.charge(gcra.charge(tat, now, permits), now, permits);
        prop_assert!(charged.until_full(now) <= two, "charged to {:?}", charged.until_full(now));
        let raised = gcra.raise(tat, now, Missing::from_raw(missing));
        prop_assert!(raised.until_full(now) <= two, "raised to {:?}", raised.until_full(now));
        // After two refill times, the full burst is available, whatever the peers sent.
        let later = now.saturating_add(two);
        prop_assert!(gcra.admit(charged.max(raised), later, quota.burst_size()).is_some());
    }

    #[test]
    fn tat_beyond_the_debt_limit_stays_unchanged(state in states(), permits in permits()) {
        let State { gcra, now, .. } = state;
        // A bucket can exceed the debt limit if the clock went back.
        let far = gcra.charge(Tat::FULL, now.saturating_add(Duration::from_secs(3_600)), u64::MAX);
        prop_assert_eq!(gcra.charge(far, now, permits).max(far), gcra.charge(far, now, permits));
        if far.until_full(now) > gcra.refill_time() * 2 + Duration::from_nanos(2) {
            prop_assert_eq!(gcra.charge(far, now, permits), far);
        }
    }

    #[test]
    fn raise_is_idempotent_and_commutative(state in states(), a in permits(), b in permits()) {
        let State { gcra, tat, now, .. } = state;
        let (a, b) = (Missing::from_raw(a), Missing::from_raw(b));
        let once = gcra.raise(tat, now, a);
        prop_assert_eq!(gcra.raise(once, now, a), once);
        prop_assert_eq!(gcra.raise(once, now, b), gcra.raise(gcra.raise(tat, now, b), now, a));
        prop_assert_eq!(gcra.raise(once, now, b), gcra.raise(tat, now, a.max(b)));
    }

    #[test]
    fn charging_in_parts_equals_charging_the_sum(state in states(), a in permits(), b in permits()) {
        let State { gcra, tat, now, .. } = state;
        let parts = gcra.charge(gcra.charge(tat, now, a), now, b);
        prop_assert_eq!(parts, gcra.charge(gcra.charge(tat, now, b), now, a));
        // Charging `a + b` equals charging `a` and then `b`, even if the bucket reaches its debt limit.
        prop_assert_eq!(parts, gcra.charge(tat, now, a.saturating_add(b)));
    }

    #[test]
    fn charge_and_admission_move_the_tat_equally(state in states(), share in 0.0..=1.0_f64) {
        let State { quota, gcra, tat, now } = state;
        let cost = (quota.burst_size() as f64 * share) as u64;
        if cost > 0 && let Some(admitted) = gcra.admit(tat, now, cost) {
            prop_assert_eq!(gcra.charge(tat, now, cost), admitted);
        }
    }

    #[test]
    fn charging_or_raising_by_zero_changes_nothing(state in states()) {
        let State { gcra, tat, now, .. } = state;
        prop_assert_eq!(gcra.charge(tat, now, 0), tat);
        prop_assert_eq!(gcra.raise(tat, now, Missing::default()), tat);
    }

    #[test]
    fn merging_a_peers_bucket_never_overcharges(state in states(), since in 0..TEN_YEARS) {
        let State { gcra, tat, now, .. } = state;
        let level = gcra.missing(tat, now);
        // The receiver's clock shows a different time. This has no effect, because only the number of missing permits
        // is sent.
        let elsewhere = Timestamp::from_nanos(since);
        let copy = gcra.raise(Tat::FULL, elsewhere, level);
        prop_assert!(copy.until_full(elsewhere) <= tat.until_full(now));
        // Rounding may make the receiver charge slightly too little: up to 1/65,536 permit, plus nanosecond rounding.
        let lost = tat.until_full(now) - copy.until_full(elsewhere);
        let fraction = Duration::from_nanos(gcra.interval() / 16 / 65_536 + 2);
        prop_assert!(lost <= fraction, "lost {lost:?}");
        // If a peer echoes the state back, the sender's bucket stays unchanged.
        prop_assert_eq!(gcra.raise(tat, now, level), tat);
    }

    #[test]
    fn state_sent_to_peers_excludes_unpublished_permits(state in states(), permits in any::<u64>()) {
        let State { gcra, tat, now, .. } = state;
        // Subtracting more permits than were consumed must not wrap around.
        prop_assert!(gcra.missing_without(tat, now, (permits >> 1) as i64) <= gcra.missing(tat, now));
        // The state reported to peers excludes newly admitted permits until they are published.
        let few = permits % 8;
        if tat.until_full(now) > Duration::ZERO && let Some(after) = gcra.admit(tat, now, few) {
            prop_assert_eq!(gcra.missing_without(after, now, few as i64), gcra.missing(tat, now));
        }
    }
}

#[test]
fn debt_is_repaid_before_any_request_passes() {
    let gcra = Gcra::new(&Quota::per_second(10));
    let now = Timestamp::from_millis(1_000);
    let debt_limit = gcra.charge(Tat::FULL, now, u64::MAX);
    assert_eq!(debt_limit.until_full(now), Duration::from_secs(2));
    let decision = gcra.refused(debt_limit, now, 1);
    assert_eq!((decision.remaining, decision.retry_after), (0, Some(Duration::from_millis(1_100))));
    // With a cost of 0, `admit` returns `None` if the bucket is in debt.
    assert_eq!(gcra.admit(debt_limit, now, 0), None);
    assert_eq!(gcra.admit(debt_limit, Timestamp::from_millis(2_000), 0), Some(debt_limit));
}

//! Conformance tests of charges and refunds. The rates are so low that nothing refills during a test.

use std::time::Duration;

use peerlimit::Quota;

use super::{
    Answers as _, Case, Return,
    laws::{about, back},
};

pub async fn charge_causes_bounded_debt<C: Case>(case: &C) {
    let quota = Quota::per_hour(10);
    let limiter = case.limiter("a", quota).await;
    for permits in [25, u64::MAX, 1] {
        let charged = limiter.charged(b"k", permits).await;
        // While the key is in debt, even a zero-cost request is refused.
        assert_eq!((charged.allowed, charged.limit, charged.remaining), (false, 10, 0), "{permits}");
        assert!(about(charged.retry_after.unwrap(), back::<C>(10, quota)), "{charged:?}");
        assert!(about(charged.reset_after, back::<C>(20, quota)), "{charged:?}");
    }
    assert!(!limiter.decided(b"k", 0).await.allowed);
    let refused = limiter.decided(b"k", 1).await;
    assert!(about(refused.retry_after.unwrap(), back::<C>(11, quota)), "{refused:?}");
    let refunded = limiter.refunded(b"k", 10).await;
    match C::RETURN {
        // These limiters allow a debt of at most one burst, so a refund of one burst pays back the whole debt.
        Return::Steadily | Return::AsTheyLeft => {
            assert_eq!((refunded.allowed, refunded.remaining), (true, 0));
            assert!(limiter.decided(b"k", 0).await.allowed);
        }
        // A fixed window does not cap the debt, so this refund is too small to clear it.
        Return::AtItsEnd => {
            assert_eq!((refunded.allowed, refunded.remaining), (false, 0));
            assert!(about(refunded.reset_after, back::<C>(10, quota)), "{refunded:?}");
        }
    }
    assert!(!limiter.decided(b"k", 1).await.allowed);
}

pub async fn charge_consumes_available_permits(case: &impl Case) {
    let limiter = case.limiter("a", Quota::per_hour(10)).await;
    let charged = limiter.charged(b"k", 4).await;
    assert_eq!((charged.allowed, charged.remaining, charged.retry_after), (true, 6, None));
    assert_eq!(limiter.charged(b"k", 6).await.remaining, 0);
    assert_eq!(limiter.passes(b"k").await, 0);
}

pub async fn refund_never_exceeds_the_burst<C: Case>(case: &C) {
    let limiter = case.limiter("a", Quota::per_hour(10)).await;
    for permits in [1, 3, 10] {
        assert!(limiter.decided(b"k", 1).await.allowed);
        assert!(limiter.decided(b"k", permits.min(9)).await.allowed);
        let refunded = limiter.refunded(b"k", u64::MAX).await;
        assert_eq!((refunded.allowed, refunded.remaining, refunded.reset_after), (true, 10, Duration::ZERO));
        assert_eq!(limiter.refunded(b"k", 5).await.remaining, 10);
    }
    for left in (0..10).rev() {
        assert_eq!(limiter.decided(b"k", 1).await.remaining, left);
    }
    // A refund works even if no permits are left.
    assert_eq!(limiter.refunded(b"k", 2).await.remaining, 2);
    assert_eq!(limiter.passes(b"k").await, 2);
    // The last request was refused. If the limiter charges for refusals, one of the two refunded permits pays for it.
    let left = if C::COUNTS_REFUSALS { 1 } else { 2 };
    assert_eq!(limiter.refunded(b"k", 2).await.remaining, left);
    assert_eq!(limiter.passes(b"k").await, left);
}

pub async fn refund_of_an_unknown_key_has_no_effect(case: &impl Case) {
    let limiter = case.limiter("a", Quota::per_hour(10)).await;
    let refunded = limiter.refunded(b"k", 5).await;
    assert_eq!((refunded.allowed, refunded.remaining, refunded.reset_after), (true, 10, Duration::ZERO));
    assert_eq!(limiter.passes(b"k").await, 10);
}

pub async fn refund_can_cover_part_of_a_request(case: &impl Case) {
    let limiter = case.limiter("a", Quota::per_hour(100)).await;
    for cost in [10, 20, 30] {
        assert!(limiter.decided(b"k", cost).await.allowed);
    }
    // A refund need not match the cost of an earlier request.
    for (permits, left) in [(5, 45), (30, 75), (15, 90), (9, 99), (3, 100)] {
        assert_eq!(limiter.refunded(b"k", permits).await.remaining, left);
        assert_eq!(limiter.peeked(b"k", 0).await.remaining, left);
    }
    assert_eq!(limiter.decided(b"k", 100).await.remaining, 0);
}

pub async fn charge_and_refund_of_0_change_nothing(case: &impl Case) {
    let limiter = case.limiter("a", Quota::per_hour(3)).await;
    for left in [3, 2, 1, 0] {
        assert_eq!(limiter.charged(b"k", 0).await.remaining, left);
        assert_eq!(limiter.refunded(b"k", 0).await.remaining, left);
        assert_eq!(limiter.decided(b"k", 1).await.allowed, left > 0);
    }
}

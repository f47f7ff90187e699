//! Conformance suite: tests that every `RateLimiter` has to pass. To test another limiter, implement [`Case`] for it,
//! and add a line with `conforms!`.

pub mod cases;
mod corrections;
mod laws;
mod times;

use std::time::Duration;

use peerlimit::{Decision, Op, Quota, RateLimiter};

/// An implementation under test.
pub trait Case {
    type Limiter: RateLimiter<Deciding: Send> + Clone + Send + Sync + 'static;

    /// How consumed permits become available again.
    const RETURN: Return;

    /// Whether refused requests are charged too. If so, one refusal blocks the key until it refills.
    const COUNTS_REFUSALS: bool = false;

    /// Creates a limiter. It shares its counts only with limiters of the same name.
    async fn limiter(&self, name: &str, quota: Quota) -> Self::Limiter;

    /// Returns the closest quota that this limiter supports. The burst stays the same.
    fn quota(&self, quota: Quota) -> Quota {
        quota
    }

    /// Lets time pass.
    async fn pass(&self, time: Duration);

    /// Returns the time since the case was created, measured by the real clock or by a manual one.
    fn elapsed(&self) -> Duration;

    /// Returns the value of `Decision::policy` for a limiter with this name.
    fn policy_name(&self, name: &'static str) -> &'static str {
        name
    }
}

/// How consumed permits become available again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Return {
    /// Permits return one by one, at the rate of the quota.
    Steadily,
    /// Sliding window: each permit becomes available again one window length after it was consumed.
    AsTheyLeft,
    /// Fixed window: all permits become available together when the window ends. A window starts with its first
    /// request. The server counts whole seconds, so a window may end up to a second early. `retry_after` and
    /// `reset_after` may exceed the period by up to a second.
    AtItsEnd,
}

impl Return {
    /// Returns how far `retry_after` and `reset_after` may exceed the quota's refill time.
    pub const fn slack(self) -> Duration {
        match self {
            Self::Steadily | Self::AsTheyLeft => Duration::ZERO,
            Self::AtItsEnd => Duration::from_secs(1),
        }
    }
}

/// Variants of a limiter's methods that panic if the limiter returns an error.
pub trait Answers: RateLimiter {
    async fn decided(&self, key: &[u8], cost: u64) -> Decision {
        self.decide(key, cost).await.expect("a decision")
    }

    async fn peeked(&self, key: &[u8], cost: u64) -> Decision {
        self.call(Op::Peek, key, cost).await.expect("a decision")
    }

    async fn charged(&self, key: &[u8], permits: u64) -> Decision {
        self.charge(key, permits).await.expect("a decision")
    }

    async fn refunded(&self, key: &[u8], permits: u64) -> Decision {
        self.refund(key, permits).await.expect("a decision")
    }

    /// Consumes one permit at a time until a request is refused. Returns how many were allowed, up to 10,000.
    async fn passes(&self, key: &[u8]) -> u64 {
        let mut passed = 0;
        while passed < 10_000 && self.decided(key, 1).await.allowed {
            passed += 1;
        }
        passed
    }
}

impl<R: RateLimiter> Answers for R {}

/// Creates a module that runs all conformance tests for one limiter. `$case` is a future that returns the limiter's
/// [`Case`].
macro_rules! conforms {
    ($module:ident, $case:expr) => {
        conforms!(
            $module, $case;
            laws::cost_0_is_allowed_and_consumes_nothing,
            laws::cost_n_consumes_n_permits_or_none,
            laws::exactly_the_burst_is_allowed,
            laws::cost_above_the_burst_is_impossible,
            laws::peek_predicts_the_decision,
            laws::low_priority_leaves_permits_to_others,
            corrections::charge_causes_bounded_debt,
            corrections::charge_consumes_available_permits,
            corrections::refund_never_exceeds_the_burst,
            corrections::refund_of_an_unknown_key_has_no_effect,
            corrections::refund_can_cover_part_of_a_request,
            corrections::charge_and_refund_of_0_change_nothing,
            laws::unusual_keys_are_distinct,
            laws::limiters_with_different_names_share_no_counts,
            laws::concurrent_tasks_share_one_limit,
            laws::refuse_all_quota_admits_nothing,
            laws::decisions_name_their_policy,
            laws::clones_share_their_state,
            times::retry_after_is_exact,
            times::retry_after_is_exact_for_several_permits,
            times::retry_after_is_exact_in_debt,
            times::reset_after_is_exact,
            times::permits_refill_at_the_configured_rate
        );
    };
    ($module:ident, $case:expr; $($group:ident::$law:ident),*) => {
        mod $module {
            use super::{cases, corrections, laws, times};

            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $law() {
                    $group::$law(&$case.await).await;
                }
            )*
        }
    };
}

conforms!(gossip, cases::gossip());
conforms!(local, cases::local());
conforms!(scope, cases::scope());
conforms!(exact, cases::exact());
conforms!(redis_log, cases::redis_log());
conforms!(redis_bucket, cases::redis_bucket());
conforms!(memcached, cases::memcached());
conforms!(failover_on_primary, cases::failover_on_primary());
conforms!(failover_on_fallback, cases::failover_on_fallback());

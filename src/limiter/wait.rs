//! Waiting for permits.

use std::time::Duration;

use crate::{
    bucket::{Decision, Timestamp},
    crdt::Digest,
    node::unguessable_u64,
};

use super::{Exact, OwnerTimeout, Scope};

/// How long to wait for permits, and with how much jitter. Jitter is a random delay that is added to each wake-up.
///
/// A `Duration` converts into a `Wait` with that timeout and no jitter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Wait {
    most: Option<Duration>,
    jitter: Duration,
}

impl Wait {
    /// Waits as long as necessary.
    pub const FOREVER: Self = Self { most: None, jitter: Duration::ZERO };

    /// Waits no longer than the given duration.
    pub const fn at_most(most: Duration) -> Self {
        Self { most: Some(most), jitter: Duration::ZERO }
    }

    /// Adds a random delay between zero and `jitter` to each wake-up. Default: no delay.
    ///
    /// Use jitter to keep many waiting clients or nodes from waking at once and competing for the same permits. It
    /// makes the average wait `jitter / 2` longer.
    pub const fn jitter(self, jitter: Duration) -> Self {
        Self { jitter, ..self }
    }
}

impl From<Duration> for Wait {
    fn from(most: Duration) -> Self {
        Self::at_most(most)
    }
}

/// The reason why a wait failed. No permits were consumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The request can never be admitted: the cost is above the burst, the quota refuses every request, or the key is
    /// [blocked](Scope::block).
    #[error("a cost of {cost} can never be admitted: it exceeds the burst of {limit}, or the key is blocked")]
    Impossible {
        /// The requested cost.
        cost: u64,
        /// The burst: the most permits that one request can get.
        limit: u64,
    },
    /// The wait would exceed the caller's timeout. This is usually detected immediately, but may be detected later if
    /// other callers compete for the same key.
    #[error("the wait would exceed the maximum of {most:?}")]
    TooLong {
        /// The maximum wait that the caller allowed.
        most: Duration,
        /// Time until the request could be admitted, assuming no competing requests. `None` if the caller timed out
        /// before reaching the head of the queue.
        retry_after: Option<Duration>,
    },
    /// In an [exact scope](Exact::until_ready_n), no owner of the key answered.
    #[error(transparent)]
    OwnerTimeout(#[from] OwnerTimeout),
}

/// How often a waiting caller polls its bucket. Polling is needed because refunds and quota increases do not wake the
/// caller.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Scope {
    /// Waits until a request for `key` is admitted in this scope. See
    /// [`Limiter::until_ready`](super::Limiter::until_ready).
    pub async fn until_ready(&self, key: impl AsRef<[u8]>) -> Result<(), WaitError> {
        self.until_ready_n(key, 1, Wait::FOREVER).await
    }

    /// Waits until a request for `cost` permits of `key` is admitted in this scope. See
    /// [`Limiter::until_ready_n`](super::Limiter::until_ready_n).
    pub async fn until_ready_n(
        &self,
        key: impl AsRef<[u8]>,
        cost: u64,
        wait: impl Into<Wait>,
    ) -> Result<(), WaitError> {
        self.wait_for(key.as_ref(), cost, wait.into(), None).await
    }

    /// Waits until a request is admitted: by the key's owner if `exact` is given, and otherwise by this node.
    pub(super) async fn wait_for(
        &self,
        key: &[u8],
        cost: u64,
        wait: Wait,
        exact: Option<&Exact>,
    ) -> Result<(), WaitError> {
        let digest = self.spec.digest(key);
        let count_refusal = || self.terms(key, 0).count(cost, &Decision::refuse(0, 0, Duration::ZERO, None));
        // Reject an impossible request before it joins the queue, so that it delays no other caller.
        let first = self.peek_n(key, cost);
        if first.is_impossible() {
            count_refusal();
            return Err(WaitError::Impossible { cost, limit: first.limit });
        }
        // If other callers already wait for this key, do not overtake them. An owner is asked only from the head of the
        // queue, because each attempt can take a whole timeout.
        if exact.is_none() && !self.shared.wait_queues.is_awaited(digest) && self.try_admit(key, cost).allowed {
            return Ok(());
        }
        let waited = self.wait_in_turn(key, digest, cost, wait, exact).await;
        if waited.is_err() {
            count_refusal();
        }
        waited
    }

    async fn wait_in_turn(
        &self,
        key: &[u8],
        digest: Digest,
        cost: u64,
        wait: Wait,
        exact: Option<&Exact>,
    ) -> Result<(), WaitError> {
        let clock = &self.shared.clock;
        let began = clock.now();
        let deadline = wait.most.map(|most| began.saturating_add(most));
        let _turn = match deadline {
            None => self.shared.wait_queues.take(digest).await,
            Some(deadline) => {
                let turn = clock.before(deadline, self.shared.wait_queues.take(digest)).await;
                turn.ok_or(WaitError::TooLong { most: wait.most.unwrap_or_default(), retry_after: None })?
            }
        };
        loop {
            let decision = match exact {
                Some(exact) => exact.try_admit(key, cost).await?,
                None => self.try_admit(key, cost),
            };
            if decision.allowed {
                return Ok(());
            }
            let Some(retry_after) = decision.retry_after else {
                return Err(WaitError::Impossible { cost, limit: decision.limit });
            };
            let ready = clock.now().saturating_add(retry_after);
            if let (Some(most), Some(deadline)) = (wait.most, deadline)
                && ready > deadline
            {
                return Err(WaitError::TooLong { most, retry_after: Some(retry_after) });
            }
            // The jitter must not extend the wait past the deadline.
            let rest = deadline.map_or(Duration::MAX, |deadline| deadline.saturating_since(ready));
            self.sleep_until_due(key, cost, ready, random_part_of(wait.jitter).min(rest)).await;
        }
    }

    /// Sleeps until `ready + jitter`. Polls the bucket meanwhile, and shortens the sleep if the permits become
    /// available earlier than expected.
    async fn sleep_until_due(&self, key: &[u8], cost: u64, ready: Timestamp, jitter: Duration) {
        let clock = &self.shared.clock;
        let mut due = ready.saturating_add(jitter);
        while clock.now() < due {
            clock.sleep_until(due.min(clock.now().saturating_add(RECHECK_INTERVAL))).await;
            let seen = self.peek_n(key, cost);
            let left = if seen.allowed { Some(Duration::ZERO) } else { seen.retry_after };
            // The request has become impossible to admit. Stop sleeping, and let the caller report the error.
            let Some(left) = left else { return };
            due = due.min(clock.now().saturating_add(left).saturating_add(jitter));
        }
    }

    /// Tries to admit a request. A failed attempt neither counts as a refusal nor starts a lockout, because the caller
    /// may keep waiting.
    pub(super) fn try_admit(&self, key: &[u8], cost: u64) -> Decision {
        self.warn_if_configured_exact();
        let terms = self.terms(key, 0);
        let attempt = terms.attempt(cost, self.clock());
        if terms.softened(attempt).allowed { terms.conclude(cost, attempt, self.clock()) } else { attempt }
    }
}

/// Returns a uniformly random duration between zero and `jitter`.
fn random_part_of(jitter: Duration) -> Duration {
    if jitter.is_zero() {
        return jitter;
    }
    let part = (unguessable_u64() >> 32) as u32;
    jitter.mul_f64(f64::from(part) / f64::from(u32::MAX))
}

//! Lockouts: which refusal bans a key, and how long its client has to wait.

use std::time::Duration;

use crate::{
    bucket::{Basis, CountKind, Decision, RESET_PERMITS, Reason, Timestamp},
    crdt::{Digest, ScopedDigest},
    table::BanError,
};

use super::Terms;

/// How much later a permit may come in a cluster. Wall clocks differ, and a peer's level of a bucket is a network delay
/// old when it arrives.
const CLUSTER_MARGIN: Duration = Duration::from_secs(1);

impl Terms<'_> {
    /// Completes a refusal in a scope with a lockout. Bans the key if it has exceeded its quota.
    #[inline(never)]
    pub(super) fn lock_out(
        &self,
        lockout: Duration,
        refusal: Decision,
        cost: u64,
        clock: impl Fn() -> Timestamp,
    ) -> Decision {
        if self.imposed.is_some() {
            return self.with_wait_of_quota(refusal, cost, clock);
        }
        // A store knows the age of each permit, so its refusals have no lag.
        let is_by_store = self.is_stored && refusal.basis == Basis::UsualCount;
        if refusal.reason() == Some(Reason::OverQuota)
            && (is_by_store || self.outlasts_lag(&refusal))
            && (!self.is_refundable || self.exceeds_confirmed(cost, &clock))
            && let Some(left) = self.table.lock_out(self.spec, self.key_digest, lockout, clock())
        {
            let ban = Decision { window: refusal.window, ..banned(refusal.limit, left).by(self.meter.name) };
            return self.with_longer_wait(ban, &refusal);
        }
        refusal
    }

    /// Returns whether a decision by the table is a refusal that the lag of a segment cannot explain.
    fn outlasts_lag(&self, decision: &Decision) -> bool {
        // The permits of the oldest segment may be older than the period.
        let lag = match self.kind() {
            CountKind::Bucket | CountKind::Window(_) => None,
            CountKind::Segment(segment) => Some(segment.length()),
        };
        decision.retry_after > lag
    }

    /// Adds the quota's wait to an imposed decision, if a lockout has caused it.
    pub(super) fn with_wait_of_quota(&self, imposed: Decision, cost: u64, clock: impl Fn() -> Timestamp) -> Decision {
        // A banned key causes no call to a store, and this node's count says nothing about the store's.
        if self.is_stored || self.is_shadow() || !self.is_locked_out() {
            return imposed;
        }
        self.with_longer_wait(imposed, &self.describe(self.table.peek(&self.meter, self.digest, cost, &clock), &clock))
    }

    /// A client that returned when its ban ends, but before the quota has permits, would start the next lockout.
    fn with_longer_wait(&self, ban: Decision, by_quota: &Decision) -> Decision {
        let margin = if self.meter.has_peers() { CLUSTER_MARGIN } else { Duration::ZERO };
        let retry_after = ban.retry_after.max(by_quota.retry_after.map(|wait| wait + margin));
        Decision { retry_after, reset_after: retry_after.unwrap_or_default(), ..ban }
    }

    /// Records the final cost of a refundable request, if the scope has a lockout.
    ///
    /// The key's own bucket cannot tell final permits from those of requests in progress, which may be on any node. So
    /// a second bucket with the same quota counts only the final ones. Peers receive it like any other. If its updates
    /// are late, a lockout starts later, never earlier.
    pub fn confirm(&self, permits: u64, clock: impl Fn() -> Timestamp) {
        if self.lockout.is_some() && permits > 0 && self.exemption().is_none() {
            self.table.apply_quota(&self.meter, self.confirmed_digest(), &clock);
            let _state = self.table.spend(&self.meter, self.confirmed_digest(), permits, clock);
        }
    }

    /// Forgets the confirmed permits, if a refund of `permits` resets the key.
    pub fn reset_confirmed(&self, permits: u64, clock: impl Fn() -> Timestamp + Copy) {
        if self.lockout.is_some() && permits == RESET_PERMITS {
            let _state = self.table.refund_in(self.spec, &self.meter, self.confirmed_digest(), permits, clock);
        }
    }

    /// Returns whether the quota would refuse the request even if all requests in progress were refunded.
    fn exceeds_confirmed(&self, cost: u64, clock: impl Fn() -> Timestamp) -> bool {
        self.table.apply_quota(&self.meter, self.confirmed_digest(), &clock);
        match self.kind() {
            CountKind::Bucket | CountKind::Window(_) => {
                !self.table.peek(&self.meter, self.confirmed_digest(), cost, clock).allowed
            }
            CountKind::Segment(segment) => {
                let confirmed = self.table.slide(&self.meter, self.confirmed_digest(), segment, clock());
                self.outlasts_lag(&confirmed.describe(confirmed.peek(cost)))
            }
        }
    }

    /// Returns the digest of the bucket of confirmed permits. It keeps the bits that name a window. All nodes
    /// and snapshots must agree on it.
    fn confirmed_digest(&self) -> Digest {
        Digest::from_words(!self.digest.word(), self.digest.other_word())
    }

    /// Lifts the key's ban. If a lockout has started the ban, also resets the key.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Table::unban`].
    pub fn unban(&self, clock: impl Fn() -> Timestamp + Copy) -> Result<(), BanError> {
        // Refill the bucket first, so that no request between the two steps starts another lockout.
        if self.is_locked_out() {
            let _state = self.refund(RESET_PERMITS, clock);
        }
        self.table.unban(self.spec, self.key_digest, clock())
    }

    /// Returns whether the key has a ban that the scope's lockout has started.
    pub fn is_locked_out(&self) -> bool {
        let is_banned = self.imposed.is_some_and(|decision| decision.reason() == Some(Reason::Banned));
        let key = ScopedDigest { scope: self.spec.id(), digest: self.key_digest };
        is_banned && self.lockout.is_some() && self.table.bans.is_lockout(key)
    }
}

pub(super) fn banned(limit: u64, left: Duration) -> Decision {
    Decision::refuse(limit, 0, left, Some(left)).because(Reason::Banned)
}

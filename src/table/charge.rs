//! Bucket adjustments: updates from peers, costs charged after admission, and refunds.

use crate::{
    bucket::{Decision, Gcra, Missing, Tat, Timestamp},
    crdt::Digest,
};

use super::{
    Rule, ScopeIndex, Table, Unpublished,
    group::NewMarks,
    outbox::Outbox,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// A report from peers about one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Charge {
    /// Consumed permits that this node still has to charge to its bucket.
    pub permits: u64,
    /// How many permits were missing from the peer's bucket at the time of the report. If the local bucket was fuller,
    /// it is drained to match.
    pub missing: Missing,
    /// The time of the report; never in the future. The `permits` are treated as consumed at this time.
    pub as_of: Timestamp,
    /// Permits that this node learned of late. The bucket may have refilled since they were consumed, so they only
    /// count in the statistics.
    pub uncharged: u64,
}

impl Charge {
    /// Returns a charge for `permits` that were consumed at the time `as_of`.
    pub fn of(permits: u64, as_of: Timestamp) -> Self {
        Self { permits, as_of, ..Self::default() }
    }

    /// Returns whether this charge has no effect.
    pub fn is_empty(&self) -> bool {
        self.permits == 0 && self.uncharged == 0 && self.missing == Missing::default()
    }
}

/// Refunds of permits that were already published. Peers have charged these permits, so they need the refunds too.
#[derive(Debug)]
pub(super) struct Refunds {
    /// Whether this node or a peer has ever made a refund. Relaxed ordering is enough: the flag is only a hint to look
    /// for refunds.
    known: AtomicBool,
    /// Refunds waiting to be published. If the outbox is full, new refunds are dropped, and peers regain the permits
    /// only through the normal refill.
    unpublished: Outbox,
}

impl Refunds {
    pub(super) fn new(max_keys: usize) -> Self {
        Self { known: AtomicBool::new(false), unpublished: Outbox::new(max_keys) }
    }
}

impl Table {
    /// Applies a report from peers to a bucket. Creates the bucket if necessary, unless it would be full anyway.
    pub fn charge(&self, rule: &Rule, digest: Digest, charge: Charge, now: Timestamp) {
        // The permit count and the peer's bucket state can both underestimate usage, so take the stricter result.
        let moved = |gcra: &Gcra, tat| {
            gcra.charge(tat, charge.as_of, charge.permits).max(gcra.raise(tat, charge.as_of, charge.missing))
        };
        let chain = self.index.lock(self.place(digest));
        if let Some(slot) = chain.find(rule.quota_id.scope(), digest) {
            let rule = self.rule_for(&slot, rule, now);
            let (before, after) = (slot.tat(), moved(&rule.gcra, slot.tat()));
            slot.set_tat(after);
            self.count_excess(&rule, before, &charge, now);
            // If the bucket is nearly empty now, publish this node's admissions without delay, so that peers do not
            // admit too many requests.
            let unpublished = slot.unpublished();
            if unpublished != 0 && self.publishes() {
                let marks = NewMarks { dirty: false, urgent: slot.becomes_urgent(unpublished, after, &rule, now) };
                self.mark(chain, marks);
            }
            return;
        }
        let before = self.shared_tat(rule, digest, now);
        self.count_excess(rule, before, &charge, now);
        let after = moved(&rule.gcra, before);
        if after.is_full_since(now) {
            return;
        }
        let nothing = self.add_bucket(&chain, rule, digest, after, 0, now);
        self.mark(chain, nothing);
        self.grow();
    }

    /// Updates the statistic of permits that exceeded the quota and are never paid back. There are two kinds:
    ///
    /// - Permits that would push the bucket past its debt limit.
    /// - Permits admitted on the other side of a partition that outlasted the refill time. They count fully if the
    ///   local bucket is empty, by half if it is half full, and not at all if it is full.
    ///
    /// Any other excess is paid back: the bucket goes into debt and refuses requests until it recovers.
    fn count_excess(&self, rule: &Rule, before: Tat, charge: &Charge, now: Timestamp) {
        let beyond_debt_limit = rule.gcra.beyond_debt_limit(before, charge.as_of, charge.permits);
        let uncharged = rule.gcra.used_part(before, now, charge.uncharged);
        // A hostile peer may report any number of permits, so limit what one report adds to the counter.
        let more = beyond_debt_limit.saturating_add(uncharged).min(u64::from(u32::MAX));
        if more != 0 {
            self.counters.excess_thousandths.fetch_add(more, Relaxed);
        }
    }

    /// Consumes the permits of a request that was already admitted. If the bucket has too few permits, it goes into
    /// debt, up to the debt limit. Returns the resulting state of the bucket.
    pub fn spend(&self, rule: &Rule, digest: Digest, permits: u64, now: Timestamp) -> Decision {
        let chain = self.index.lock(self.place(digest));
        let known = chain.find(rule.quota_id.scope(), digest);
        let rule = &known.map_or(*rule, |slot| self.rule_for(&slot, rule, now));
        let before = known.map_or_else(|| self.shared_tat(rule, digest, now), |slot| slot.tat());
        let after = rule.gcra.charge(before, now, permits);
        if permits == 0 || after == before {
            return rule.state(after, now);
        }
        let marks = match known {
            Some(slot) => self.consume(slot, after, permits, rule, now),
            None => self.add_bucket(&chain, rule, digest, after, permits, now),
        };
        let is_new = known.is_none();
        self.mark(chain, marks);
        if is_new {
            self.grow();
        }
        rule.state(after, now)
    }

    /// Gives permits back to a bucket, up to its capacity. Returns the state of the bucket after the refund.
    ///
    /// Does nothing if the key has no bucket of its own: either it already has all its permits, or it shares buckets
    /// with other keys.
    pub fn refund(&self, rule: &Rule, digest: Digest, permits: u64, now: Timestamp) -> Decision {
        let scope = rule.quota_id.scope();
        let chain = self.index.lock(self.place(digest));
        let Some(slot) = chain.find(scope, digest) else { return rule.state(self.shared_tat(rule, digest, now), now) };
        let rule = &self.rule_for(&slot, rule, now);
        let (after, given) = rule.gcra.refund(slot.tat(), now, permits);
        slot.set_tat(after);
        self.refunds.known.store(true, Relaxed);
        // Cancel unpublished permits first: peers have not seen them. Only the rest is published as a refund.
        let published = given - slot.take_back(given);
        drop(chain);
        if published != 0 && self.publishes() {
            self.refunds.unpublished.add(scope, digest, published, now);
        }
        rule.state(after, now)
    }

    /// Applies a refund that a peer published.
    pub fn refunded(&self, rule: &Rule, digest: Digest, permits: u64, now: Timestamp) {
        self.refunds.known.store(true, Relaxed);
        let chain = self.index.lock(self.place(digest));
        if let Some(slot) = chain.find(rule.quota_id.scope(), digest) {
            let rule = self.rule_for(&slot, rule, now);
            slot.set_tat(rule.gcra.refund(slot.tat(), now, permits).0);
        }
    }

    /// Returns whether this node or a peer has ever made a refund. Most clusters never use refunds.
    pub fn knows_refunds(&self) -> bool {
        self.refunds.known.load(Relaxed)
    }

    /// Returns whether the key has a refund that is not published yet.
    pub fn has_unpublished_refund(&self, scope: ScopeIndex, digest: Digest) -> bool {
        self.refunds.unpublished.permits_of(scope, digest) != 0
    }

    /// Takes the unpublished refunds of at most `limit` keys.
    pub fn drain_refunds(&self, limit: usize, now: Timestamp) -> Vec<Unpublished> {
        self.refunds.unpublished.take(limit, now)
    }
}

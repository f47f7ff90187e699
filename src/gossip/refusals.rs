//! A cache of refusals, which saves asking a key's owner again.

use std::{collections::HashMap, time::Duration};

use crate::{
    bucket::{Decision, Depletion, Tat, Timestamp},
    crdt::Digest,
    table::{Meter, Table},
};

/// A cache of recent refusals from key owners, for one `Exact` handle and its clones.
///
/// If the node knows that a key has no permits left, it refuses requests without asking the owner. So a flood of
/// requests for this key causes no datagrams.
#[derive(Debug, Default)]
pub struct Refusals {
    by_key: HashMap<Digest, OwnerRefusal>,
}

#[derive(Debug)]
struct OwnerRefusal {
    /// When the answer arrived.
    at: Timestamp,
    /// The depletion of the owner's bucket at that time, overestimated by up to one round trip.
    depletion: Depletion,
    /// Round-trip time to the owner. This is a recent maximum, because a single sample may be unusually short.
    round_trip: Duration,
    /// When the local bucket will be full again: the latest such time seen since the refusal. Only a refund or a quota
    /// change can make the bucket refill earlier.
    own_tat: Tat,
    /// The name of the scope or plan, and the refill interval. Under others, `depletion` would stand for another
    /// number of permits.
    policy: (&'static str, u64),
}

impl Refusals {
    /// Capacity of the cache. If a new key does not fit, the whole cache is cleared.
    const MAX_KEYS: usize = 4_096;

    /// Caches an owner's decision. An admission is stored only if the key is already cached. `sent` is when the request
    /// was sent.
    pub fn note(&mut self, meter: &Meter, digest: Digest, decision: &Decision, sent: Timestamp, now: Timestamp) {
        let before = self.by_key.get(&digest).map(|refusal| refusal.round_trip);
        if before.is_none() && decision.allowed {
            return;
        }
        if before.is_none() && self.by_key.len() >= Self::MAX_KEYS {
            self.by_key.clear();
        }
        let depletion = Depletion::of(decision);
        let policy = (decision.policy, meter.gcra.interval());
        let round_trip = now.saturating_since(sent).max(before.unwrap_or_default() / 16 * 15);
        self.by_key.insert(digest, OwnerRefusal { at: now, depletion, round_trip, own_tat: Tat::FULL, policy });
    }

    /// Returns a refusal if the owner would certainly refuse the request. Returns `None` if this node has to ask the
    /// owner.
    ///
    /// After a refusal, this node asks the owner again in three cases:
    ///
    /// - This node's own bucket has enough permits, so the owner's bucket may have enough too.
    /// - Permits were refunded or the quota was raised, so the owner may have enough permits again.
    /// - The owner's bucket may refill enough within a round trip. Refusing here would be unfair: the owner's own
    ///   callers would get every new permit.
    pub fn repeat(
        &mut self,
        table: &Table,
        meter: &Meter,
        digest: Digest,
        cost: u64,
        now: Timestamp,
    ) -> Option<Decision> {
        let OwnerRefusal { at, depletion, round_trip, own_tat, .. } =
            self.by_key.get_mut(&digest).filter(|refusal| refusal.policy == (meter.name, meter.gcra.interval()))?;
        let meter = &table.effective_meter(meter, digest, now);
        let own = table.peek(meter, digest, cost, now);
        let tat = meter.gcra.full_after(*depletion, *at);
        let own_tat_now = meter.gcra.full_after(Depletion::of(&own), now);
        *own_tat = own_tat_now.max(*own_tat);
        // Look two round trips ahead: asking the owner takes up to one, and `tat` may be up to one too late.
        let latest = now.saturating_add(*round_trip * 2);
        let is_certain = !own.allowed && own_tat_now == *own_tat && meter.gcra.admit(tat, latest, cost).is_none();
        is_certain.then(|| meter.gcra.refused(tat, now, cost).by(meter.name))
    }
}

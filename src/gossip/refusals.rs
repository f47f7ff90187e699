//! Refusals that a node repeats without asking the owner of the key.

use std::{collections::HashMap, time::Duration};

use crate::{
    bucket::{Decision, Tat, Timestamp},
    crdt::Digest,
    table::{Rule, Table},
};

/// The latest refusals that this node has received from the owners of keys in one exact scope.
///
/// If the node knows that a key has no permits left, it refuses requests without asking the owner. So a flood of
/// requests for this key causes no datagrams.
#[derive(Debug, Default)]
pub struct Refusals {
    by_key: HashMap<Digest, OwnerRefusal>,
}

#[derive(Debug)]
struct OwnerRefusal {
    /// Estimated time at which the owner's bucket is full again. The estimate is up to one round trip too late.
    tat: Tat,
    /// The longest recent round trip to the owner. The last one alone may have been unusually short.
    round_trip: Duration,
    /// The highest theoretical arrival time (TAT) of this node's own bucket since the refusal. If the bucket's current
    /// TAT is lower, permits were refunded or the quota was changed.
    own_tat: Tat,
}

impl Refusals {
    /// Maximum number of keys. When there are more, the node forgets all refusals, and asks the owners again.
    const MAX_KEYS: usize = 4_096;

    /// Records an owner's decision. The request was sent at `sent`, and the decision arrived at `now`. An admission
    /// updates the key's entry, but never creates one.
    pub fn note(&mut self, digest: Digest, decision: &Decision, sent: Timestamp, now: Timestamp) {
        let before = self.by_key.get(&digest).map(|refusal| refusal.round_trip);
        if before.is_none() && decision.allowed {
            return;
        }
        if before.is_none() && self.by_key.len() >= Self::MAX_KEYS {
            self.by_key.clear();
        }
        let tat = Tat::full_at(now.saturating_add(decision.reset_after));
        let round_trip = now.saturating_since(sent).max(before.unwrap_or_default() / 16 * 15);
        self.by_key.insert(digest, OwnerRefusal { tat, round_trip, own_tat: Tat::FULL });
    }

    /// Returns a refusal if the owner would certainly refuse the request. Returns `None` if this node has to ask the
    /// owner.
    ///
    /// After a refusal, this node asks the owner again in three cases:
    ///
    /// - This node's own bucket has enough permits, so the owner's bucket may have enough too.
    /// - Permits were refunded or the quota was raised, so the owner may have enough permits again.
    /// - Enough permits may return within a round trip. If this node refused such a request without asking, the permits
    ///   would always go to requests that arrive at the owner directly.
    pub fn repeat(
        &mut self,
        table: &Table,
        rule: &Rule,
        digest: Digest,
        cost: u64,
        now: Timestamp,
    ) -> Option<Decision> {
        let OwnerRefusal { tat, round_trip, own_tat } = self.by_key.get_mut(&digest)?;
        let own = table.peek(rule, digest, cost, now);
        let own_tat_now = Tat::full_at(now.saturating_add(own.reset_after));
        *own_tat = own_tat_now.max(*own_tat);
        // Add two round trips: one for asking the owner, and one for the uncertainty of `tat`.
        let latest = now.saturating_add(*round_trip * 2);
        let is_certain = !own.allowed && own_tat_now == *own_tat && rule.gcra.admit(*tat, latest, cost).is_none();
        is_certain.then(|| rule.gcra.refused(*tat, now, cost).by(rule.name))
    }
}

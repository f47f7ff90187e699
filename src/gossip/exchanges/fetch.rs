//! Fetches of all levels by a node that has already joined. Each one has a reason why cells are not enough.
//!
//! A node that was away for long may have missed a whole run, so it fetches all levels.
//! Test: `node_fetches_the_counts_of_a_run_that_was_forgotten_during_its_absence`.

use crate::{bucket::Timestamp, crdt::RunId, gossip::RarePath};

use super::{
    Exchanges,
    state_exchange::{Exchange, FetchReason, Purpose},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fetch {
    /// The member to ask; `None` if any will do.
    pub(super) from: Option<RunId>,
    pub(super) reason: FetchReason,
}

impl Fetch {
    pub(super) fn begin(self) -> Purpose {
        tracing::debug!(reason = ?self.reason, "fetching all levels");
        let path = match self.reason {
            FetchReason::IncompleteScope => RarePath::FetchForIncompleteScope,
            FetchReason::BlindStart => RarePath::FetchAfterBlindStart,
            FetchReason::OldStranger => RarePath::FetchFromOldStranger,
            FetchReason::LongAbsence => RarePath::FetchAfterLongAbsence,
            FetchReason::OutdatedSnapshot => RarePath::FetchForOutdatedSnapshot,
        };
        path.mark();
        Purpose::Fetch(self.reason)
    }
}

impl Exchanges<'_> {
    pub(in super::super) fn fetch_levels(&mut self, peer: RunId, reason: FetchReason, now: Timestamp) {
        self.state.fetch = Some(Fetch { from: Some(peer), reason });
        self.state.due = now;
    }

    pub(in super::super) fn notice_scopes(&mut self, now: Timestamp) {
        // In a rolling deploy, the oldest member is the one that has certainly had the scope and its quota.
        if self.core.replica.notice_scopes(now, &mut self.core.stats)
            && self.core.replica.lacks_levels()
            && let Some((oldest, _)) = self.core.roster.peers.iter().min_by_key(|(_, peer)| peer.started)
        {
            self.fetch_levels(*oldest, FetchReason::IncompleteScope, now);
        }
    }

    /// Returns why this node needs all levels after an exchange has ended, if it does. `previous` is when the exchange
    /// before it was completed.
    pub(super) fn reason_to_fetch(&self, ended: &Exchange, previous: Timestamp, now: Timestamp) -> Option<FetchReason> {
        if !ended.is_over() {
            // A fetch that has failed is repeated.
            return if let Purpose::Fetch(reason) = ended.purpose { Some(reason) } else { None };
        }
        let long = self.core.config.key_ttl.max(self.core.config.pace.anti_entropy_interval.saturating_mul(10));
        if now.saturating_since(previous) >= long && !ended.asks_for_levels() {
            return Some(FetchReason::LongAbsence);
        }
        self.core.replica.lacks_levels().then_some(FetchReason::IncompleteScope)
    }
}

//! The central counts, and the exceptions that allow a node's count to differ.

use std::{collections::BTreeMap, fmt, ops::RangeInclusive};

use peerlimit::crdt::Digest;

use super::setup::Scope;

/// An exception of `docs/guarantees.md` or `docs/exceptions.md`, where a comment names the variant.
///
/// The swarm avoids the preconditions of the other exceptions. For example, its nodes have a digest secret, some node
/// always has the cluster's counts, and `Conservative` has room for all keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exception {
    /// All processes that had an update ended before another one received it.
    LostUpdate,
    /// After a stop of all nodes, none returned with a snapshot that had the update.
    NotInSnapshots,
    /// The key's permits exceeded the debt limit.
    DebtLimit,
    /// A fault outlasted the logs, and a node reported it, while nodes lacked each other's updates of the key.
    PartialMerge,
    /// A node forgot the run of the update before it had received the update.
    ForgottenRun,
    /// The resetting node had not received some updates of the key.
    ResetOfAnOldCount,
    /// A refund found its node's bucket too full, and a fault has delayed the admission, or another refund has cancelled it.
    RefundBeforeItsAdmission,
    /// The same permits were returned twice, by resets or refunds.
    RefundedTwice,
    /// A request to an owner timed out, or its node ended during the request.
    UnansweredRequest,
}

/// The count of one key, in one window if its scope has windows.
pub type CountId = (Scope, Digest);

#[derive(Debug, Default)]
pub struct Ledger {
    accounts: BTreeMap<CountId, Account>,
    last_id: u64,
}

#[derive(Debug, Default)]
pub struct Account {
    /// The admitted permits minus the refunded ones.
    pub used: u64,
    /// The permits that refunds and resets have returned.
    pub refunded: u64,
    /// The permits by which a node's count may be higher, or lower if they are negative. The first part of the key is
    /// the id of the request, which is excused at most once in each direction.
    allowances: BTreeMap<(u64, bool), (Exception, i64)>,
}

impl Ledger {
    pub fn account(&mut self, id: CountId) -> &mut Account {
        self.accounts.entry(id).or_default()
    }

    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Allows a count to differ by `permits`, for a reason that concerns no particular request.
    pub fn allow(&mut self, count: CountId, exception: Exception, permits: i64) {
        let id = self.new_id();
        self.account(count).allow(id, exception, permits);
    }
}

impl Account {
    /// Allows the count to differ by `permits`, on account of the request `id`.
    pub fn allow(&mut self, id: u64, exception: Exception, permits: i64) {
        if permits != 0 {
            self.allowances.entry((id, permits > 0)).or_insert((exception, permits));
        }
    }

    /// Allows each refund so far to count twice, because of a partial merge.
    pub fn allow_refunds_to_repeat(&mut self) {
        // No request has the id 0.
        self.allowances.insert((0, false), (Exception::PartialMerge, -self.refunded.cast_signed()));
    }

    /// Lowers the end of the range to a count on which all nodes agree, or to the central one. Its start stays, because
    /// a refund that still waits can cancel later admissions.
    pub fn narrow_to(&mut self, count: u64) {
        let mut excess = count.saturating_sub(self.used).cast_signed();
        for (_, permits) in self.allowances.values_mut().filter(|(_, permits)| *permits > 0) {
            *permits = excess.min(*permits);
            excess -= *permits;
        }
        self.allowances.retain(|_, (_, permits)| *permits != 0);
    }

    /// Returns by how many permits a count may be lower, and by how many it may be higher.
    pub fn slack(&self) -> [u64; 2] {
        [false, true].map(|is_higher| self.allowed(is_higher).map(|(_, permits)| permits.unsigned_abs()).sum())
    }

    /// Returns the counts that a node may have.
    pub fn range(&self) -> RangeInclusive<u64> {
        let [lower, higher] = self.slack();
        self.used.saturating_sub(lower)..=self.used + higher
    }

    /// Returns the exceptions that let a count be higher, or those that let it be lower.
    pub fn allowed(&self, is_higher: bool) -> impl Iterator<Item = (Exception, i64)> {
        self.allowances.values().copied().filter(move |(_, permits)| (*permits > 0) == is_higher)
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.used)?;
        if !self.allowances.is_empty() {
            write!(f, ", or {:?} by {:?}", self.range(), self.allowances.values().take(12).collect::<Vec<_>>())?;
        }
        Ok(())
    }
}

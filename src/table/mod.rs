//! The buckets of one node: the hot path.
//!
//! The table maps a digest to a bucket, which holds a TAT and a number of unpublished permits. Four buckets form a
//! group, which occupies two neighbouring cache lines and has a lock of one bit. A decision takes that lock, looks up
//! the bucket, moves its TAT, and adds the admitted permits to the unpublished ones.
//!
//! The first unpublished permit after a flush marks the group as dirty. Once a bucket has enough unpublished permits,
//! its group is also marked as urgent. The gossip task collects permits from marked groups, and applies updates from
//! peers to the TATs.
//!
//! The table does not store the replicated counts, which are kept in `crdt`. So it can evict a full bucket without
//! affecting any count.
//!
//! | module | holds |
//! |---|---|
//! | `group` | four buckets and their lock |
//! | `index` | which group a digest belongs to: linear hashing, growth, overflow |
//! | `groups` | the memory of groups |
//! | `decide` | decisions, on one bucket or several |
//! | `charge` | other changes of buckets: updates from peers, later costs, refunds |
//! | `shared_buckets` | keys that the table has no room for |
//! | `publish`, `outbox` | unpublished permits, and their collection |
//! | `eviction` | the sweep of idle buckets, and eviction at the cap |
//! | `scopes`, `hasher`, `shared_words` | named quotas, and the digests of their keys |
//! | `controls`, `top_keys`, `tally` | overrides, observation and counts for operators |
//! | `sync` | locks and atomics |

mod charge;
mod controls;
mod decide;
mod eviction;
mod group;
mod groups;
mod hasher;
mod index;
mod outbox;
mod publish;
mod scopes;
mod shared_buckets;
mod shared_words;
// Locks and atomics. The loom models in the folder `models` use loom's versions instead.
#[cfg_attr(peerlimit_models, path = "../../models/src/sync.rs")]
mod sync;
mod tally;
mod top_keys;

#[cfg(test)]
mod tests;

#[cfg(peerlimit_models)]
#[path = "../../models/src/models.rs"]
pub mod models;

use std::time::Duration;

use crossbeam_utils::CachePadded;

use crate::{
    bucket::{Missing, Timestamp},
    crdt::{Digest, DigestKey, Salt, ScopedDigest},
};

pub use charge::Charge;
pub use controls::{Controls, Override};
pub use decide::Request;
pub use eviction::SweepPosition;
pub use index::Place;
pub use scopes::{QuotaId, Rule, ScopeIndex, ScopeSpec, Scopes};
pub use tally::{Outcome, Tally};
pub use top_keys::TopKey;

use charge::Refunds;
use index::Index;
use outbox::Outbox;
use publish::Marks;
use sync::{
    OnceLock,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

/// The settings of a [`Table`].
#[derive(Clone, Copy, Debug)]
pub struct TableOptions {
    /// The maximum number of buckets.
    pub max_keys: usize,
    /// Whether to record admitted permits for a gossip task. Without such a task, the recorded permits would
    /// accumulate.
    pub publish: bool,
    /// Random bits that only this process knows. They decide where keys are stored, so that clients cannot overfill one
    /// part of the table.
    pub seed: [u64; 2],
}

impl TableOptions {
    /// The maximum heap memory per bucket, including its share of the index.
    pub const BYTES_PER_BUCKET: usize = 56;
}

/// Unpublished permits of one key: admitted here, and not sent to peers yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unpublished {
    /// The scope of the key.
    pub scope: ScopeIndex,
    /// The key.
    pub digest: Digest,
    /// The number of permits; never 0.
    pub permits: u64,
    /// Time since the first of these permits was admitted. The value may be up to 32 ms too low. Above 3 s, it wraps
    /// around to 0; see `CoarseTime`.
    pub age: Duration,
}

/// All buckets of one node, in all scopes.
pub struct Table {
    index: Index,
    max_keys: u64,
    scopes: Scopes,
    /// Whether a gossip task collects admitted permits. Relaxed ordering is enough: the flag changes only once, to
    /// `false`. If a thread still records permits after that, they are ignored.
    publish: AtomicBool,
    /// The groups that have a bucket with unpublished permits.
    dirty: Marks,
    /// The groups that have a bucket with urgent permits. Urgent permits are published before the next regular flush.
    urgent: Marks,
    /// Whether there may be urgent permits. `raise_urgent` sets this flag, and the gossip task clears it.
    any_urgent: CachePadded<AtomicBool>,
    wake: OnceLock<Box<dyn Fn() + Send + Sync>>,
    counters: CachePadded<Counters>,
    refunds: Refunds,
    /// Whether any scope has [shared buckets](shared_buckets). Relaxed ordering is enough: decisions on the same key
    /// take the same lock, so each decision sees whether an earlier one has set this flag.
    has_shared_buckets: AtomicBool,
    /// Permits that this node has admitted for keys that [share buckets](shared_buckets), but has not published yet.
    shared_outbox: Outbox,
    /// The group at which the next search for a bucket to evict begins.
    hand: CachePadded<AtomicUsize>,
}

#[derive(Default)]
struct Counters {
    keys: AtomicU64,
    idle: AtomicU64,
    recycled: AtomicU64,
    untracked: AtomicU64,
    excess_thousandths: AtomicU64,
}

/// The counters of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableStats {
    /// The current number of buckets.
    pub keys: u64,
    /// Idle buckets that were evicted because they had all their permits again.
    pub idle: u64,
    /// Buckets that were evicted to make room for new keys.
    pub recycled: u64,
    /// Decisions and charges for keys that the table had no room for.
    pub untracked: u64,
    /// Permits that were admitted beyond the quota, but never charged to a bucket; see `Table::count_excess`.
    pub excess: u64,
}

impl Table {
    /// Returns an empty table.
    pub fn new(options: TableOptions) -> Self {
        let max_keys = options.max_keys.max(1);
        let group_limit = Index::homes_for(max_keys);
        // Nodes that publish digests need the same hash key. Other nodes use a random one, so that clients cannot
        // construct collisions.
        let digest_key = if options.publish { DigestKey::PUBLIC } else { DigestKey::new(options.seed) };
        Self {
            index: Index::new(max_keys, Salt::new(options.seed)),
            max_keys: max_keys as u64,
            scopes: Scopes::new(digest_key),
            publish: AtomicBool::new(options.publish),
            dirty: Marks::new(group_limit),
            urgent: Marks::new(group_limit),
            any_urgent: CachePadded::default(),
            wake: OnceLock::new(),
            counters: CachePadded::default(),
            refunds: Refunds::new(max_keys),
            has_shared_buckets: AtomicBool::new(false),
            shared_outbox: Outbox::new(max_keys),
            hand: CachePadded::default(),
        }
    }

    /// Returns the scopes to which the buckets of this table belong.
    pub fn scopes(&self) -> &Scopes {
        &self.scopes
    }

    /// Returns the salt that decides where this process stores a digest.
    pub fn salt(&self) -> Salt {
        self.index.salt()
    }

    /// Stops publishing admissions. From here on, this node limits on its own, and buckets with unpublished permits can
    /// be evicted.
    pub fn detach(&self) {
        self.publish.store(false, Ordering::Relaxed);
        self.scopes.set_peers(0, 0);
    }

    fn publishes(&self) -> bool {
        self.publish.load(Ordering::Relaxed)
    }

    /// Looks up the group of `digest`, and starts to load it into the cache. Call this method well before the decision,
    /// for example before reading the clock. The decision then waits less for memory.
    #[inline]
    pub fn place(&self, digest: Digest) -> Place<'_> {
        self.index.place(digest)
    }

    /// Returns how many permits are missing until a bucket is full. The result is for peers, so it does not include
    /// unpublished permits. Peers will receive these permits as a delta, and must not charge them twice.
    pub fn missing(&self, rule: &Rule, digest: Digest, now: Timestamp) -> Missing {
        self.missing_of_bucket(rule, digest, now).unwrap_or_default()
    }

    /// Like [`Table::missing`], but for a peer that has just joined and has no data about the key. If the key has no
    /// bucket of its own, returns how many permits are missing from its shared buckets.
    ///
    /// Other keys use these buckets too, so the result may be too high. Send it only to newcomers: if all members
    /// exchanged such results, the errors would spread from node to node.
    pub fn missing_for_newcomer(&self, rule: &Rule, digest: Digest, now: Timestamp) -> Missing {
        self.missing_of_bucket(rule, digest, now).unwrap_or_else(|| {
            let unpublished = self.shared_outbox.permits_of(rule.quota_id.scope(), digest);
            rule.gcra.missing_without(self.shared_tat(rule, digest, now), now, unpublished)
        })
    }

    fn missing_of_bucket(&self, rule: &Rule, digest: Digest, now: Timestamp) -> Option<Missing> {
        let chain = self.index.lock(self.place(digest));
        let slot = chain.find(rule.quota_id.scope(), digest)?;
        let rule = self.rule_for(&slot, rule, now);
        Some(rule.gcra.missing_without(slot.tat(), now, slot.unpublished()))
    }

    /// Returns how many permits are [missing](Table::missing) from each bucket in one home group and its overflow
    /// groups, but skips full buckets. Returns `None` if there is no home group with the index `home`. If the table
    /// grows while a caller visits all groups in order, some buckets may be reported twice, but none is left out.
    pub fn levels_of(&self, home: usize, now: Timestamp) -> Option<Vec<(ScopedDigest, Missing)>> {
        if home >= self.index.len() {
            return None;
        }
        let chain = self.index.lock_home(home);
        let levels = chain.slots().filter_map(|slot| {
            let spec = self.scopes.get(slot.quota_id().scope())?;
            let gcra = self.convert_tat(&slot, &spec, now).gcra;
            let missing = gcra.missing_without(slot.tat(), now, slot.unpublished());
            let key = ScopedDigest { scope: spec.id(), digest: slot.digest() };
            (missing != Missing::default()).then_some((key, missing))
        });
        Some(levels.collect())
    }

    /// Returns whether a bucket is full. A missing bucket counts as full.
    pub fn is_full(&self, scope: ScopeIndex, digest: Digest, now: Timestamp) -> bool {
        self.index.lock(self.place(digest)).find(scope, digest).is_none_or(|slot| slot.tat().is_full_since(now))
    }

    /// Returns the current counters. They are read one after the other, so they may not be consistent with each other.
    pub fn stats(&self) -> TableStats {
        TableStats {
            keys: self.counters.keys.load(Ordering::Relaxed),
            idle: self.counters.idle.load(Ordering::Relaxed),
            recycled: self.counters.recycled.load(Ordering::Relaxed),
            untracked: self.counters.untracked.load(Ordering::Relaxed),
            excess: self.counters.excess_thousandths.load(Ordering::Relaxed) / 1_000,
        }
    }

    /// Adds groups to the index if the current number of keys needs them. The caller must not hold a lock.
    fn grow(&self) {
        let keys = usize::try_from(self.counters.keys.load(Ordering::Relaxed)).unwrap_or(usize::MAX);
        let mut urgent = false;
        self.index.grow_for(keys, |group, slot| {
            // The bucket has moved to `group`. If it has unpublished permits, the gossip task must find them there.
            if slot.unpublished() != 0 {
                self.dirty.set(group);
            }
            if slot.is_urgent() {
                self.urgent.set(group);
                urgent = true;
            }
        });
        if urgent {
            self.raise_urgent();
        }
    }
}

impl std::fmt::Debug for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Table").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

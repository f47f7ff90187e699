//! Assigns each digest to a group, by linear hashing.

use smallvec::SmallVec;

use crate::crdt::{Digest, Salt};

use super::{
    QuotaId, ScopeIndex,
    group::{Group, OverflowLink, SLOTS, Slot},
    groups::{Groups, Overflow},
    sync::{
        Mutex,
        atomic::{
            AtomicUsize,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
};

/// All groups, organized by linear hashing (Litwin, "Linear hashing: a new tool for file and table addressing", 1980).
///
/// Each key has a home group. If that group is full, the key is stored in an overflow group behind it. After every few
/// new keys, the index adds one home group, which takes over about half of the keys of another home group. So the table
/// grows by one group at a time, and its memory use has no peaks. Groups are never moved or freed, so a decision can
/// read them at any time.
#[derive(Debug)]
pub(super) struct Index {
    homes: Groups,
    /// The number of home groups in use. Each new group takes over keys from an older group. To add a group, a thread
    /// must hold the mutex `growth` and the lock of that older group. So no thread can move keys out of a group that
    /// another thread has locked.
    len: AtomicUsize,
    most: usize,
    overflow: Overflow,
    growth: Mutex<()>,
    /// A random salt, so that clients cannot choose keys that share a group.
    salt: Salt,
}

/// The table adds a home group when the average number of keys per home group exceeds this limit. With a limit of 3.5
/// instead of 3, a key would take 46 bytes instead of 50. But more groups would overflow, so decisions in a table of
/// 100,000 keys would be a tenth slower.
const LOAD: usize = if cfg!(peerlimit_models) { 1 } else { 3 };

impl Index {
    /// The maximum number of overflow groups behind one home group. This limit bounds the cost of a search.
    ///
    /// Random keys practically never reach the limit. Even if growth is delayed (see [`Index::grow_for`]), a home group
    /// has at most three times [`LOAD`] keys on average. Fewer than one home group in 10^11 then needs more than eight
    /// overflow groups. With a maximum of four, about one in 2,000 would run out of room.
    const MAX_CHAIN: usize = if cfg!(peerlimit_models) { 1 } else { 8 };

    /// Returns an index with room for `max_keys` keys at [`LOAD`] keys per group.
    pub(super) fn new(max_keys: usize, salt: Salt) -> Self {
        let most = Self::homes_for(max_keys);
        Self {
            homes: Groups::new(most),
            len: AtomicUsize::new(most.min(Groups::CHUNK)),
            most,
            // Enough overflow groups, even if every home group needs `MAX_CHAIN` of them.
            overflow: Overflow::new(most.saturating_mul(Self::MAX_CHAIN)),
            growth: Mutex::new(()),
            salt,
        }
    }

    pub(super) fn salt(&self) -> Salt {
        self.salt
    }

    /// Returns how many home groups a table with this many keys needs.
    pub(super) fn homes_for(keys: usize) -> usize {
        keys.div_ceil(LOAD).max(1)
    }

    pub(super) fn len(&self) -> usize {
        self.len.load(Acquire)
    }

    /// Returns the group to which `digest` belongs now, and prefetches it.
    #[inline]
    pub(super) fn place(&self, digest: Digest) -> Place<'_> {
        let (hash, len) = (self.salt.hash(digest), self.len());
        let home = home_of(hash, len);
        let group = self.homes.at(home);
        group.prefetch();
        Place { digest, len, home, group }
    }

    /// Locks the home group of a digest. The lock also guards the overflow groups behind the home group.
    #[inline]
    pub(super) fn lock<'i>(&'i self, place: Place<'i>) -> Chain<'i> {
        place.group.lock();
        let chain = Chain { home: place.group, number: place.home, index: self };
        // Another thread may have divided this group since the lookup. That thread raised `len`, the number of home
        // groups, before it unlocked this group. So under the lock, even a relaxed load sees the new `len`.
        if self.len.load(Relaxed) == place.len { chain } else { self.lock_after_growth(chain, place.digest) }
    }

    /// Returns the locked `chain` if `digest` still belongs to it after the index has grown. Otherwise, unlocks `chain`
    /// and locks the right chain.
    #[cold]
    fn lock_after_growth<'i>(&'i self, chain: Chain<'i>, digest: Digest) -> Chain<'i> {
        if home_of(self.salt.hash(digest), self.len.load(Relaxed)) == chain.number {
            return chain;
        }
        drop(chain);
        self.lock(self.place(digest))
    }

    /// Locks the home group with the index `home`. Only `divide` may lock a group that is not in use yet.
    #[inline]
    pub(super) fn lock_home(&self, home: usize) -> Chain<'_> {
        let group = self.homes.at(home);
        group.lock();
        Chain { home: group, number: home, index: self }
    }

    /// Like [`Index::lock_home`], but returns `None` if the group is locked.
    pub(super) fn try_lock_home(&self, home: usize) -> Option<Chain<'_>> {
        let group = self.homes.at(home);
        group.try_lock().then(|| Chain { home: group, number: home, index: self })
    }

    pub(super) fn lock_all(&self, digests: impl Iterator<Item = Digest>) -> Chains<'_> {
        let hashes: SmallVec<[u64; FEW]> = digests.map(|digest| self.salt.hash(digest)).collect();
        loop {
            let len = self.len();
            let mut homes: SmallVec<[usize; FEW]> = hashes.iter().map(|hash| home_of(*hash, len)).collect();
            // Every thread locks groups in ascending order, so no deadlock is possible. There is one exception: a
            // thread that divides a group locks the new group first. That is safe, because no other thread can reach
            // the new group yet.
            homes.sort_unstable();
            homes.dedup();
            let chains =
                Chains { len, salt: self.salt, chains: homes.iter().map(|home| self.lock_home(*home)).collect() };
            // If the index has grown and a digest has moved to another group, the wrong groups are locked. In that
            // case, try again.
            let now = self.len.load(Relaxed);
            if now == len || hashes.iter().all(|hash| home_of(*hash, now) == home_of(*hash, len)) {
                return chains;
            }
        }
    }

    /// If there are too few home groups for `keys` keys, adds at most two, so that no thread has to do all the work.
    /// The table still grows fast enough, because callers usually add one key per call, and a group holds several keys.
    ///
    /// Calls `moved` for each bucket that moves to a new group, with the number of the new group and the bucket's slot
    /// there. The new group is locked during the call. The caller of `grow_for` must not hold a lock.
    pub(super) fn grow_for(&self, keys: usize, mut moved: impl FnMut(usize, Slot<'_>)) {
        for _ in 0..2 {
            let (len, wanted) = (self.len.load(Relaxed), Self::homes_for(keys).min(self.most));
            if len >= wanted {
                return;
            }
            let growing = match self.growth.try_lock() {
                Some(growing) => growing,
                // Another thread is already adding groups. Do not wait for that thread while the table has at least two
                // thirds of the groups that it needs, because new keys still find room.
                None if wanted <= len + len / 2 => return,
                // Another thread has fallen far behind in adding groups. Wait for it, or new keys may find no room.
                None => self.growth.lock(),
            };
            self.divide(&mut moved);
            drop(growing);
        }
    }

    fn divide(&self, moved: &mut impl FnMut(usize, Slot<'_>)) {
        let new = self.len.load(Relaxed);
        if new >= self.most {
            return;
        }
        // The group to divide. It still holds the keys that will belong to the new group.
        let old = new & ((new + 1).next_power_of_two() - 1) >> 1;
        let to = self.lock_home(new);
        let from = self.lock_home(old);
        from.retain(|slot| {
            if home_of(self.salt.hash(slot.digest()), new + 1) == old {
                return true;
            }
            // These buckets always fit: the new group can get as many overflow groups as the old group had.
            if let Some(place) = to.free_slot() {
                slot.copy_to(&place);
                moved(new, place);
            }
            false
        });
        // Release pairs with the Acquire in `len`: a thread that sees the new group also sees its buckets.
        self.len.store(new + 1, Release);
    }
}

/// The result of a lookup: the group to which a key belongs. The result may become outdated if the table grows.
#[derive(Clone, Copy, Debug)]
pub struct Place<'i> {
    digest: Digest,
    /// The value of [`Index::len`] at the time of the lookup. It determines to which group the digest belongs.
    len: usize,
    home: usize,
    group: &'i Group,
}

impl Place<'_> {
    /// Returns the digest that was looked up.
    pub fn digest(&self) -> Digest {
        self.digest
    }
}

/// Returns the index of a digest's home group, given the digest's salted hash and the number of home groups.
#[inline]
fn home_of(hash: u64, len: usize) -> usize {
    // The low bits of the hash are the index of a group. If that group does not exist yet, its keys belong to an older
    // group. The older group's index is the same number without its highest set bit.
    let mask = usize::MAX >> ((len - 1) | 1).leading_zeros();
    let home = hash as usize & mask;
    if home < len { home } else { home & mask >> 1 }
}

/// A locked home group and its overflow groups.
#[derive(Debug)]
pub(super) struct Chain<'i> {
    home: &'i Group,
    number: usize,
    index: &'i Index,
}

impl Drop for Chain<'_> {
    #[inline]
    fn drop(&mut self) {
        self.home.unlock();
    }
}

/// The home groups of a list of digests, all locked.
#[derive(Debug)]
pub(super) struct Chains<'i> {
    /// The value of [`Index::len`] at the time of the lookup. It determines to which group each digest belongs.
    len: usize,
    salt: Salt,
    /// Sorted by number.
    chains: SmallVec<[Chain<'i>; FEW]>,
}

/// [`Chains`] for up to this many digests need no allocation.
const FEW: usize = 4;

impl<'i> Chains<'i> {
    /// Returns the chain of groups to which `digest` belongs, or `None` if `self` has not locked that chain.
    pub(super) fn of(&self, digest: Digest) -> Option<&Chain<'i>> {
        let home = home_of(self.salt.hash(digest), self.len);
        let at = self.chains.binary_search_by_key(&home, |chain| chain.number).ok()?;
        self.chains.get(at)
    }
}

impl Chain<'_> {
    pub(super) fn number(&self) -> usize {
        self.number
    }

    #[inline]
    pub(super) fn find(&self, scope: ScopeIndex, digest: Digest) -> Option<Slot<'_>> {
        self.groups().find_map(|group| group.find(digest, |quota_id| quota_id.scope() == scope))
    }

    /// Returns the bucket of `digest` in this scope, but only if its TAT was calculated with this quota.
    #[inline]
    pub(super) fn find_current(&self, quota_id: QuotaId, digest: Digest) -> Option<Slot<'_>> {
        let here = self.home.find(digest, |found| found == quota_id);
        here.or_else(|| self.home.link().and_then(|link| self.find_current_from(link, quota_id, digest)))
    }

    #[cold]
    fn find_current_from(&self, link: OverflowLink, quota_id: QuotaId, digest: Digest) -> Option<Slot<'_>> {
        self.groups_from(Some(link)).find_map(|group| group.find(digest, |found| found == quota_id))
    }

    /// Returns the number of slots, in use or not.
    pub(super) fn places(&self) -> usize {
        self.groups().count() * SLOTS
    }

    /// Returns the slots in use.
    pub(super) fn slots(&self) -> impl Iterator<Item = Slot<'_>> {
        self.groups().flat_map(Group::slots)
    }

    /// Returns a free slot of the home group.
    pub(super) fn home_slot(&self) -> Option<Slot<'_>> {
        self.home.free_slot()
    }

    /// Returns a free slot, and adds an overflow group if necessary. Returns `None` if the chain has reached its
    /// maximum length.
    pub(super) fn free_slot(&self) -> Option<Slot<'_>> {
        let mut last = self.home;
        let mut groups = 0;
        for group in self.groups() {
            if let Some(slot) = group.free_slot() {
                return Some(slot);
            }
            (last, groups) = (group, groups + 1);
        }
        if groups > Index::MAX_CHAIN {
            return None;
        }
        let link = self.index.overflow.take()?;
        last.set_link(Some(link));
        self.index.overflow.group(link).free_slot()
    }

    /// Drops the buckets for which `keep` returns `false`, and releases the overflow groups that the remaining buckets
    /// do not need. Returns the number of dropped buckets.
    pub(super) fn retain(&self, mut keep: impl FnMut(Slot<'_>) -> bool) -> usize {
        let mut dropped = 0;
        for slot in self.slots() {
            if !keep(slot) {
                slot.clear();
                dropped += 1;
            }
        }
        while let Some((before, last)) = self.last_link() {
            let overflow = self.index.overflow.group(last);
            while let Some(slot) = overflow.slots().next()
                && let Some(place) =
                    self.groups().take_while(|group| !std::ptr::eq(*group, overflow)).find_map(Group::free_slot)
            {
                slot.copy_to(&place);
                slot.clear();
            }
            if !overflow.is_empty() {
                break;
            }
            before.set_link(None);
            self.index.overflow.give_back(last);
        }
        dropped
    }

    /// Returns the last overflow group, and the group that links to it.
    fn last_link(&self) -> Option<(&Group, OverflowLink)> {
        self.groups().filter_map(|group| group.link().map(|link| (group, link))).last()
    }

    fn groups(&self) -> impl Iterator<Item = &Group> {
        std::iter::once(self.home).chain(self.groups_from(self.home.link()))
    }

    fn groups_from(&self, first: Option<OverflowLink>) -> impl Iterator<Item = &Group> {
        let overflow = &self.index.overflow;
        std::iter::successors(first.map(|link| overflow.group(link)), |group| {
            group.link().map(|link| overflow.group(link))
        })
    }
}

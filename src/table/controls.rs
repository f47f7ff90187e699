//! Controls for operators: shadow mode, exempt and blocked keys, and a list of the keys that request the most permits.

use std::collections::HashMap;

use crate::{bucket::Decision, crdt::Digest};

use super::{
    sync::{
        Mutex, RwLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    top_keys::{TopKey, TopKeys},
};

/// A fixed decision for a key, regardless of its bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Override {
    /// All requests are allowed, and consume nothing.
    Exempt,
    /// All requests are refused.
    Blocked,
}

/// The controls of one scope on this node.
///
/// Most scopes use none of these controls. A decision in such a scope reads only one flag.
#[derive(Debug, Default)]
pub struct Controls {
    /// Whether any of the controls below is in use. Relaxed ordering is enough for `in_use`, `shadow` and `tracks`: a
    /// change need not reach all threads immediately.
    in_use: AtomicBool,
    shadow: AtomicBool,
    tracks: AtomicBool,
    /// The keys that are exempt or blocked. The write lock also guards changes of `in_use`, `shadow` and `tracks`.
    ///
    /// The map contains the keys instead of their digests, because digests change when the cluster's secret changes.
    overrides: RwLock<HashMap<Box<[u8]>, Override>>,
    top_keys: Mutex<TopKeys>,
}

impl Controls {
    /// Returns whether a decision must consult these controls.
    #[inline]
    pub fn in_use(&self) -> bool {
        self.in_use.load(Relaxed)
    }

    /// Returns whether the scope is in shadow mode, in which requests pass even if the quota refuses them.
    pub fn is_shadow(&self) -> bool {
        self.shadow.load(Relaxed)
    }

    /// Turns shadow mode on or off.
    pub fn set_shadow(&self, shadow: bool) {
        let overrides = self.overrides.write();
        self.shadow.store(shadow, Relaxed);
        self.update_in_use(&overrides);
    }

    /// Returns the override of a key, if it has one.
    pub fn override_of(&self, key: &[u8]) -> Option<Override> {
        self.overrides.read().get(key).copied()
    }

    /// Sets or removes the override of a key.
    pub fn set_override(&self, key: &[u8], to: Option<Override>) {
        let mut overrides = self.overrides.write();
        match to {
            Some(to) => overrides.insert(key.into(), to),
            None => overrides.remove(key),
        };
        self.update_in_use(&overrides);
    }

    /// Starts tracking the busiest keys, and discards earlier counts. `room` is the number of keys to keep; 0 turns
    /// tracking off.
    pub fn track(&self, room: usize) {
        let overrides = self.overrides.write();
        self.top_keys.lock().restart(room);
        self.tracks.store(room != 0, Relaxed);
        self.update_in_use(&overrides);
    }

    /// Resets the per-key counts. They are stored by digest, so a new secret invalidates them.
    pub(super) fn restart_top_keys(&self) {
        let mut top_keys = self.top_keys.lock();
        let room = top_keys.room();
        top_keys.restart(room);
    }

    /// Counts a request if [`Controls::track`] has enabled tracking. Skips the request if the lock is contended, so
    /// that decisions never block here.
    pub fn note(&self, digest: Digest, key: &[u8], cost: u64, decision: &Decision) {
        if self.tracks.load(Relaxed)
            && let Some(mut top_keys) = self.top_keys.try_lock()
        {
            top_keys.note(digest, key, cost, decision.allowed);
        }
    }

    /// Returns the `n` keys that requested the most permits, in descending order.
    pub fn top_keys(&self, n: usize) -> Vec<TopKey> {
        self.top_keys.lock().list(n)
    }

    fn update_in_use(&self, overrides: &HashMap<Box<[u8]>, Override>) {
        let in_use = self.is_shadow() || self.tracks.load(Relaxed) || !overrides.is_empty();
        self.in_use.store(in_use, Relaxed);
    }
}

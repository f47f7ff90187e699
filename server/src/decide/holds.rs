//! The approximate counts in which requests to this instance hold permits, while they wait for other limits.

use parking_lot::Mutex;

use crate::FastMap;

use super::Key;

/// The number of such requests for each key of one limit. It has one entry for each request in progress at most.
#[derive(Debug, Default)]
pub(super) struct Holds(Mutex<FastMap<Key, usize>>);

impl Holds {
    /// Records that a request holds permits of this key, until the guard is dropped.
    pub(super) fn note<'a>(&'a self, key: &'a [u8]) -> Hold<'a> {
        *self.0.lock().entry(Key::from(key)).or_default() += 1;
        Hold { holds: self, key }
    }

    /// Returns whether some permits in the key's count may be about to be refunded.
    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.0.lock().contains_key(key)
    }
}

pub(super) struct Hold<'a> {
    holds: &'a Holds,
    key: &'a [u8],
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let mut holds = self.holds.0.lock();
        match holds.get_mut(self.key) {
            Some(requests @ 2..) => *requests -= 1,
            _ => _ = holds.remove(self.key),
        }
    }
}

//! The restored windows that no known clock is in.
//!
//! A snapshot has the date of its host's clock. If that clock was outvoted, the node has chosen its windows by a time
//! that the snapshot lacks, and that only the next vote brings back.

use std::{collections::BTreeSet, time::Duration};

use crate::bucket::{Timestamp, Window};

#[derive(Debug, Default)]
pub(super) struct RestoredWindows {
    /// The kind and the expiry of each window.
    windows: BTreeSet<(Window, i64)>,
    until: Timestamp,
}

impl RestoredWindows {
    /// Enough for fixed windows of a year that end in each of its hours.
    const MAX: usize = 16_384;
    /// For how long the windows keep their counts.
    const TTL: Duration = Duration::from_secs(60 * 60);

    pub(super) fn add(&mut self, kind: Window, expiry: i64, now: Timestamp) {
        if self.windows.len() < Self::MAX {
            self.windows.insert((kind, expiry));
        }
        self.until = now.saturating_add(Self::TTL);
    }

    pub(super) fn holds(&self, kind: Window, expiry: i64, now: Timestamp) -> bool {
        now < self.until && self.windows.contains(&(kind, expiry))
    }
}

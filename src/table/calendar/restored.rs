//! The restored windows that no known clock is in.
//!
//! A snapshot has the date of its host's clock. If that clock was outvoted, the node has chosen its windows by a time
//! that the snapshot lacks, and that only the next vote brings back.
//!
//! A node that restarts alone keeps these windows for their length, up to an hour.
//! Test: `outvoted_node_that_restarts_alone_keeps_the_counts_of_the_right_windows`.

use std::{collections::BTreeMap, time::Duration};

use crate::bucket::{Timestamp, Window};

/// For the kind and the expiry of each window, the time until which it keeps its counts.
#[derive(Debug, Default)]
pub(super) struct RestoredWindows(BTreeMap<(Window, i64), Timestamp>);

impl RestoredWindows {
    /// Enough for fixed windows of a year that end in each of its hours.
    const MAX: usize = 16_384;
    /// The longest time for which a window keeps its counts.
    const TTL: Duration = Duration::from_secs(60 * 60);

    /// Adds a window whose counts last for at most `lifetime`. By then, they have ended by any clock.
    ///
    /// A node with a right clock saves ended windows too. A longer hold would pass them on from restart to restart.
    pub(super) fn add(&mut self, kind: Window, expiry: i64, lifetime: Duration, now: Timestamp) {
        let until = now.saturating_add(lifetime.min(Self::TTL));
        if let Some(held) = self.0.get_mut(&(kind, expiry)) {
            *held = until.max(*held);
        } else if self.0.len() < Self::MAX {
            self.0.insert((kind, expiry), until);
        }
    }

    pub(super) fn holds(&self, kind: Window, expiry: i64, now: Timestamp) -> bool {
        self.0.get(&(kind, expiry)).is_some_and(|until| now < *until)
    }
}

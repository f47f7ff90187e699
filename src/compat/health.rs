//! Deprecated names in [`Health`] and [`Drops`].

use std::time::Duration;

use crate::{gossip::Drops, limiter::Health};

impl Health {
    #[deprecated(note = "renamed to `in_sync_within`")]
    #[doc(hidden)]
    #[must_use]
    pub fn agrees_within(&self, time: Duration) -> bool {
        self.in_sync_within(time)
    }

    /// Copies each renamed field to its deprecated name.
    pub(crate) fn with_deprecated_fields(mut self) -> Self {
        for peer in &mut self.peers {
            peer.news_age = peer.sync_age;
        }
        self
    }
}

impl Drops {
    /// Copies each renamed field to its deprecated name.
    pub(crate) fn with_deprecated_fields(self) -> Self {
        Self { version: self.wire_version, strangers: self.unknown_senders, untold: self.to_non_members, ..self }
    }
}

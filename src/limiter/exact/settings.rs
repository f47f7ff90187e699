//! The timeout of an exact scope, and what happens after it.

use std::time::Duration;

use crate::setting::InvalidSetting;

use super::{Exact, OnTimeout};

impl Exact {
    /// Sets what happens if the owner does not answer in time. Default: [`OnTimeout::Decide`].
    ///
    /// Choose [`OnTimeout::Refuse`] or `Fail` on all members, when the service starts. The members then agree on the
    /// owners before the first request, which would otherwise wait for several round trips.
    ///
    /// In [shadow mode](crate::Scope::set_shadow), this setting is ignored: after a timeout, this node always decides itself.
    pub fn on_timeout(self, on_timeout: OnTimeout) -> Self {
        if let Some(node) =
            self.scope.shared().node.as_ref().filter(|_| on_timeout != OnTimeout::Decide && !self.is_stored())
        {
            node.strict_callers.announce();
        }
        let handle = Self { on_timeout, ..self };
        handle.warn_if_shares_are_unused();
        handle
    }

    /// Sets how long to wait for the owner. From 1 ms to 1 minute; default: 50 ms. With a store, the default is the
    /// timeout that the store names, or else one second under [`OnTimeout::Refuse`] and `Fail`.
    ///
    /// Choose at least five times the usual round trip between members, and 500 ms with [`OnTimeout::Refuse`] or `Fail`:
    /// a CPU limit can pause an owner for 100 ms.
    ///
    /// The request is sent up to eight times within the timeout, in case datagrams are lost.
    /// With a shorter timeout, callers wait less while an owner is down. If the timeout is too short, requests to healthy
    /// owners time out, and the limit is no longer exact. With a timeout above one second, an owner under full load may
    /// count a resent request twice.
    ///
    /// # Errors
    ///
    /// Returns an error if the timeout is out of range.
    pub fn timeout(self, timeout: Duration) -> Result<Self, InvalidSetting> {
        InvalidSetting::check_range("timeout", timeout, Self::TIMEOUTS)?;
        Ok(Self { timeout, is_timeout_set: true, ..self }.register_shares())
    }
}

//! The methods that create a limiter and its scopes.

use crate::{bucket::Quota, node::Clock};

use super::{Builder, Limiter, Scope};

impl Limiter {
    /// Returns a builder for a limiter whose default scope has `quota`. [`Builder::start`] starts the limiter.
    pub fn builder(quota: Quota) -> Builder {
        Builder::new(quota)
    }

    /// Creates a limiter for one process. It decides like a limiter with peers, but needs no network and no async
    /// runtime.
    ///
    /// It uses at most 64 MiB, which is enough for more than a million keys. Beyond that, new keys evict buckets that
    /// have refilled; see [`Builder::max_memory`]. For other settings, such as a snapshot file, use
    /// [`Builder::start_local`].
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota};
    ///
    /// let limiter = Limiter::local(Quota::per_minute(2));
    /// assert!(limiter.allow("user:123"));
    /// assert!(limiter.allow("user:123"));
    /// assert!(!limiter.allow("user:123"));
    /// ```
    pub fn local(quota: Quota) -> Self {
        Self::local_with_clock(quota, Clock::system())
    }

    /// Returns the scope with the given name. A scope has its own quota and keys, but uses this limiter's node and
    /// port. All members that create a scope with the same name share its limit.
    ///
    /// The first call for a name creates the scope with `quota`. A later call with a different quota returns the
    /// existing scope unchanged and logs a warning.
    ///
    /// You can create a scope at any time. It starts with the counts that the other members have for it.
    ///
    /// A [`Scope`] always decides on this node. If a file sets `exact` for the scope, its first decision logs a warning;
    /// use [`configured`](Self::configured) instead.
    ///
    /// # Panics
    ///
    /// Panics if `name` is new and the limiter already has 8,192 scopes, including the default one. Use scopes for
    /// kinds of limits, and keys for tenants or users. [`try_scope`](Self::try_scope) returns an error instead.
    #[must_use]
    #[allow(clippy::panic, reason = "documented: so many scopes are a programming error")]
    pub fn scope(&self, name: &str, quota: Quota) -> Scope {
        self.try_scope(name, quota).unwrap_or_else(|error| panic!("{error}"))
    }
}

//! The methods that create a limiter and its scopes.

use crate::{bucket::Quota, node::Clock};

use super::{Builder, Limiter, Scope};

impl Limiter {
    /// Returns a [`Builder`], which configures and starts a node that shares its limits with other replicas.
    ///
    /// `quota` is the quota of the default scope, which methods such as [`check`](Self::check) use.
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
    #[doc(alias("keyed", "direct", "dashmap", "hashmap"))]
    pub fn local(quota: Quota) -> Self {
        Self::local_with_clock(quota, Clock::system())
    }

    /// Returns the scope with the given name: a further limit, with its own quota and keys. It uses this limiter's node
    /// and port. All nodes that create a scope with the same name share its limit.
    ///
    /// The first call for a name creates the scope with `quota`. A later call with a different quota returns the
    /// existing scope unchanged and logs a warning.
    ///
    /// You can create a scope at any time. It starts with the counts that the other nodes have for it.
    ///
    /// [`Scope::check`] always decides on this node, and warns once if a configuration file makes the scope exact. Call
    /// [`configured`](Self::configured) for such a scope.
    ///
    /// # Scopes that you create late
    ///
    /// A node keeps the scopes that only its peers have, up to one for each 40 kB of `max_memory`. It fetches further
    /// ones when you create them.
    ///
    /// If you create a scope with less than half of the burst that its peers use, the node cuts the counts that it
    /// receives. It fetches them again when you raise the quota. If no peer has the counts by then, they are lost, and
    /// the node warns. Create your scopes at the start, with their real quotas.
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

//! Deprecated names of the middleware.

use std::net::IpAddr;

use http::Extensions;

use crate::http::{HeaderStyle, Limits, RateLimit, RateLimitLayer};

#[deprecated(note = "write `Limit<L, K>` instead of `Limit<Always<L>, K>`")]
#[doc(hidden)]
pub type Always<L> = L;

#[deprecated(note = "`Limit::cost` does not change the type; write `Limit<L, K>`")]
#[doc(hidden)]
pub type Costing<R, F> = <(R, F) as First>::Type;

/// The first type of a pair. [`Costing`] needs it, because a type alias must use all of its parameters.
#[doc(hidden)]
pub trait First {
    type Type;
}

impl<A, B> First for (A, B) {
    type Type = A;
}

#[deprecated(note = "use the bound `Fn(&Extensions) -> Option<IpAddr>`")]
#[doc(hidden)]
pub trait PeerSource: Fn(&Extensions) -> Option<IpAddr> {
    fn peer_addr(&self, extensions: &Extensions) -> Option<IpAddr> {
        self(extensions)
    }
}

impl<F: Fn(&Extensions) -> Option<IpAddr>> PeerSource for F {}

impl HeaderStyle {
    #[deprecated(note = "renamed to `Draft10`")]
    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "replaces an enum variant")]
    pub const Draft: Self = Self::Draft10;
}

impl<S, R, M> RateLimit<S, R, M> {
    #[deprecated(note = "keep a clone of the service before you wrap it")]
    #[doc(hidden)]
    pub fn inner(&self) -> &S {
        &self.inner
    }
}

impl<R: Limits, M> RateLimitLayer<R, M> {
    #[deprecated(note = "use `insert_decisions`, which inserts a `Vec<Decision>` instead of the tightest `Decision`")]
    #[doc(hidden)]
    pub fn insert_decision(self) -> Self {
        self.set(|options| options.inserts_tightest = true)
    }
}

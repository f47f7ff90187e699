//! Lets a limiter distinguish a settlement from a direct call.
//!
//! A direct caller sees an error, and may repeat the call. A reservation or the middleware never does, so a store has
//! to send their calls later. Both kinds arrive through the same methods of [`RateLimiter`](super::RateLimiter), which
//! users' wrappers forward. So the thread holds the purpose while the future of a call is created.

use std::{cell::Cell, mem::DropGuard};

use crate::bucket::Basis;

/// Why a call is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The caller gets the result. This includes a wrapper that calls later, from its future.
    Direct,
    /// A request that a later limit, or the response in the middleware, may cancel.
    Provisional,
    /// Corrects the cost of a request that was admitted on this basis.
    Settlement(Basis),
}

thread_local! {
    static CURRENT: Cell<Purpose> = const { Cell::new(Purpose::Direct) };
}

impl Purpose {
    /// Returns the purpose of the call whose future this thread is creating.
    pub(crate) fn current() -> Self {
        CURRENT.get()
    }

    /// Makes this the current purpose, until the guard is dropped.
    pub(crate) fn enter(self) -> impl Drop {
        DropGuard::new(CURRENT.replace(self), |former| CURRENT.set(former))
    }
}

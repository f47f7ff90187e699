//! Failures of the primary and of the fallback.

use std::{error::Error, time::Duration};

/// One of the two limiters of a [`Failover`](super::Failover).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Side {
    /// The limiter that normally decides.
    Primary,
    /// The limiter that decides while the primary fails.
    Fallback,
}

impl Side {
    /// Returns the name in logs and metrics.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Fallback => "fallback",
        }
    }
}

/// How a limiter failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Failure<E: Error + 'static> {
    /// The limiter returned an error.
    #[error("{0}")]
    Error(#[source] E),
    /// The limiter did not answer in time. It may or may not have counted the request.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
}

/// The error that a caller gets if neither limiter made a decision. The caller can then allow or refuse the request.
/// The middleware has a [setting](crate::http::OnError) for this choice.
///
/// This error does not occur if the fallback is a [`Limiter`](crate::Limiter) or a [`Scope`](crate::Scope), because
/// these limiters never fail. A limiter that did not answer in time may still have counted the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FailoverError<P: Error + 'static, F: Error + 'static> {
    /// The fallback failed. The primary was not asked, because earlier calls to it had failed.
    #[error("the primary was skipped after earlier failures; the fallback failed: {fallback}")]
    Fallback {
        /// How the fallback failed.
        #[source]
        fallback: Failure<F>,
    },
    /// The primary failed, and then the fallback failed too.
    #[error("the primary failed: {primary}; the fallback failed: {fallback}")]
    Both {
        /// How the primary failed.
        #[source]
        primary: Failure<P>,
        /// How the fallback failed.
        fallback: Failure<F>,
    },
}

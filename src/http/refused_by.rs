//! The mark on a refusal by which rate limiting layers and in-flight layers cooperate.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Set when the process creates its first [`InFlightLayer`](super::InFlightLayer).
///
/// A rate limiting layer can refund a request only if it keeps the key until the response, which costs an allocation.
/// Routers erase the types of their services, so it cannot see whether it wraps an `InFlightLayer`.
///
/// `Relaxed` is enough: a thread that serves a route has received that route after its layers were created.
static IS_NEEDED: AtomicBool = AtomicBool::new(false);

/// Returns whether an [`InFlightLayer`](super::InFlightLayer) may be on the route of a request.
#[inline]
pub(super) fn is_needed() -> bool {
    IS_NEEDED.load(Relaxed)
}

/// Records that the process has created an [`InFlightLayer`](super::InFlightLayer).
pub(super) fn require() {
    IS_NEEDED.store(true, Relaxed);
}

/// An extension of a refusal. An outer layer of the other kind gives back what the request has consumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusedBy {
    RateLimit,
    InFlightLimit,
}

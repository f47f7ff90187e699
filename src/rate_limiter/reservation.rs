//! Builds a [`Reservation`], which lets the caller correct the cost of a request afterwards.

use crate::{bucket::Decision, reservation::Reservation};

use super::{Op, RateLimiter};

/// The number of permits that a request has consumed for one key.
pub(crate) struct Consumed<L> {
    pub(crate) limiter: L,
    pub(crate) key: Box<[u8]>,
    pub(crate) permits: u64,
}

/// Creates one reservation that covers several limiters. Settling it applies the same final cost to each of them.
pub(crate) fn reservation<L: RateLimiter + Send + Sync + 'static>(consumed: Vec<Consumed<L>>) -> Reservation {
    Reservation::new(move |cost| {
        let mut waiting = Vec::new();
        for Consumed { limiter, key, permits } in consumed {
            let Some((op, permits)) = Op::correction(permits, cost) else { continue };
            match limiter.call_now(op, &key, permits) {
                Some(answer) => log_failure(answer),
                None => waiting.push((limiter, key, op, permits)),
            }
        }
        if waiting.is_empty() {
            return None;
        }
        Some(Box::pin(async move {
            for (limiter, key, op, permits) in waiting {
                log_failure(limiter.call(op, &key, permits).await);
            }
        }))
    })
}

fn log_failure<E: std::error::Error>(answer: Result<Decision, E>) {
    if let Err(error) = answer {
        tracing::debug!(%error, "rate limiter unavailable; keeping the estimated cost");
    }
}

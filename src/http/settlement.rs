//! What an admitted request still owes when its response arrives, or when the client disconnects before that.

use std::{
    cell::Cell,
    mem,
    pin::Pin,
    task::{Context, Poll},
};

use http::{Extensions, HeaderMap, Response};

use crate::{
    rate_limiter::RateLimiter,
    reservation::{Reservation, Settling},
};

use super::{
    admission::{Asking, Checks},
    by_response::{ByResponse, Outcome},
    grpc,
    head::ResponseHead,
    headers::Styles,
    refused_by::RefusedBy,
    warning,
};

/// The limits of an admitted request whose final cost is not known yet.
///
/// Dropping it settles the request as [abandoned](Outcome::Abandoned), so a client cannot avoid a charge by
/// disconnecting.
pub(super) struct Settlement<L: RateLimiter + Clone + Send + Sync + 'static> {
    /// `None` if the cost does not depend on the response, or is already settled.
    pub(super) by_response: Option<ByResponse>,
    /// A clone of the handler's reservation, and its cost if no handler takes it.
    pub(super) untaken: Option<(Reservation, u64)>,
    pub(super) checks: Checks<'static, L>,
    pub(super) styles: Styles,
}

/// The next step after the head of a response.
pub(super) enum Settled<L: Clone + Send + Sync + 'static> {
    /// The response can be sent.
    Done,
    /// The response must wait for a store. Its header fields are not written yet.
    Waiting(Correcting<L>),
    /// The response can be sent. Its trailers determine the cost.
    ByTrailers,
}

impl<L: RateLimiter + Clone + Send + Sync + 'static> Settlement<L> {
    /// Settles the request, and writes the header fields. `response` is `None` if the service failed. `sees_trailers`
    /// is whether the layer wraps the response body.
    pub(super) fn on_response<B>(&mut self, response: Option<&mut Response<B>>, sees_trailers: bool) -> Settled<L> {
        if let Some((reservation, cost)) = self.untaken.take() {
            reservation.settle_if_untaken(cost);
        }
        let head = response.as_deref().map(ResponseHead::of);
        let needs_trailers = self.by_response.as_ref().is_some_and(|by_response| by_response.reads_trailers)
            && head.is_some_and(|head| grpc::has_status_in_trailers(head.status(), head.headers()));
        let settled = if needs_trailers && sees_trailers {
            Settled::ByTrailers
        } else {
            if needs_trailers {
                warn_of_hidden_trailers();
            }
            let correcting = match head.and_then(|head| head.extensions().get()) {
                Some(RefusedBy::InFlightLimit) => self.refund(),
                _ => self.settle(head.as_ref().map_or(Outcome::Failed, Outcome::Answered)),
            };
            match correcting {
                Some(correcting) => return Settled::Waiting(correcting),
                None => Settled::Done,
            }
        };
        if let Some(response) = response {
            self.checks.fields(self.styles).write(response.headers_mut());
        }
        settled
    }

    /// Charges or refunds permits, at the first call only. Returns a future if a limiter has to be awaited.
    fn settle(&mut self, outcome: Outcome<'_>) -> Option<Correcting<L>> {
        let by_response = self.by_response.take()?;
        self.correct(by_response.charges_first, |cost| by_response.total(outcome, cost))
    }

    /// Gives back all permits of a request that never reached the service.
    fn refund(&mut self) -> Option<Correcting<L>> {
        let is_charged = self.by_response.take().is_none_or(|by_response| by_response.charges_first);
        self.correct(is_charged, |_| 0)
    }

    fn correct(&mut self, charges_first: bool, total: impl Fn(u64) -> u64) -> Option<Correcting<L>> {
        let waiting = self.checks.correct_now(charges_first, total);
        if waiting.is_empty() {
            return None;
        }
        let checks = mem::take(&mut self.checks);
        Some(Correcting(Stage::Unsent(Box::new(|| checks.correct(waiting)))))
    }
}

impl<L: RateLimiter + Clone + Send + Sync + 'static> Drop for Settlement<L> {
    fn drop(&mut self) {
        if self.by_response.is_some() {
            drop(self.settle(Outcome::Abandoned));
        }
    }
}

#[cold]
fn warn_of_hidden_trailers() {
    thread_local!(static OCCURRENCES: Cell<u64> = const { Cell::new(0) });
    if let Some(count) = warning::is_due(&OCCURRENCES) {
        tracing::warn!(count, "`keep_body` hides the trailers of a gRPC call; treating the call as successful");
    }
}

/// Charges and refunds that wait for a store. If this future is dropped, they finish in a background task.
pub(super) struct Correcting<L: Clone + Send + Sync + 'static>(Stage<Checks<'static, L>>);

enum Stage<T> {
    /// The function calls the limiters, which may need a runtime.
    Unsent(Box<dyn FnOnce() -> Asking<T> + Send>),
    Sent(Asking<T>),
    Done,
}

impl<L: Clone + Send + Sync + 'static> Correcting<L> {
    /// Moves the calls to a task. The middleware knows no runtime, so a reservation spawns the task.
    fn in_background(&mut self) -> Option<Settling> {
        let send = match mem::replace(&mut self.0, Stage::Done) {
            Stage::Unsent(send) => send,
            Stage::Sent(asking) => Box::new(|| asking),
            Stage::Done => return None,
        };
        let correcting = || -> Asking<()> {
            let asking = send();
            Box::pin(async move { drop(asking.await) })
        };
        Some(Reservation::new(|_| Some(Box::new(correcting))).settle(0))
    }
}

impl<L: Clone + Send + Sync + 'static> Future for Correcting<L> {
    type Output = Checks<'static, L>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut asking = match mem::replace(&mut self.0, Stage::Done) {
            Stage::Unsent(send) => send(),
            Stage::Sent(asking) => asking,
            Stage::Done => return Poll::Ready(Checks::default()),
        };
        let checks = asking.as_mut().poll(cx);
        if checks.is_pending() {
            self.0 = Stage::Sent(asking);
        }
        checks
    }
}

impl<L: Clone + Send + Sync + 'static> Drop for Correcting<L> {
    fn drop(&mut self) {
        drop(self.in_background());
    }
}

/// A [`Settlement`] that waits for the trailers of a gRPC response, without the type of its limiters.
pub trait AwaitsTrailers: Send + Sync {
    /// Settles the request. `trailers` is `None` if the body failed or ended without trailers. Returns a future if a
    /// limiter has to be awaited.
    fn on_end(&mut self, trailers: Option<&HeaderMap>) -> Option<Settling>;
}

impl<L: RateLimiter + Clone + Send + Sync + 'static> AwaitsTrailers for Settlement<L> {
    fn on_end(&mut self, trailers: Option<&HeaderMap>) -> Option<Settling> {
        let extensions = Extensions::new();
        let head = trailers.map(|trailers| ResponseHead::of_trailers(trailers, &extensions));
        // A call without a status has failed.
        let head = head.filter(|head| head.grpc_status().is_some());
        self.settle(head.as_ref().map_or(Outcome::Failed, Outcome::Answered))?.in_background()
    }
}

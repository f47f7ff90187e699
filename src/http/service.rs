//! The service that applies the limits to each request.

use std::{
    marker::PhantomData,
    mem,
    sync::Arc,
    task::{Context, Poll},
};

use http::{
    Method, Request, Response,
    header::{ACCESS_CONTROL_REQUEST_METHOD, ORIGIN},
};
use tower_service::Service;

use crate::{bucket::Decision, rate_limiter::RateLimiter, reservation::Reservation};

use super::{
    admission::{Admission, Checks, Progress},
    body::{Bodies, Wrapped},
    future::{After, FutureState, ResponseFuture, WaitingRequest},
    head::RequestHead,
    headers::Styles,
    in_flight::{self, RefusedBy},
    layer::{Options, Shared},
    limits::Limits,
    refusal::Refusal,
    settlement::Settlement,
};

/// A service whose requests are limited. [`RateLimitLayer`](super::RateLimitLayer) creates it.
#[derive(Debug)]
pub struct RateLimit<S, R, M = Wrapped> {
    pub(crate) inner: S,
    shared: Arc<Shared<R>>,
    bodies: PhantomData<M>,
}

impl<S: Clone, R, M> Clone for RateLimit<S, R, M> {
    fn clone(&self) -> Self {
        Self::new(self.inner.clone(), Arc::clone(&self.shared))
    }
}

impl<S, R, M> RateLimit<S, R, M> {
    pub(super) fn new(inner: S, shared: Arc<Shared<R>>) -> Self {
        Self { inner, shared, bodies: PhantomData }
    }
}

impl<S, R, M, ReqBody, ResBody> Service<Request<ReqBody>> for RateLimit<S, R, M>
where
    S: Service<Request<ReqBody>, Response = Response<ResBody>> + Clone,
    R: Limits,
    M: Bodies<ResBody>,
{
    type Response = Response<M::Body>;
    type Error = S::Error;
    type Future = ResponseFuture<S, ReqBody, R, M>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    // If this function is inlined, the compiler copies the future several times instead of creating it in place.
    #[inline(never)]
    fn call(&mut self, mut request: Request<ReqBody>) -> Self::Future {
        let Shared { limits, options } = &*self.shared;
        let head = RequestHead::of(&request);
        let mut checks = Checks::default();
        if (options.counts_preflight || !is_preflight(&head))
            && let Err(error) = limits.collect(&head, &mut checks)
        {
            return ResponseFuture::new(refuse(&request, &checks, &Refusal::no_key(&error), options));
        }
        let charges_first = options.by_response.as_ref().is_none_or(|by_response| by_response.charges_first);
        let admission = Admission { charges_first, on_error: options.on_error };
        let after = match admission.decide_now(&mut checks.0) {
            Progress::Decided(verdict) => match checks.refusal(&verdict) {
                Some(refusal) => return ResponseFuture::new(refuse(&request, &checks, &refusal, options)),
                None => admit(&mut request, &mut checks, options),
            },
            Progress::Waiting(next, verdict) => {
                let deciding = admission.decide(checks.into_owned(), next, verdict);
                // A clone of a ready service may not be ready. Move the original into the future, and keep the clone
                // for the next request.
                let clone = self.inner.clone();
                let service = mem::replace(&mut self.inner, clone);
                let waiting = WaitingRequest { deciding, service, request, shared: Arc::clone(&self.shared) };
                return ResponseFuture::new(FutureState::Deciding { waiting: Some(Box::new(waiting)) });
            }
        };
        // The compiler does not inline the destructor of a `SmallVec`, which would take 6 % of the layer's instructions.
        if checks.own_nothing() {
            mem::forget(checks);
        }
        ResponseFuture::new(FutureState::Running { future: self.inner.call(request), after })
    }
}

/// Adds decisions and reservations to the extensions of an admitted request, and returns what to do once the response
/// arrives. Leaves `checks` empty if the cost depends on the response.
#[inline(always)]
pub(super) fn admit<ReqBody, L: RateLimiter + Clone + Send + Sync + 'static>(
    request: &mut Request<ReqBody>,
    checks: &mut Checks<'_, L>,
    options: &Options,
) -> After<L> {
    if options.inserts_decisions {
        let decisions = checks.0.iter().filter_map(|check| check.answer);
        request.extensions_mut().get_or_insert_default::<Vec<Decision>>().extend(decisions);
    }
    if options.inserts_tightest {
        crate::compat::http::insert_tightest(
            request.extensions_mut(),
            checks.0.iter().filter_map(|check| check.answer),
        );
    }
    let mut untaken = None;
    if let Some(reservation) = checks.reservation() {
        untaken = options.cost_if_untaken.map(|cost| (reservation.clone(), cost));
        // An outer layer may have reserved permits too. Combine both reservations, so that the handler settles both
        // with a single call.
        let reservation = match request.extensions_mut().remove::<Reservation>() {
            Some(outer) => outer.and(reservation),
            None => reservation,
        };
        request.extensions_mut().insert(reservation);
    }
    let styles = options.styles;
    if options.by_response.is_some() || untaken.is_some() || in_flight::is_in_use() {
        let (by_response, checks) = (options.by_response.clone(), mem::take(checks).into_owned());
        After::Settle(Box::new(Settlement { by_response, untaken, checks, styles }))
    } else if styles == Styles::NONE {
        After::Nothing
    } else {
        After::Describe(checks.fields(styles))
    }
}

/// Builds the response to a refused request, including the rate limit headers.
#[cold]
pub(super) fn refuse<S: Service<Request<ReqBody>>, ReqBody, R: Limits>(
    request: &Request<ReqBody>,
    checks: &Checks<'_, R::Limiter>,
    refusal: &Refusal<'_>,
    options: &Options,
) -> FutureState<S, ReqBody, R> {
    let head = RequestHead::of(request);
    let mut response = refusal.respond(&head, options.refusal.as_deref());
    checks.fields(options.styles).write(response.headers_mut());
    if in_flight::is_in_use() {
        response.extensions_mut().insert(RefusedBy::RateLimit);
    }
    FutureState::Refused { response: Some(response) }
}

/// Returns whether the request is a CORS preflight request, as the Fetch standard defines it.
#[inline]
pub(super) fn is_preflight(head: &RequestHead<'_>) -> bool {
    head.method() == Method::OPTIONS
        && head.headers().contains_key(ORIGIN)
        && head.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

//! The layer, and the methods that configure it.

use std::{marker::PhantomData, sync::Arc};

use bytes::Bytes;
use http::Response;
use tower_layer::Layer;

use crate::rate_limiter::RateLimiter;

use super::{
    body::{Kept, Wrapped},
    by_response::ByResponse,
    head::RequestHead,
    headers::HeaderStyle,
    key::KeyExtractor,
    limits::{Limit, Limits},
    options::{OnError, Options, Shared},
    refusal::Refusal,
    service::RateLimit,
};

/// A [`Layer`] that limits the requests to a service.
///
/// Create it with [`new`](Self::new) for one limit, or with [`limits`](Self::limits) for several. Then add it to a
/// router, a server or a `tower::ServiceBuilder`. The [module documentation](super) has complete examples.
///
/// ```
/// use http::HeaderName;
/// use peerlimit::{Limiter, Quota, http::{HeaderStyle, OnError, RateLimitLayer, key}};
///
/// let limiter = Limiter::local(Quota::per_minute(60));
/// let layer = RateLimitLayer::new(limiter, key::header(HeaderName::from_static("x-api-key")))
///     .headers([HeaderStyle::XRateLimit])
///     .on_error(OnError::Refuse);
/// ```
///
/// All clones of a layer, and all services created by them, share the same limiters and therefore the same buckets.
#[derive(Debug)]
#[must_use = "a layer has no effect until it wraps a service"]
pub struct RateLimitLayer<R, M = Wrapped> {
    shared: Arc<Shared<R>>,
    bodies: PhantomData<M>,
}

impl<R, M> Clone for RateLimitLayer<R, M> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), bodies: PhantomData }
    }
}

impl<L: RateLimiter + Clone + Send + Sync + 'static, K: KeyExtractor> RateLimitLayer<Limit<L, K>> {
    /// Creates a layer with one limit. Each request costs one permit.
    ///
    /// Requests without a key are refused. To admit them, or to set a different cost, use [`RateLimitLayer::limits`]
    /// with a [`Limit`].
    pub fn new(limiter: L, key: K) -> Self {
        Self::limits(Limit::new(limiter, key))
    }
}

impl<R: Limits> RateLimitLayer<R> {
    /// Creates a layer with one [`Limit`], or with several that are combined by [`Limit::and`]. A request passes only
    /// if all limits admit it.
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota, http::{Limit, RateLimitLayer, key}};
    ///
    /// let limiter = Limiter::local(Quota::per_minute(60));
    /// // Uploads cost ten permits.
    /// let limit = Limit::new(limiter, key::bearer_token())
    ///     .cost(|head| if head.method() == http::Method::POST { 10 } else { 1 });
    /// let layer = RateLimitLayer::limits(limit);
    /// ```
    pub fn limits(limits: R) -> Self {
        let shared = Shared { limits: Arc::new(limits), options: Options::default() };
        Self { shared: Arc::new(shared), bodies: PhantomData }
    }
}

impl<R: Limits, M> RateLimitLayer<R, M> {
    /// Sets what happens to a request if the limiter returns an error, for example because a Redis server is down.
    /// Default: [`OnError::Pass`], which admits the request and logs a warning.
    ///
    /// An exact scope with [`OnTimeout::Fail`](crate::OnTimeout::Fail) also returns an error, whenever the owner of a
    /// key does not answer. So combine `Fail` with [`OnError::Refuse`]. An ordinary scope never fails.
    pub fn on_error(self, on_error: OnError) -> Self {
        self.set(|options| options.on_error = on_error)
    }

    /// Selects the rate limit headers added to responses. Default: [`HeaderStyle::Draft10`]. An empty list disables
    /// them.
    ///
    /// `Retry-After` is not affected: it is sent whenever a rate-limited request could succeed later.
    pub fn headers(self, styles: impl IntoIterator<Item = HeaderStyle>) -> Self {
        self.set(|options| options.styles = styles.into_iter().collect())
    }

    /// Sets a function that creates the response to refused requests. Default: [`Refusal::response`].
    ///
    /// The layer still adds the rate limit headers. It also adds each of these fields, unless your function has set it:
    ///
    /// - `Retry-After`, if a retry can succeed.
    /// - `Cache-Control: no-store`, except for a gRPC call.
    /// - `Connection: close`, if an HTTP/1 request announces a body; see [Uploads](crate::guide::middleware#uploads).
    ///
    /// ```
    /// use bytes::Bytes;
    /// use http::{Response, StatusCode};
    /// use peerlimit::{Limiter, Quota, http::{RateLimitLayer, Refusal, key}};
    ///
    /// let limiter = Limiter::local(Quota::per_second(100));
    /// let layer = RateLimitLayer::new(limiter, key::peer_addr()).refuse_with(|head, refusal| match refusal {
    ///     Refusal::Limited { .. } => {
    ///         let mut response = Response::new(Bytes::from("slow down"));
    ///         *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    ///         response
    ///     }
    ///     // The default response.
    ///     _ => refusal.response(head),
    /// });
    /// ```
    pub fn refuse_with<F>(self, refusal: F) -> Self
    where
        F: Fn(&RequestHead<'_>, &Refusal<'_>) -> Response<Bytes> + Send + Sync + 'static,
    {
        self.set(|options| options.refusal = Some(Arc::new(refusal)))
    }

    /// Calculates the cost of requests from their responses, for example to charge only failed logins. See
    /// [`ByResponse`]. A second call replaces the first, so combine all conditions in one function.
    pub fn by_response(self, by_response: ByResponse) -> Self {
        self.set(|options| options.by_response = Some(by_response))
    }

    /// Limits CORS preflight requests like all other requests.
    ///
    /// By default, preflight requests are not limited. Browsers send them automatically. A web page can neither avoid a
    /// preflight request nor detect that it was refused.
    ///
    /// A preflight request is an `OPTIONS` request with the header fields `Origin` and `Access-Control-Request-Method`,
    /// and without `Authorization`, `Content-Type` or a field that announces a body. **Any client can send one,** in
    /// HTTP/2 even with a body. So call this method if your service ignores the request's method, as tonic, a plain
    /// hyper service, and axum's `any` and `fallback` do. Put a CORS layer outside, where it still answers browsers.
    pub fn count_preflight(self) -> Self {
        self.set(|options| options.counts_preflight = true)
    }

    pub(crate) fn set(mut self, set: impl FnOnce(&mut Options)) -> Self {
        // Copy on write: existing clones of this layer keep their settings.
        set(&mut Arc::make_mut(&mut self.shared).options);
        self
    }

    /// Adds a `Vec<Decision>` to the extensions of admitted requests, with the decision of each limit. Stacked layers
    /// append their decisions to the same `Vec`.
    ///
    /// [`Decision::policy`](crate::Decision::policy) names the limit. [`shadowed`](crate::Decision::shadowed) is set if
    /// the request exceeded a limit in shadow mode. If a limiter fails, its limit is left out.
    pub fn insert_decisions(self) -> Self {
        self.set(|options| options.inserts_decisions = true)
    }

    /// Sets the cost of a [reservation](Limit::reserve) that no handler takes. By default, it costs its estimate.
    ///
    /// A router rejects a wrong method or a malformed body before the handler runs, so nothing settles the reservation.
    /// The same happens if an inner layer answers the request.
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota, http::{Limit, RateLimitLayer, key}};
    ///
    /// let tokens = Limiter::local(Quota::per_minute(10_000));
    /// // A rejected request costs 1 token instead of 900.
    /// let layer = RateLimitLayer::limits(Limit::new(tokens, key::bearer_token()).reserve(|_| 900)).cost_if_untaken(1);
    /// ```
    ///
    /// A handler takes a reservation by settling it, by setting its cost, or by keeping it beyond the response's head.
    /// If the client disconnects before the service has answered, this setting does not apply.
    pub fn cost_if_untaken(self, cost: u64) -> Self {
        self.set(|options| options.cost_if_untaken = Some(cost))
    }
}

impl<R: Limits> RateLimitLayer<R> {
    /// Keeps the service's body type for responses. With axum, this saves an allocation for each request.
    ///
    /// By default the response body is a [`ResponseBody`](super::ResponseBody), which works with every service. axum
    /// must box such a body, because it is not axum's own type.
    ///
    /// The service's body type must implement `From<Bytes>`, as axum's `Body` and http-body-util's `Full` do. hyper's
    /// `Incoming` and tonic's `Body` do not.
    ///
    /// The layer then cannot read trailers, so do not combine this with a [`ByResponse`] for gRPC calls.
    pub fn keep_body(self) -> RateLimitLayer<R, Kept> {
        RateLimitLayer { shared: self.shared, bodies: PhantomData }
    }
}

impl<S, R: Limits, M> Layer<S> for RateLimitLayer<R, M> {
    type Service = RateLimit<S, R, M>;

    fn layer(&self, inner: S) -> Self::Service {
        RateLimit::new(inner, Arc::clone(&self.shared))
    }
}

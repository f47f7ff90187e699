//! Middleware for in-flight limits: the layer and its settings.

mod service;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::Response;
use tower_layer::Layer;

use crate::limiter::InFlight;

use super::{head::RequestHead, key::KeyExtractor, limits::MissingKey, refusal::Refusal, refused_by};

pub use service::{InFlightFuture, InFlightService};

use service::Settings;

/// A [`Layer`] that limits how many requests of a key are in progress at the same time.
///
/// A request takes a slot of an [`InFlight`] limit before the service is called. It holds the slot until the response
/// **body** ends, so streams and gRPC calls count for their whole length. The slot is also released if the service fails
/// or panics, or if the server drops the request because the client has disconnected.
///
/// ```
/// use std::{net::SocketAddr, time::Duration};
///
/// use axum::{Router, extract::ConnectInfo, routing::get};
/// use peerlimit::{InvalidSetting, Limiter, http::{InFlightLayer, RateLimitLayer, key}};
///
/// fn app(limiter: Limiter) -> Result<Router, InvalidSetting> {
///     // Each address runs two exports at a time. A third one waits for up to five seconds.
///     let exports = limiter
///         .in_flight("exports", 2)
///         .max_wait(Duration::from_secs(5))
///         .timeout(Duration::from_millis(500))?;
///     let by_address = key::peer_addr_from(|peer: &ConnectInfo<SocketAddr>| peer.ip());
///     Ok(Router::new()
///         .route("/export", get(|| async { "a long file" }))
///         .layer(InFlightLayer::new(exports, by_address.clone()))
///         .layer(RateLimitLayer::new(limiter, by_address)))
/// }
/// ```
///
/// # Refusals
///
/// | the request gets no slot because | status | [`Refusal::reason`] |
/// |---|---|---|
/// | all slots are in use, or too many requests wait | 429 | [`TooManyInFlight`](crate::Reason::TooManyInFlight) |
/// | the limit is 0 | 429, without `Retry-After` | [`RefusesAll`](crate::Reason::RefusesAll) |
/// | the key's owner is silent, with [`OnTimeout::Refuse`](crate::OnTimeout::Refuse) | 429 | [`OwnerTimeout`](crate::Reason::OwnerTimeout) |
/// | the same with [`OnTimeout::Fail`](crate::OnTimeout::Fail) | 503 | `None` |
///
/// gRPC calls get `RESOURCE_EXHAUSTED` and `UNAVAILABLE` instead. The layer writes no `RateLimit` header fields.
///
/// # With rate limits
///
/// If this layer refuses a request, every [`RateLimitLayer`](super::RateLimitLayer) around it refunds the request. A
/// reservation stays open, because a layer in between may retry the request. It is refunded when its last clone is
/// dropped, unless an attempt has got a slot, or your code has settled it or set its cost after the refusal. <!-- test: retry_after_a_refusal_for_lack_of_a_slot_pays_its_cost -->
///
/// If a `RateLimitLayer` inside refuses a request, the slot is released at once. Prefer the rate limit outside, so that
/// a request over its quota neither waits for a slot nor asks another node.
///
/// A request holds the permits of outer rate limits while it waits for a slot. If it is dropped then, its reservation
/// is refunded, but a plain cost is not.
///
/// While a request waits, the client's next request may thus be refused, with a long `Retry-After`. In a scope with a
/// lockout, that refusal can start a ban. With the rate limit inside, a request that waits for a slot holds no permits,
/// but holds its slot while the rate limit decides.
#[derive(Clone, Debug)]
#[must_use = "a layer has no effect until it wraps a service"]
pub struct InFlightLayer {
    settings: Arc<Settings>,
}

impl InFlightLayer {
    /// Creates a layer in which each request takes one slot of its key.
    ///
    /// The handle `limit` determines whether requests [wait](InFlight::max_wait) for a slot, and what happens if the
    /// key's owner [does not answer](InFlight::on_timeout).
    pub fn new(limit: InFlight, key: impl KeyExtractor + Send + Sync + 'static) -> Self {
        Self::resolve(move |_| Some(limit.clone()), key)
    }

    /// Creates a layer whose limit depends on the request, for example on its plan. `choose` returns `None` if the
    /// request needs no slot.
    ///
    /// ```
    /// use peerlimit::{Limiter, Quota, http::{InFlightLayer, key}};
    ///
    /// #[derive(Clone)]
    /// struct Paying; // set by the authentication layer
    ///
    /// let exports = Limiter::local(Quota::per_second(100)).in_flight("exports", 2);
    /// let exports = exports.timeout(std::time::Duration::from_millis(500))?;
    /// let layer = InFlightLayer::resolve(
    ///     move |head| {
    ///         let is_paying = head.extensions().get::<Paying>().is_some();
    ///         Some(if is_paying { exports.with_limit(10) } else { exports.clone() })
    ///     },
    ///     key::peer_addr(),
    /// );
    /// # Ok::<(), peerlimit::InvalidSetting>(())
    /// ```
    pub fn resolve(
        choose: impl Fn(&RequestHead<'_>) -> Option<InFlight> + Send + Sync + 'static,
        key: impl KeyExtractor + Send + Sync + 'static,
    ) -> Self {
        refused_by::require();
        let settings = Settings {
            choose: Arc::new(choose),
            key: Arc::new(key),
            missing: MissingKey::default(),
            retry_after: Duration::from_secs(1),
            counts_preflight: false,
            inserts_slot: false,
            refusal: None,
        };
        Self { settings: Arc::new(settings) }
    }

    fn set(mut self, set: impl FnOnce(&mut Settings)) -> Self {
        set(Arc::make_mut(&mut self.settings));
        self
    }

    /// Sets what happens to requests without a key. Default: [`MissingKey::Refuse`].
    pub fn missing_key(self, missing: MissingKey) -> Self {
        self.set(|settings| settings.missing = missing)
    }

    /// Sets the `Retry-After` of refusals, which is rounded up to whole seconds. Default: 1 s.
    ///
    /// The layer cannot know when a slot becomes free. Choose about the time that a request usually takes.
    pub fn retry_after(self, time: Duration) -> Self {
        self.set(|settings| settings.retry_after = time)
    }

    /// Limits CORS preflight requests too; see [`RateLimitLayer::count_preflight`](super::RateLimitLayer::count_preflight).
    pub fn count_preflight(self) -> Self {
        self.set(|settings| settings.counts_preflight = true)
    }

    /// Adds an `Arc<Slot>` to the extensions of requests that have taken a slot. The slot is then held until the
    /// response has ended and all clones are dropped.
    ///
    /// Use it for work that outlives the response: a WebSocket, a spawned task or a blocking thread. With stacked
    /// layers, the extension is the slot of the innermost layer that has this setting.
    ///
    /// ```
    /// use axum::{Extension, http::StatusCode};
    /// use peerlimit::Slot;
    /// use std::sync::Arc;
    ///
    /// # fn export() {}
    /// async fn start_export(Extension(slot): Extension<Arc<Slot>>) -> StatusCode {
    ///     tokio::task::spawn_blocking(move || {
    ///         export();
    ///         drop(slot);
    ///     });
    ///     StatusCode::ACCEPTED
    /// }
    /// ```
    pub fn insert_slot(self) -> Self {
        self.set(|settings| settings.inserts_slot = true)
    }

    /// Sets a function that creates the response to refused requests; see
    /// [`RateLimitLayer::refuse_with`](super::RateLimitLayer::refuse_with).
    pub fn refuse_with<F>(self, refusal: F) -> Self
    where
        F: Fn(&RequestHead<'_>, &Refusal<'_>) -> Response<Bytes> + Send + Sync + 'static,
    {
        self.set(|settings| settings.refusal = Some(Arc::new(refusal)))
    }
}

impl<S> Layer<S> for InFlightLayer {
    type Service = InFlightService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        InFlightService::new(inner, Arc::clone(&self.settings))
    }
}

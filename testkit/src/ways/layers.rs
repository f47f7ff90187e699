//! The ways in by the middleware.

use std::convert::Infallible;

use http::{HeaderName, Request, Response, StatusCode};
use peerlimit::{
    Decision, RateLimiter, Reservation,
    http::{
        ByResponse, HeaderStyle, Limit, Limits, RateLimitLayer, Refusal, RequestHead,
        key::{self, KeyError, KeyExtractor, KeyWriter, PeerAddr},
    },
};
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::{
    calls::{Caller, deliver},
    history::Step,
    outcome::{Cause, Seen, is_limit_under_test},
    way::{Entry, Feature, Place, Way},
};

const USER: HeaderName = HeaderName::from_static("x-user");

/// Returns a caller that sends its requests through a layer.
pub fn caller<L: RateLimiter + Clone + Send + Sync + 'static>(way: Way, limit: L, ample: L) -> Caller {
    let [limit, ample] = [limit, ample].map(|limiter| Limit::new(limiter, Extractor(way.feature)).cost(cost));
    match (way.entry, way.place) {
        (Entry::LayerReserve, _) => through_layer(way, limit.reserve(cost)),
        (Entry::LayerMeter | Entry::LayerSpend, _) => through_layer(way, limit.meter(cost)),
        (_, Place::Alone) => through_layer(way, limit),
        (_, Place::First) => through_layer(way, limit.and(ample)),
        (_, Place::Last | Place::AfterExact) => through_layer(way, ample.and(limit)),
    }
}

fn cost(head: &RequestHead<'_>) -> u64 {
    head.extensions().get::<Step>().unwrap().cost
}

/// The library's extractor for the keys of a feature.
struct Extractor(Feature);

impl KeyExtractor for Extractor {
    fn extract(&self, head: &RequestHead<'_>, writer: &mut KeyWriter) -> Result<(), KeyError> {
        match self.0 {
            Feature::Tokens => key::bearer_token().extract(head, writer),
            Feature::Addresses => key::peer_addr().extract(head, writer),
            _ => key::header(USER).extract(head, writer),
        }
    }
}

/// Each response carries its [`Seen`] as an extension. The remaining permits come from its header field.
fn through_layer(way: Way, limits: impl Limits + Send + Sync + 'static) -> Caller {
    let layer = RateLimitLayer::limits(limits).headers([HeaderStyle::XRateLimit]).insert_decisions();
    let layer = layer.refuse_with(|head, refusal| {
        let seen =
            if let Refusal::Limited { decision, .. } = refusal { Seen::decided(*decision) } else { Seen::FAILED };
        let mut response = refusal.response(head);
        response.extensions_mut().insert(seen);
        response
    });
    let layer = match way.entry {
        Entry::LayerFailures => layer.by_response(ByResponse::count_failures()),
        Entry::LayerRefunds => layer.by_response(ByResponse::refund_server_errors()),
        _ => layer,
    };
    let service = layer.layer(service_fn(move |request| handle(way, request)));
    Caller::new(async move |step| {
        let response = service.clone().oneshot(request(way.feature, step)).await.unwrap();
        let number = |name| response.headers().get(name).map(|value| value.to_str().unwrap().parse::<u64>().unwrap());
        let remaining = match number("x-ratelimit-limit") {
            Some(limit) if is_limit_under_test(limit) => number("x-ratelimit-remaining"),
            _ => None,
        };
        Seen { remaining, ..*response.extensions().get().unwrap() }
    })
}

fn request(feature: Feature, step: Step) -> Request<()> {
    let text = step.client.text(feature);
    let request = Request::get("/").header("authorization", format!("Bearer {text}")).header(USER, text);
    request.extension(PeerAddr((step.client.addr(), 1).into())).extension(step).body(()).unwrap()
}

/// Answers with status 401, which each `ByResponse` of these layers counts.
async fn handle(way: Way, mut request: Request<()>) -> Result<Response<String>, Infallible> {
    let extensions = request.extensions_mut();
    let step = extensions.remove::<Step>().unwrap();
    match extensions.remove::<Reservation>() {
        Some(reservation) if way.entry == Entry::LayerReserve => reservation.settle(step.real_cost).await,
        Some(reservation) => deliver(way, reservation, &step).await,
        None => {}
    }
    let is_shadowed = extensions.get::<Vec<Decision>>().into_iter().flatten().any(|decision| decision.shadowed);
    let seen = Seen { is_admitted: true, cause: Some(Cause { reason: None, is_shadowed }), remaining: None };
    Ok(Response::builder().status(StatusCode::UNAUTHORIZED).extension(seen).body(String::new()).unwrap())
}

//! Deprecated names of the middleware.

use std::convert::Infallible;

use http::{Request, Response};
use peerlimit::{
    Decision, Limiter, Quota,
    http::{
        Always, Costing, HeaderStyle, Limit, RateLimitLayer, RequestHead,
        key::{self, ClientAddr, KeyExtractor, PeerAddr, PeerSource},
    },
};
use tower::{Layer as _, ServiceExt as _, service_fn};

type Cost = fn(&RequestHead<'_>) -> u64;

fn costly<S: PeerSource>(limiter: Limiter, key: ClientAddr<S>) -> Limit<Costing<Always<Limiter>, Cost>, ClientAddr<S>> {
    Limit::new(limiter, key).cost(|_| 7)
}

fn plain<K: KeyExtractor>(limiter: Limiter, key: K) -> Limit<Always<Limiter>, K> {
    Limit::new(limiter, key)
}

#[tokio::test]
async fn insert_decision_inserts_the_tightest_decision() {
    let limiter = || Limiter::local(Quota::per_day(10));
    let limits =
        plain(limiter(), key::same()).and(costly(limiter(), key::peer_addr())).and(plain(limiter(), key::path()));
    let layer = RateLimitLayer::limits(limits).insert_decision().headers([HeaderStyle::Draft]);
    let service = layer.layer(service_fn(async |request: Request<()>| {
        assert_eq!(request.extensions().get::<Decision>().map(|decision| decision.remaining), Some(3));
        Ok::<_, Infallible>(Response::new(String::new()))
    }));
    let request = Request::builder().extension(PeerAddr(([127, 0, 0, 1], 1).into())).body(()).unwrap();
    let response = service.oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    assert!(response.headers()["ratelimit"].to_str().unwrap().contains(";r=9;"), "{:?}", response.headers());
}

#[test]
fn draft_is_a_pattern_and_inner_returns_the_service() {
    assert!(matches!(HeaderStyle::Draft10, HeaderStyle::Draft));
    let service = RateLimitLayer::new(Limiter::local(Quota::per_day(1)), key::same()).layer("the service");
    assert_eq!(*service.inner(), "the service");
}

//! Counts the memory allocations of the layer.

use std::task::{Context, Poll, Waker};

use allocation_counter::measure;
use http::HeaderName;
use peerlimit::{
    DynRateLimiter, Limiter, Quota,
    http::{HeaderStyle, Limit, Limits, RateLimit, RateLimitLayer, key},
};
use peerlimit_testkit::http::{Handler, request};
use tower::{Layer as _, Service as _};

/// A quota that is never exhausted in these tests.
const AMPLE: Quota = Quota::per_second(1_000_000);

fn call<R: Limits>(service: &mut RateLimit<Handler, R>, request: http::Request<peerlimit_testkit::http::Body>) {
    let mut cx = Context::from_waker(Waker::noop());
    assert!(service.poll_ready(&mut cx).is_ready());
    let future = std::pin::pin!(service.call(request));
    let Poll::Ready(Ok(response)) = future.poll(&mut cx) else { panic!("the future is not ready at the first poll") };
    assert_eq!(response.status(), 200);
}

/// Returns the number of allocations for one request, including those of the handler.
fn allocations<R: Limits>(layer: &RateLimitLayer<R>) -> u64 {
    let mut service = layer.layer(Handler::default());
    let request = || request(&[("x-user", "somebody@example.com")]);
    // The first request of a key creates its bucket. Do not count that allocation.
    call(&mut service, request());
    let next = request();
    measure(|| call(&mut service, next)).count_total
}

#[test]
fn layer_without_response_headers_does_not_allocate() {
    let bare = {
        let mut handler = Handler::default();
        let request = request(&[("x-user", "somebody@example.com")]);
        measure(|| drop(handler.call(request))).count_total
    };
    let limiter = Limiter::local(AMPLE);
    let header = || key::header(HeaderName::from_static("x-user"));
    let silent = RateLimitLayer::new(limiter.clone(), header()).headers([]);
    assert_eq!(allocations(&silent), bare);
    let tuple = RateLimitLayer::new(limiter.clone(), (header(), key::method_and_path())).headers([]);
    assert_eq!(allocations(&tuple), bare);
    let token = RateLimitLayer::new(limiter.default_scope().clone(), key::same()).headers([]);
    assert_eq!(allocations(&token), bare);
    let erased = DynRateLimiter::new(limiter.clone());
    assert_eq!(allocations(&RateLimitLayer::new(erased, header()).headers([])), bare);
    let two = || Limit::new(limiter.clone(), header()).and(Limit::new(limiter.clone(), key::same()));
    assert_eq!(allocations(&RateLimitLayer::limits(two()).headers([])), bare);
    // The layer has inline storage for only two limits.
    let three = two().and(Limit::new(limiter.clone(), key::path()));
    assert_eq!(allocations(&RateLimitLayer::limits(three).headers([])), bare + 1);
    // Header fields need only a few allocations.
    let with_headers = RateLimitLayer::new(limiter, header()).headers([HeaderStyle::Draft10]);
    let more = allocations(&with_headers) - bare;
    assert!(more <= 16, "{more} allocations for two header fields");
}

#[test]
fn layer_frees_long_keys() {
    let long = "x".repeat(100);
    let by_user = key::header(HeaderName::from_static("x-user"));
    let mut service = RateLimitLayer::new(Limiter::local(AMPLE), by_user).headers([]).layer(Handler::default());
    call(&mut service, request(&[("x-user", &long)]));
    assert_eq!(measure(|| call(&mut service, request(&[("x-user", &long)]))).count_current, 0);
}

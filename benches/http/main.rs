//! Measures how much time the middleware adds to an empty service. Also compares the middleware with `tower_governor`
//! on an axum route.
//!
//! Run `cargo bench -p peerlimit-benches --features layer --bench http`. `benches/src/lib.rs` describes the options.
//! Requests use no sockets, because sockets would take much longer than the middleware. The
//! time to create requests is not included.
#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

mod customers;
mod metered;
mod plan;

use std::{
    convert::Infallible,
    future::{Ready, ready},
    hint::black_box,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::pin,
    task::{Context, Poll, Waker},
    time::Instant,
};

use axum::{Router, extract::ConnectInfo, routing::get};
use http::{Request, Response, StatusCode};
use peerlimit::{
    Limiter, Quota,
    http::{HeaderStyle, RateLimitLayer, key},
};
use peerlimit_benches::{
    options::Options,
    rounds::{Contestant, interleave},
};
use tower::{Layer as _, Service};
use tower_governor::{GovernorLayer, governor::GovernorConfigBuilder};

/// The number of clients. Each client has its own address.
const CLIENTS: usize = 1_000;
/// The axum benchmark splits each round into this many short ones. A shared machine's speed fluctuates, so only
/// measurements taken in quick succession are comparable.
const SLICES: usize = 25;
/// The middleware's overhead budget per admitted request, in nanoseconds, excluding key extraction.
const TARGET: f64 = 500.0;
/// A burst so large that no request is ever refused.
const BURST: u32 = 300_000_000;
const AMPLE: Quota = Quota::per_second(1).burst(BURST as u64);
/// A quota that admits the first request for a key, and refuses the rest.
const SPENT: Quota = Quota::per_hour(1);
const HOUR: u64 = 60 * 60;

fn main() {
    let options = Options::read();
    let calls = options.size(200_000, 20_000);
    if options.selects("service") {
        over_a_service(&options, calls);
    }
    for (outcome, status) in [("allow", StatusCode::OK), ("refuse", StatusCode::TOO_MANY_REQUESTS)] {
        if options.selects(&format!("axum {outcome}")) {
            on_a_route(&options, (calls / 4 / SLICES).max(CLIENTS), outcome, status);
        }
    }
    if options.selects("paid plan") {
        plan::run(&options, (calls / SLICES).max(CLIENTS));
    }
    if options.selects("metered") {
        metered::run(&options, (calls / SLICES).max(CLIENTS));
    }
}

/// A service that immediately returns an empty response.
#[derive(Clone)]
struct Bare;

impl Service<Request<()>> for Bare {
    type Response = Response<()>;
    type Error = Infallible;
    type Future = Ready<Result<Response<()>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<()>) -> Self::Future {
        drop(request);
        ready(Ok(Response::new(())))
    }
}

fn over_a_service(options: &Options, calls: usize) {
    let layer = || RateLimitLayer::new(Limiter::local(AMPLE), key::same());
    let by_address = |ConnectInfo(addr): &ConnectInfo<SocketAddr>| addr.ip();
    let by_address = RateLimitLayer::new(Limiter::local(AMPLE), key::peer_addr_from(by_address));
    let all = [HeaderStyle::Draft10, HeaderStyle::RateLimit, HeaderStyle::XRateLimit];
    let (mut bare, mut alone, mut silent) = (Bare, Bare, layer().headers([]).layer(Bare));
    let (mut draft, mut styles) = (layer().layer(Bare), layer().headers(all).layer(Bare));
    let mut addresses = by_address.headers([]).layer(Bare);
    let limiter = Limiter::local(AMPLE);
    let mut check: Vec<Contestant<'_, f64>> = vec![
        Box::new(|| nanos(calls, |_| (), |()| assert!(limiter.allow("")))),
        Box::new(|| nanos(calls, plain, |request| pass(&mut bare, request))),
        Box::new(|| nanos(calls, plain, |request| pass(&mut silent, request))),
        Box::new(|| nanos(calls, plain, |request| pass(&mut draft, request))),
        Box::new(|| nanos(calls, plain, |request| pass(&mut styles, request))),
        Box::new(|| nanos(calls, |number| from(number, ()), |request| pass(&mut alone, request))),
        Box::new(|| nanos(calls, |number| from(number, ()), |request| pass(&mut addresses, request))),
    ];
    let measured = interleave(options.rounds(), &mut check);
    // A client address makes a request slower even without a limiter. `alone` measures that case for comparison.
    let [decision, bare, silent, draft, styles, alone, addresses] =
        [0, 1, 2, 3, 4, 5, 6].map(|contestant| measured.median(contestant, |nanos| *nanos));
    println!("ns of overhead per admitted request (empty service: {bare:.1} ns; a decision: {decision:.1} ns)");
    println!("no headers     | draft headers | all three styles | by address of {CLIENTS}, no headers");
    println!("{:14.1} | {:13.1} | {:16.1} | {:.1}", silent - bare, draft - bare, styles - bare, addresses - alone,);
    let most = silent - bare;
    println!("target: {TARGET} ns without headers{}", if most <= TARGET { "" } else { ", MISSED" });
}

fn on_a_route(options: &Options, calls: usize, outcome: &str, expected: StatusCode) {
    let passes = expected == StatusCode::OK;
    let quota = if passes { AMPLE } else { SPENT };
    let route = || Router::new().route("/", get(|| async { "hello" }));
    let ours = || {
        let by_address = |ConnectInfo(addr): &ConnectInfo<SocketAddr>| addr.ip();
        RateLimitLayer::new(Limiter::local(quota), key::peer_addr_from(by_address)).keep_body()
    };
    let mut theirs = GovernorConfigBuilder::default();
    theirs.per_second(if passes { 1 } else { HOUR }).burst_size(if passes { BURST } else { 1 });
    let silent = GovernorLayer::new(theirs.finish().expect("a valid quota"));
    let with_headers = GovernorLayer::new(theirs.use_headers().finish().expect("a valid quota"));
    let routers = [
        route(),
        route().layer(ours().headers([])),
        route().layer(ours().headers([HeaderStyle::XRateLimit])),
        route().layer(ours()),
        route().layer(silent),
        route().layer(with_headers),
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let _guard = runtime.enter();
    // Call `with_state`, as `into_make_service` does. Otherwise, the router would rebuild its routes for each request.
    let routers = routers.map(|router| router.with_state(()));
    // The first request of each client is always admitted, so send it before the measurement.
    for router in &routers {
        let mut router = router.clone();
        for number in 0..CLIENTS {
            let _first = answer(&mut router, from(number, axum::body::Body::empty()));
        }
    }
    let mut contestants: Vec<Contestant<'_, f64>> = Vec::new();
    for (index, router) in routers.iter().enumerate() {
        let expected = if index == 0 { StatusCode::OK } else { expected };
        let mut router = router.clone();
        contestants.push(Box::new(move || {
            let mut ask = |request| assert_eq!(answer(&mut router, request), expected);
            let request = |number| from(number, axum::body::Body::empty());
            // Warm up the CPU cache, because the other routers have run since this router's last turn.
            (0..CLIENTS).map(request).for_each(&mut ask);
            nanos(calls, request, ask)
        }));
    }
    let measured = interleave(options.rounds() * SLICES, &mut contestants);
    let median = |contestant| measured.median(contestant, |nanos: &f64| *nanos);
    let ratio = |one, other| measured.ratio(one, other, |nanos: &f64| *nanos);
    println!("ns per request on an axum route, {CLIENTS} addresses, {outcome}; without a limit {:.0} ns", median(0));
    println!("headers       | peerlimit | tower_governor | tower_governor / peerlimit");
    for (name, ours, theirs) in [("none", 1, 4), ("x-ratelimit", 2, 5), ("draft", 3, 5)] {
        let times = ratio(theirs, ours);
        let missed = if times < 1.0 { ", MISSED" } else { "" };
        println!("{name:13} | {:9.0} | {:14.0} | {times:.2}{missed}", median(ours), median(theirs));
    }
}

fn plain(_: usize) -> Request<()> {
    Request::new(())
}

/// Builds a request from the given client. The client's address is in `ConnectInfo`, as with a real server.
fn from<B>(number: usize, body: B) -> Request<B> {
    // Spread the addresses out, to resemble real clients.
    let addr = Ipv4Addr::from((number % CLIENTS) as u32 * 2_654_435);
    let mut request = Request::new(body);
    request.extensions_mut().insert(ConnectInfo(SocketAddr::new(IpAddr::V4(addr), 4711)));
    request
}

/// Sends a request to a service, which must respond immediately.
fn pass<S>(service: &mut S, request: Request<()>)
where
    S: Service<Request<()>, Error = Infallible>,
{
    let mut cx = Context::from_waker(Waker::noop());
    assert!(service.poll_ready(&mut cx).is_ready());
    match pin!(service.call(request)).poll(&mut cx) {
        Poll::Ready(response) => drop(black_box(response)),
        Poll::Pending => unreachable!("the service answers immediately"),
    }
}

/// Sends a request to a route. Returns the status of the response.
fn answer(router: &mut Router, request: Request<axum::body::Body>) -> StatusCode {
    let mut cx = Context::from_waker(Waker::noop());
    let ready = Service::<Request<axum::body::Body>>::poll_ready(router, &mut cx);
    assert!(ready.is_ready());
    match pin!(router.call(request)).poll(&mut cx) {
        Poll::Ready(Ok(response)) => black_box(response).status(),
        Poll::Ready(Err(never)) => match never {},
        Poll::Pending => unreachable!("the service answers immediately"),
    }
}

/// Returns the nanoseconds per call. The time to create the inputs is not included.
fn nanos<I>(calls: usize, input: impl Fn(usize) -> I, mut call: impl FnMut(I)) -> f64 {
    /// Inputs are created in batches of this size, small enough to fit in the CPU cache.
    const BATCH: usize = 256;
    let mut inputs = Vec::with_capacity(BATCH);
    let mut spent = 0;
    for start in (0..calls).step_by(BATCH) {
        inputs.extend((start..start + BATCH).map(&input));
        let begun = Instant::now();
        inputs.drain(..).for_each(&mut call);
        spent += begun.elapsed().as_nanos();
    }
    spent as f64 / calls.next_multiple_of(BATCH) as f64
}

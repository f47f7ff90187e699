//! The layer of the guide's paid plan, beside two layers of `tower_governor`, which have no plans or months.

use axum::{Router, body::Body, routing::get};
use http::Request;
use peerlimit::{
    Limiter,
    http::{HeaderStyle, RateLimitLayer},
};
use peerlimit_benches::{
    nodes,
    options::Options,
    plan::{Customer, Plans},
    rounds::{Contestant, interleave},
};
use tokio::runtime::Builder;
use tower_governor::{GovernorError, GovernorLayer, governor::GovernorConfigBuilder, key_extractor::KeyExtractor};

use crate::{AMPLE, BURST, SLICES, customers::measure};

#[derive(Clone)]
struct ById;

impl KeyExtractor for ById {
    type Key = u64;

    fn extract<T>(&self, request: &Request<T>) -> Result<u64, GovernorError> {
        request.extensions().get().map(|customer: &Customer| customer.id).ok_or(GovernorError::UnableToExtractKey)
    }
}

pub fn run(options: &Options, calls: usize) {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let pair = runtime.block_on(nodes::pair(|| Limiter::builder(AMPLE)));
    let [plans, _of_peer] = pair.each_ref().map(Plans::ample);
    pair.iter().for_each(|node| runtime.block_on(node.ready()));

    let route = || Router::new().route("/", get(|| async { "hello" }));
    let ours = || RateLimitLayer::limits(plans.limits()).keep_body();
    let theirs = || GovernorConfigBuilder::default().per_second(1).burst_size(BURST).key_extractor(ById);
    let silent = || GovernorLayer::new(theirs().finish().expect("a valid quota"));
    let with_headers = || GovernorLayer::new(theirs().use_headers().finish().expect("a valid quota"));
    let routers = [
        route(),
        route().layer(ours().headers([])),
        route().layer(ours().headers([HeaderStyle::XRateLimit])),
        route().layer(ours()),
        route().layer(silent()).layer(silent()),
        route().layer(with_headers()).layer(with_headers()),
    ];
    let routers = routers.map(|router| router.with_state(()));
    for threads in [1, 2] {
        let runtime = runtime.handle();
        let mut contestants = routers.each_ref().map(|router| -> Contestant<'_, f64> {
            Box::new(move || measure(router, Body::empty, runtime, threads, calls))
        });
        let measured = interleave(options.rounds() * SLICES / 2, &mut contestants);
        let median = |contestant| measured.median(contestant, |nanos| *nanos);
        println!("ns per request under a paid plan, on each of {threads} threads; without a limit {:.0} ns", median(0));
        println!("headers       | peerlimit | two tower_governors | peerlimit / tower_governor");
        for (name, ours, theirs) in [("none", 1, 4), ("x-ratelimit", 2, 5), ("draft", 3, 5)] {
            let ratio = measured.ratio(ours, theirs, |nanos| *nanos);
            println!("{name:13} | {:9.0} | {:19.0} | {ratio:.2}", median(ours), median(theirs));
        }
    }
}

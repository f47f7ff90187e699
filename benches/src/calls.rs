//! The calls beside the plain decision. `decide` times them, and `instructions` counts their instructions.

use std::{
    hint::black_box,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use peerlimit::{Limiter, Quota, RateLimiter as _, Rules, Scope, Window};

use crate::futures::now;

/// Makes one call for a key, and returns whether it has the expected result.
pub type Call = Box<dyn Fn(&String) -> bool + Sync>;
/// Prepares a call for these keys, on a node that has a secret and a peer.
pub type Prepare = fn(&Limiter, &[String]) -> Call;

/// A quota that admits every request. The bucket refills too slowly to get full again.
pub const AMPLE: Quota = Quota::per_second(1).burst(300_000_000);
const DAY: Duration = Duration::from_secs(86_400);
/// More than a limiter has room for by default.
const FLOOD: u64 = 1_400_000;

pub const CALLS: &[(&str, Prepare)] = &[
    ("new-key-when-full", |_, _| new_key_when_full()),
    ("check-all-of-two", |node, _| check_all::<2>(node)),
    ("check-all-of-eight", |node, _| check_all::<8>(node)),
    ("until-ready", |node, _| on(node.scope("api", AMPLE), |api, key| now(api.until_ready(key)).is_ok())),
    #[cfg(feature = "layer")]
    ("x-forwarded-for", |_, _| address("x-forwarded-for", "198.51.100.23, 10.4.5.6")),
    #[cfg(feature = "layer")]
    ("forwarded", |_, _| {
        address("forwarded", "for=198.51.100.23;proto=https;host=example.org, for=10.4.5.6;proto=http")
    }),
    ("locked-out", |node, keys| {
        let api = with_rules(node, Quota::per_hour(1), Rules::new().lockout(DAY));
        assert!(keys.iter().all(|key| api.allow(key)));
        on(api, |api, key| !black_box(api.check(key)).allowed)
    }),
    ("banned", |node, keys| {
        let api = with_rules(node, AMPLE, Rules::new().longest_ban(DAY));
        keys.iter().for_each(|key| api.ban(key, DAY).expect("room for the ban"));
        on(api, |api, key| !black_box(api.check(key)).allowed)
    }),
    ("reserve-and-settle", |node, _| {
        on(node.scope("api", AMPLE), |api, key| {
            let Ok((decision, reservation)) = now(api.reserve(key.as_bytes(), 500));
            now(reservation.settle(120));
            decision.allowed
        })
    }),
    ("local-slot", |_, _| on(Limiter::local(AMPLE).in_flight("jobs", 9), |jobs, key| now(jobs.acquire(key)).is_ok())),
    ("key-rule", |node, keys| {
        let rules = keys.iter().fold(Rules::new().plan("pro", AMPLE), |rules, key| rules.assign(key, "pro"));
        on(with_rules(node, AMPLE, rules), |api, key| black_box(api.check(key)).allowed)
    }),
    ("usage", |node, keys| {
        let month = Quota::per_calendar(Quota::MAX_BURST, Window::Month);
        on(used(node.scope("api", month), keys), |api, key| black_box(api.usage(key)).limit != 0)
    }),
    ("peek", |node, keys| on(used(node.scope("api", AMPLE), keys), |api, key| black_box(api.peek(key)).allowed)),
];

fn on<H: Sync + 'static>(handle: H, call: impl Fn(&H, &String) -> bool + Sync + 'static) -> Call {
    Box::new(move |key| call(&handle, key))
}

fn with_rules(node: &Limiter, quota: Quota, rules: Rules) -> Scope {
    let api = node.scope("api", quota);
    api.set_rules(rules).expect("valid rules");
    api
}

fn used(scope: Scope, keys: &[String]) -> Scope {
    keys.iter().for_each(|key| scope.charge(key, 2));
    scope
}

/// The limiter is local, because a node evicts no bucket before it has published the bucket's permits.
fn new_key_when_full() -> Call {
    let limiter = Limiter::local(Quota::per_hour(9));
    (0..FLOOD).for_each(|number| _ = limiter.allow(number.to_le_bytes()));
    on((limiter, AtomicU64::new(FLOOD)), |(limiter, next), _| limiter.allow(next.fetch_add(1, Relaxed).to_le_bytes()))
}

fn check_all<const N: usize>(node: &Limiter) -> Call {
    let scopes: [Scope; N] = std::array::from_fn(|at| node.scope(&format!("limit{at}"), AMPLE));
    on((node.clone(), scopes), |(node, scopes), key| {
        black_box(node.check_all(&scopes.each_ref().map(|scope| (scope, key)))).allowed
    })
}

/// Finds the client behind two trusted proxies.
#[cfg(feature = "layer")]
fn address(field: &'static str, value: &'static str) -> Call {
    use peerlimit::http::{
        RequestHead,
        key::{self, KeyExtractor as _, KeyWriter, TrustedProxies},
    };

    let proxies = TrustedProxies::networks(["10.0.0.0/8"]).expect("a valid network");
    let client = key::peer_addr().behind_header(proxies, http::HeaderName::from_static(field));
    let request = http::Request::get("/").header("host", "example.org").header("accept", "*/*").header(field, value);
    let request = request.extension(key::PeerAddr(([10, 1, 2, 3], 4711).into())).body(()).expect("a valid request");
    on((client, request), |(client, request), _| {
        let mut key = KeyWriter::new();
        client.extract(&RequestHead::of(black_box(request)), &mut key).is_ok() && key.as_bytes() == [198, 51, 100, 23]
    })
}

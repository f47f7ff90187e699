//! Tests `Limit::from_extension` for customers, and `or` for guests.

use http::Request;
use peerlimit::{
    Configured, DynRateLimiter, Limiter, ManualClock, Quota, Rules, Scope,
    http::{
        Limit, Limits, MissingKey, OnError, RateLimitLayer,
        key::{self, KeyExtractor},
    },
    keys,
};
use peerlimit_testkit::http::{Body, Store, behind, request, send};

#[derive(Clone, Copy)]
struct Customer {
    id: u64,
    plan: &'static str,
}

const ANN: Option<Customer> = Some(Customer { id: 1, plan: "free" });
const BOB: Option<Customer> = Some(Customer { id: 2, plan: "pro" });
const UNKNOWN_PLAN: Option<Customer> = Some(Customer { id: 3, plan: "gold" });
const GUEST: Option<Customer> = None;

/// Returns a scope with this limit by default and in the plan `free`, and with twice as much in `pro`.
fn scope(limit: u64) -> Scope {
    let scope = Limiter::local_with_clock(Quota::per_day(1), ManualClock::new()).scope("api", Quota::per_day(limit));
    scope.set_rules(Rules::new().plan("free", Quota::per_day(limit)).plan("pro", Quota::per_day(2 * limit))).unwrap();
    scope
}

fn by_plan(scope: &Scope) -> Limit<Configured, impl KeyExtractor + Clone + use<>> {
    let handle = Configured::from(scope.exact());
    Limit::from_extension(move |customer: &Customer| Ok((handle.plan(customer.plan)?, keys::number(customer.id))))
}

fn by_key<K: KeyExtractor>(limit: u64, key: K) -> Limit<Configured, K> {
    Limit::new(scope(limit).into(), key)
}

fn request_of(caller: Option<Customer>, fields: &[(&str, &str)]) -> Request<Body> {
    let mut request = request(fields);
    if let Some(customer) = caller {
        request.extensions_mut().insert(customer);
    }
    request
}

/// Sends 20 requests for each caller. Returns how many pass, and the last status.
async fn bursts<const N: usize>(limits: impl Limits, callers: [Option<Customer>; N]) -> [(usize, u16); N] {
    let (service, _) = behind(&RateLimitLayer::limits(limits).on_error(OnError::Refuse));
    let mut results = [(0, 0); N];
    for (caller, (passed, last)) in callers.into_iter().zip(&mut results) {
        for _ in 0..20 {
            *last = send(&service, request_of(caller, &[])).await.status;
            *passed += usize::from(*last == 200);
        }
    }
    results
}

#[tokio::test]
async fn each_customer_gets_its_plan_under_its_own_key() {
    let month = scope(100);
    let limits = by_plan(&month).cost(|_| 2).and(by_plan(&scope(5)));
    assert_eq!(bursts(limits, [ANN, BOB]).await, [(5, 429), (10, 429)]);
    assert_eq!(month.plan("free").unwrap().usage(keys::number(1)).used, 10);
}

#[tokio::test]
async fn missing_customer_or_unknown_plan_lifts_no_limit() {
    let limit = by_plan(&scope(5));
    let callers = [GUEST, UNKNOWN_PLAN];
    assert_eq!(bursts(limit.clone(), callers).await, [(0, 401), (0, 500)]);
    assert_eq!(bursts(limit.clone().missing_key(MissingKey::Share), callers).await, [(0, 401), (0, 500)]);
    assert_eq!(bursts(limit.missing_key(MissingKey::Exempt), callers).await, [(20, 200), (0, 500)]);
}

#[tokio::test]
async fn refusals_have_grpc_forms_and_hide_the_error() {
    let (service, _) = behind(&RateLimitLayer::limits(by_plan(&scope(5))));
    for (caller, code) in [(GUEST, "16"), (UNKNOWN_PLAN, "13")] {
        let grpc = send(&service, request_of(caller, &[("content-type", "application/grpc")])).await;
        assert_eq!((grpc.status, grpc.field("grpc-status")), (200, code));
        let http = send(&service, request_of(caller, &[])).await;
        assert!(!format!("{grpc:?} {http:?}").contains("gold"));
    }
}

#[tokio::test]
async fn only_guests_get_the_quota_of_guests() {
    let limits = by_plan(&scope(5)).and(by_plan(&scope(9))).or(by_key(3, key::same()));
    assert_eq!(bursts(limits, [ANN, UNKNOWN_PLAN, GUEST, BOB]).await, [(5, 429), (0, 500), (3, 429), (10, 429)]);
}

#[tokio::test]
async fn or_replaces_its_whole_left_side_and_nothing_else() {
    let all = |limit| by_key(limit, key::same());
    let customers = || by_plan(&scope(9));
    let skipped = || Limit::resolve(|_| None, key::same());
    assert_eq!(bursts(all(1).and(customers()).or(all(3)), [GUEST]).await, [(3, 429)]);
    assert_eq!(bursts(all(2).and(customers().or(all(3))), [GUEST]).await, [(2, 429)]);
    assert_eq!(bursts(all(9).and(skipped().or(all(3))), [GUEST]).await, [(3, 429)]);
    assert_eq!(bursts(customers().and(skipped()).or(all(3)), [ANN]).await, [(9, 429)]);
    assert_eq!(bursts(by_key(9, key::query("id")).or(customers()), [GUEST]).await, [(0, 401)]);
}

#[tokio::test]
async fn server_error_does_not_fall_through() {
    assert_eq!(bursts(by_key(9, key::peer_addr()).or(by_key(3, key::same())), [GUEST]).await, [(0, 500)]);
    let store = Store::new(Limiter::local(Quota::per_day(9)));
    store.fail(true);
    let guests = Limit::new(DynRateLimiter::new(scope(3)), key::same());
    assert_eq!(bursts(Limit::new(DynRateLimiter::new(store), key::same()).or(guests), [ANN]).await, [(0, 503)]);
}

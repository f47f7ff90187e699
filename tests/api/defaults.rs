//! What the shortest program gets: each limit here has only the settings that it cannot do without.

use std::time::Duration;

use http::{HeaderName, Method, Request};
use peerlimit::{
    Configured, DynRateLimiter, Limiter, OnTimeout, Quota, RateLimiter, Reason, Rules, Wait, WaitError,
    config::Config,
    http::{Limit, OnError, RateLimitLayer, key},
    stores::failover::Failover,
};
use peerlimit_testkit::{
    http::{Body, Handler, Store, behind, request, send},
    log::Log,
    virtual_net::{Network, Process, network},
};
use tokio::{task::JoinSet, time::sleep};
use tower::Layer as _;
use tower_http::cors::CorsLayer;

const MS: fn(u64) -> Duration = Duration::from_millis;

async fn cluster(network: &Network) -> ([Limiter; 3], [Process; 3]) {
    network.settled_cluster(|| Limiter::builder(Quota::per_day(5))).await
}

fn by_user() -> impl key::KeyExtractor + Clone {
    key::header(HeaderName::from_static("x-user"))
}

/// Sends one request of each of 30 users at once. Returns the statuses that occur.
async fn statuses<L>(limiter: L, on_error: Option<OnError>) -> Vec<u16>
where
    L: RateLimiter + Clone + Send + Sync + 'static,
{
    let layer = RateLimitLayer::new(limiter, by_user());
    let (service, _) = behind(&on_error.map_or(layer.clone(), |on_error| layer.on_error(on_error)));
    let ask = |user: u8| {
        let service = service.clone();
        async move { send(&service, request(&[("x-user", &user.to_string())])).await.status }
    };
    let mut statuses = (0..30).map(ask).collect::<JoinSet<_>>().join_all().await;
    statuses.sort_unstable();
    statuses.dedup();
    statuses
}

#[tokio::test(start_paused = true)]
async fn layer_fails_closed_with_its_scope_unless_the_program_chooses_otherwise() {
    let (nodes, processes) = cluster(&network()).await;
    let [limit, ..] = nodes.each_ref().map(|node| node.default_scope().exact().on_timeout(OnTimeout::Fail));
    sleep(MS(3_000)).await;
    processes[2].vanish();
    assert_eq!(statuses(limit.clone(), None).await, [200, 503]);
    assert_eq!(statuses(DynRateLimiter::new(DynRateLimiter::new(limit.clone())), None).await, [200, 503]);
    assert_eq!(statuses(limit, Some(OnError::Pass)).await, [200]);
}

fn preflight(fields: &[(&str, &str)]) -> Request<Body> {
    let mut request = request(&[&[("origin", "null"), ("access-control-request-method", "PUT")], fields].concat());
    *request.method_mut() = Method::OPTIONS;
    request
}

#[tokio::test]
async fn request_that_poses_as_a_preflight_counts() {
    let limiter = Limiter::local(Quota::per_day(10));
    limiter.default_scope().block("eve");
    let (service, handler) = behind(&RateLimitLayer::new(limiter.clone(), by_user()));
    for user in ["ann", "eve"].repeat(100) {
        send(&service, preflight(&[("x-user", user)])).await;
    }
    assert_eq!(handler.calls(), 10);
}

#[tokio::test]
async fn poser_gets_no_more_than_a_guest() {
    let limiter = Limiter::local(Quota::per_day(500));
    let [all, guests] = [limiter.default_scope().clone(), limiter.scope("guests", Quota::per_day(5))];
    let users = Limit::new(limiter.scope("users", Quota::per_day(50)), by_user());
    let limits = Limit::new(all, key::same()).and(users).or(Limit::new(guests, key::same()));
    let (service, handler) = behind(&RateLimitLayer::limits(limits));
    for _ in 0..20 {
        send(&service, preflight(&[])).await;
    }
    assert_eq!(handler.calls(), 5);
}

#[tokio::test]
async fn poser_pays_its_reservation_and_a_real_preflight_does_not() {
    let limiter = Limiter::local(Quota::per_day(1_000));
    let layer = RateLimitLayer::limits(Limit::new(limiter.clone(), by_user()).reserve(|_| 10));
    let work = tower::service_fn(async |request: Request<Body>| {
        request.extensions().get::<peerlimit::Reservation>().unwrap().settle(100).await;
        Ok::<_, std::convert::Infallible>(http::Response::new(Body::default()))
    });
    send(&layer.layer(work), preflight(&[("x-user", "eve")])).await;
    send(&layer.layer(CorsLayer::permissive().layer(work)), preflight(&[("x-user", "ann")])).await;
    assert_eq!(["eve", "ann"].map(|user| limiter.peek(user).remaining), [900, 1_000]);
}

#[tokio::test(start_paused = true)]
async fn browser_gets_all_its_calls_although_each_has_a_preflight() {
    let (nodes, _processes) = cluster(&network()).await;
    for (name, fields) in [("by address", &[("x-user", "ann")][..]), ("by token", &[])] {
        let services = nodes.each_ref().map(|node| {
            let scope = node.scope(name, Quota::per_day(10));
            scope.set_rules(Rules::new().lockout(MS(900_000))).unwrap();
            RateLimitLayer::new(scope.exact(), by_user()).layer(CorsLayer::permissive().layer(Handler::default()))
        });
        sleep(MS(3_000)).await;
        let call = |number: usize| {
            let (first, second) = (services[number % 3].clone(), services[(number + 1) % 3].clone());
            async move {
                let preflight = send(&first, preflight(fields)).await.status;
                (preflight, send(&second, request(&[("x-user", "ann")])).await.status)
            }
        };
        assert_eq!((0..10).map(call).collect::<JoinSet<_>>().join_all().await, [(200, 200); 10], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn default_timeouts_outlast_a_cpu_limit_and_distant_owners() {
    for (pause, delay) in [(300, 1), (0, 120)] {
        let network = network();
        let (nodes, processes) = cluster(&network).await;
        let limits = nodes.each_ref().map(|node| {
            let strict = node.scope("vouchers", Quota::per_day(1)).exact().on_timeout(OnTimeout::Refuse);
            (strict, node.in_flight("jobs", 1).on_timeout(OnTimeout::Refuse))
        });
        sleep(MS(3_000)).await;
        network.set_delay_millis(delay..=delay);
        let call = |user: u8| {
            let (strict, jobs) = limits[0].clone();
            async move {
                let (voucher, slot) = tokio::join!(strict.check([user]), jobs.acquire([user]));
                (voucher.unwrap().allowed, slot.is_ok())
            }
        };
        let calls = (0..12).map(call).collect::<JoinSet<_>>();
        processes[2].pause_for(MS(pause)).await;
        assert_eq!(calls.join_all().await, [(true, true); 12], "a pause of {pause} ms, a delay of {delay} ms");
    }
}

#[tokio::test]
async fn rules_of_a_file_apply_to_bearer_tokens_and_to_text() {
    let text = "quota = '1/d'\nblock = ['leaked']\nplans.pro = '3/d'\nassign.paying = 'pro'";
    let limiter = Limiter::local(Quota::per_day(1));
    limiter.apply(&Config::from_toml(text).unwrap()).unwrap();
    let (service, _) = behind(&RateLimitLayer::new(limiter.clone(), key::bearer_token()));
    for (token, quota) in [("leaked", 0), ("paying", 3), ("other", 1)] {
        let mut served = 0;
        for _ in 0..5 {
            let answer = send(&service, request(&[("authorization", &format!("Bearer {token}"))])).await;
            served += usize::from(answer.status == 200);
        }
        assert_eq!([served, (0..5).filter(|_| limiter.allow(token)).count()], [quota; 2], "{token}");
    }
}

#[test]
fn tokens_that_differ_only_as_text_keep_loading() {
    let limiter = Limiter::local(Quota::per_day(1));
    limiter.apply(&Config::from_toml("quota = '1/d'\nblock = ['ann ']\nexempt = ['ann']").unwrap()).unwrap();
    assert!(limiter.check("ann").exempt && !limiter.allow("ann "));
}

#[tokio::test]
async fn early_lockout_bans_a_key_that_has_spent_permits_elsewhere() {
    let limiter = Limiter::local(Quota::per_day(1_000));
    let users = limiter.scope("users", Quota::per_day(5));
    users.set_rules(Rules::new().lockout(MS(900_000))).unwrap();
    assert!(users.allow("eve"));
    let limits = Limit::new(users.exact(), by_user()).and(Limit::new(limiter.default_scope().exact(), key::same()));
    let (service, handler) = behind(&RateLimitLayer::limits(limits));
    for _ in 0..5 {
        send(&service, request(&[("x-user", "eve")])).await;
    }
    assert_eq!((handler.calls(), users.ban_left("eve").is_some()), (4, true));
}

#[tokio::test(start_paused = true)]
async fn lockout_before_another_limit_bans_a_flooder_but_no_user_without_an_admission() {
    let (nodes, _processes) = cluster(&network()).await;
    let limits = nodes.each_ref().map(|node| {
        let users = node.scope("users", Quota::per_day(5));
        users.set_rules(Rules::new().lockout(MS(900_000))).unwrap();
        [users, node.scope("teams", Quota::per_day(5))].map(|scope| scope.exact())
    });
    sleep(MS(3_000)).await;
    let ask = |user: &'static str, turn: usize| {
        let [users, teams] = limits[turn % 3].clone();
        let limits = Limit::new(users, by_user()).and(Limit::new(teams, key::same()));
        async move { send(&behind(&RateLimitLayer::limits(limits)).0, request(&[("x-user", user)])).await.status }
    };
    // Eve spends both limits, and goes on.
    for turn in 0..7 {
        assert_eq!(ask("eve", turn).await, if turn < 5 { 200 } else { 429 });
        sleep(MS(300)).await;
    }
    assert_eq!((0..10).map(|turn| ask("ann", turn)).collect::<JoinSet<_>>().join_all().await, [429; 10]);
    sleep(MS(1_000)).await;
    assert_eq!(["eve", "ann"].map(|user| limits[0][0].scope().ban_left(user).is_some()), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn layer_on_a_limiter_or_a_scope_follows_a_file_that_says_exact() {
    let (nodes, processes) = cluster(&network()).await;
    let text = "quota = '5/d'\nexact = true\nscopes.api = { quota = '5/d', exact.on_timeout = 'fail' }";
    nodes.iter().for_each(|node| node.apply(&Config::from_toml(text).unwrap()).unwrap());
    sleep(MS(3_000)).await;
    let scopes = nodes.each_ref().map(|node| node.existing_scope("api").unwrap());
    let mut calls = JoinSet::new();
    for (node, scope) in nodes.iter().zip(&scopes).cycle().take(60) {
        let (alone, _) = behind(&RateLimitLayer::new(node.clone(), key::same()));
        let roomy = Limit::new(node.scope("roomy", Quota::per_day(1_000)), key::same());
        let (second, _) = behind(&RateLimitLayer::limits(roomy.and(Limit::new(scope.clone(), key::same()))));
        calls.spawn(async move { (0, send(&alone, request(&[])).await.status) });
        calls.spawn(async move { (1, send(&second, request(&[])).await.status) });
    }
    let answers = calls.join_all().await;
    assert_eq!([0, 1].map(|layer| answers.iter().filter(|answer| **answer == (layer, 200)).count()), [5, 5]);

    let (_, reservation) = scopes[0].reserve(b"ann", 4).await.unwrap();
    reservation.settle(1).await;
    assert_eq!(RateLimiter::peek(&scopes[1], b"ann").await.unwrap().remaining, 4);

    processes[2].vanish();
    assert_eq!(statuses(scopes[0].clone(), None).await, [200, 429]);
    let decisions = (0..30).map(|user| scopes[0].decide(&[user], 1)).collect::<JoinSet<_>>().join_all().await;
    assert!(decisions.iter().any(|decision| decision.unwrap().reason() == Some(Reason::OwnerTimeout)));
}

#[tokio::test]
async fn request_has_at_most_4096_limits() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let limiter = Limiter::local(Quota::per_day(5));
    let scope = limiter.default_scope();
    let limits = Vec::from_iter((0..=4_096_u32).map(|key| (scope, key.to_be_bytes(), 1)));
    assert!(limiter.check_all_n(&limits).is_impossible());
    assert!(matches!(limiter.until_all_ready(&limits, Wait::FOREVER).await, Err(WaitError::Impossible { .. })));
    for handle in [Configured::from(scope.clone()), scope.exact().into()] {
        let limits = Vec::from_iter(limits.iter().map(|(_, key, _)| (&handle, key)));
        assert!(Configured::check_all(&limits).await.unwrap().is_impossible());
    }
    assert_eq!(log.text().matches("a request has 4097 limits, must have at most 4096").count(), 1);
    assert_eq!(limiter.check_all_n(&limits[1..]).remaining, 4);
}

#[test]
#[ignore = "takes seconds, and hundreds of megabytes"]
fn file_of_brackets_dots_or_commas_is_rejected_before_it_fills_the_memory() {
    for junk in ["[", "a.", "1,"] {
        let text = format!("peers = [{}]", junk.repeat(13_000_000 / junk.len()));
        let error = Config::from_toml(&text).unwrap_err().to_string();
        assert!(error.contains("more than 13000000 tokens of TOML"), "{error}");
    }
    // The parser would hold the whole inner bracket, and find its fault only then.
    let error = Config::from_yaml(&format!("peers: [[{} \"", "1,".repeat(4_100_000))).unwrap_err().to_string();
    assert!(error.contains("more than 4000000 names and values"), "{error}");
}

#[test]
#[ignore = "takes seconds, and hundreds of megabytes"]
fn file_with_a_million_keys_loads() {
    let keys: String = (0..1_000_000).map(|key| format!("k{key} = 'pro'\n")).collect();
    let limiter = Limiter::local(Quota::per_day(1));
    limiter.apply(&Config::from_toml(&format!("quota = '1/d'\nplans.pro = '3/d'\n[assign]\n{keys}")).unwrap()).unwrap();
    assert_eq!(limiter.peek(key::of::bearer_token("k999999")).limit, 3);
}

#[tokio::test(start_paused = true)]
async fn warning_of_an_in_flight_limit_names_the_limit_the_effect_and_the_remedy() {
    let log = Log::default();
    let _capture = log.capture_thread();
    let (nodes, processes) = cluster(&network()).await;
    let [limits, ..] = nodes
        .each_ref()
        .map(|node| [node.in_flight("exports", 1), node.in_flight("models", 1).on_timeout(OnTimeout::Refuse)]);
    sleep(MS(3_000)).await;
    processes[2].vanish();
    let calls = (0..60).map(|user| limits[usize::from(user % 2)].acquire([user]));
    let _slots = calls.collect::<JoinSet<_>>().join_all().await;
    sleep(MS(1_000)).await;
    let text = log.text();
    let warnings = Vec::from_iter(text.lines().filter(|line| line.contains("in_flight_trouble")));
    for parts in [["\"exports\"", "each node may grant the whole limit"], ["\"models\"", "granting no slot"]] {
        let is_whole = |line: &&&str| parts.iter().all(|part| line.contains(part)) && line.contains("remedy=");
        assert_eq!((warnings.iter().filter(is_whole).count(), warnings.len()), (1, 2), "{text}");
    }
}

/// A user with a lockout at 10 sends 15 requests at once, while the team has 7 permits left.
#[tokio::test(start_paused = true)]
async fn burst_that_a_later_limit_cuts_short_starts_no_early_lockout() {
    for seed in 0..20 {
        let network = Network::new(seed);
        let (nodes, _hosts) = cluster(&network).await;
        let services = nodes.each_ref().map(|node| {
            let users = node.scope("users", Quota::per_day(10));
            users.set_rules(Rules::new().lockout(MS(900_000))).unwrap();
            let [user, team] = [users, node.scope("teams", Quota::per_day(7))].map(|scope| scope.exact());
            behind(&RateLimitLayer::limits(Limit::new(user, key::same()).and(Limit::new(team, key::same())))).0
        });
        sleep(MS(4_000)).await;
        let ask = async |service| send(&service, request(&[])).await.status;
        let statuses = services.iter().cycle().take(15).cloned().map(ask).collect::<JoinSet<_>>().join_all().await;
        assert_eq!(statuses.iter().filter(|status| **status == 200).count(), 7, "seed {seed}");
        sleep(MS(1_000)).await;
        assert_eq!(nodes[0].existing_scope("users").unwrap().ban_left(""), None, "seed {seed}");
    }
}

#[tokio::test]
async fn refusal_that_starts_an_early_lockout_counts_once() {
    let [users, teams] = [5, 99].map(|count| Limiter::local(Quota::per_day(count)).default_scope().clone());
    users.set_rules(Rules::new().lockout(MS(900_000))).unwrap();
    assert!(users.check_n("", 5).allowed);
    let limits = Limit::new(users.clone(), key::same()).and(Limit::new(teams, key::same()));
    assert_eq!(send(&behind(&RateLimitLayer::limits(limits)).0, request(&[])).await.status, 429);
    assert_eq!((users.ban_left("").is_some(), users.stats().refused), (true, 1));
}

#[tokio::test(start_paused = true)]
async fn wait_that_times_out_at_its_owner_is_no_refusal_in_the_stats() {
    let network = network();
    let (nodes, _hosts) = cluster(&network).await;
    let exact = nodes[0].default_scope().exact().on_timeout(OnTimeout::Fail);
    nodes[0].close().await;
    assert!(matches!(exact.until_ready("ann").await, Err(WaitError::OwnerTimeout(_))));
    assert_eq!(exact.scope().stats().refused, 0);
}

#[tokio::test(start_paused = true)]
async fn failover_whose_fallback_fails_closed_refuses_while_both_are_unreachable() {
    let policies = [(OnTimeout::Refuse, [503, 429]), (OnTimeout::Fail, [503, 503]), (OnTimeout::Decide, [200, 200])];
    for (on_timeout, expected) in policies {
        // The first timeout ends before that of the fallback, and the second one after it.
        for (timeout, expected) in [MS(50), MS(5_000)].into_iter().zip(expected) {
            let network = network();
            let (nodes, hosts) = cluster(&network).await;
            let [fallback, ..] = nodes.each_ref().map(|node| node.default_scope().exact().on_timeout(on_timeout));
            sleep(MS(4_000)).await;
            let store = Store::new(Limiter::local(Quota::per_day(5)));
            store.fail(true);
            let failover = Failover::builder(store, fallback).timeout(timeout).build().unwrap();
            network.partition(&[&hosts[0]]);
            assert_eq!(statuses(failover, None).await, [expected], "{on_timeout:?} within {timeout:?}");
        }
    }
}

/// Two nodes wait for ten calls a second, for three seconds. The loops ignore their errors.
#[tokio::test(start_paused = true)]
async fn waiters_of_a_closed_node_get_no_permits_and_keep_their_pace() {
    let network = network();
    let (nodes, _hosts) = cluster(&network).await;
    let scopes = nodes.each_ref().map(|node| node.scope("partner", Quota::per_second(10).burst(1)));
    let work = async |limit: Configured| {
        let mut results = Vec::new();
        let calls = async {
            loop {
                results.push(limit.until_ready("api").await);
            }
        };
        tokio::time::timeout(MS(3_050), calls).await.unwrap_err();
        results
    };
    nodes[0].close().await;
    let (closed, open) = tokio::join!(work(scopes[0].clone().into()), work(scopes[1].clone().into()));
    assert!(open.len() <= 31 && open.iter().all(Result::is_ok), "{open:?}");
    let exact = work(scopes[0].exact().into()).await;
    for results in [closed, exact] {
        assert!((28..=31).contains(&results.len()), "{results:?}");
        assert!(results.iter().all(|result| *result == Err(WaitError::Closed)), "{results:?}");
    }
    let local = Limiter::local(Quota::per_second(10));
    local.close().await;
    assert_eq!(local.until_ready("api").await, Ok(()));
}

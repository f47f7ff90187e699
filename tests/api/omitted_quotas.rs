//! Calls that omit the quota which other calls name for the key, on one node.

use std::time::Duration;

use peerlimit::{
    DynRateLimiter, Limiter, ManualClock, Quota, Rules, Scope, Window,
    config::Config,
    http::{ByResponse, RateLimitLayer, key},
};
use peerlimit_testkit::{
    http::{behind, request, send},
    log::Log,
};

use super::own_quotas::scope;

const SECOND: Duration = Duration::from_secs(1);
const PLACEHOLDER: Quota = Quota::per_second(100);
const DAILY: Quota = Quota::per_day(1_000);
const MONTHLY: Quota = Quota::per_calendar(1_000, Window::Month);

#[test]
fn plain_charges_do_not_lift_the_limit() {
    let (api, clock) = scope(PLACEHOLDER);
    let mut used = 0;
    for _ in 0..3_600 {
        if api.with_quota(DAILY).unwrap().allow("acme") {
            api.charge("acme", 9);
            used += 10;
        }
        clock.advance(SECOND);
    }
    assert_eq!(used, 1_050);
}

#[test]
fn plain_charges_count_in_full_under_an_idle_plan() {
    for of_scope in [PLACEHOLDER, Quota::per_day(250)] {
        let (api, clock) = scope(of_scope);
        let plan = api.with_quota(Quota::per_day(100_000)).unwrap();
        assert!(plan.allow("acme"));
        clock.advance(10 * SECOND);
        (0..30).for_each(|_| api.charge("acme", 100));
        assert_eq!(plan.usage("acme").used, 3_000, "{of_scope}");
    }
}

#[test]
fn suspended_scope_keeps_its_rate_and_counts() {
    let (api, clock) = scope(DAILY);
    assert!(api.check_n("acme", 1_000).allowed);
    api.set_quota(PLACEHOLDER.refuse_all());
    clock.advance(87 * SECOND);
    assert!(api.check("acme").is_impossible());
    api.set_quota(DAILY);
    assert_eq!(api.usage("acme").used, 999);
}

#[test]
fn refusing_scope_refuses_plain_calls_and_warns_once() {
    let calls: [fn(&Scope, &str); 5] = [
        |api, key| assert!(api.check(key).is_impossible()),
        |api, key| assert!(api.check_many(&[key])[0].is_impossible()),
        |api, key| assert!(api.check_keeping(key, 1, 1).is_impossible()),
        |api, key| assert!(api.starting_on(1).unwrap().check(key).is_impossible()),
        |api, key| api.charge(key, 0),
    ];
    for (of_scope, quota) in [(PLACEHOLDER, DAILY), (PLACEHOLDER, MONTHLY), (MONTHLY, DAILY), (MONTHLY, MONTHLY)] {
        for call in calls {
            let (log, (api, clock)) = (Log::default(), scope(of_scope.refuse_all()));
            let _guard = log.capture_thread();
            call(&api, "acme");
            let named = api.with_quota(quota).unwrap();
            assert!(named.check_n("acme", 900).allowed && !api.peek("acme").allowed);
            assert!(!api.with_quota(quota.refuse_all()).unwrap().allow("acme"));
            assert_eq!(log.take(), "");
            for key in ["acme", "new"] {
                call(&api, key);
            }
            clock.advance(20 * SECOND);
            assert_eq!(["acme", "new"].map(|key| named.check(key).remaining), [99, 999], "{of_scope}, {quota}");
            let text = log.take();
            assert!(text.lines().count() == 1 && text.contains("names no quota"), "{text}");
        }
    }
}

#[test]
fn plain_request_warns_only_if_it_has_lifted_the_limit() {
    // After two hours, the 50 permits would have refilled anyway.
    for (of_scope, pause, warnings) in [(PLACEHOLDER, 3, 1), (PLACEHOLDER, 7_200, 0), (Quota::per_day(100), 3, 0)] {
        for names_plan in [false, true] {
            let (log, (api, clock)) = (Log::default(), scope(of_scope));
            api.set_rules(Rules::new().plan("daily", DAILY)).unwrap();
            let _guard = log.capture_thread();
            let named = if names_plan { api.plan("daily") } else { api.with_quota(DAILY) }.unwrap();
            assert!(named.check_n("acme", 50).allowed);
            assert_eq!(api.check("acme").remaining, 49);
            clock.advance(pause * SECOND);
            assert!(named.peek("acme").allowed && log.take().is_empty());
            assert!(named.allow("acme") && named.allow("acme"));
            assert_eq!(log.take().matches("keeps alternating").count(), warnings, "{of_scope}, {pause} s");
        }
    }
}

#[tokio::test]
async fn count_failures_applies_the_current_quota() {
    // A restored quota is like a peer's.
    for is_restored in [true, false] {
        let clock = ManualClock::new();
        let mut limiter = Limiter::local_with_clock(PLACEHOLDER, clock.clone());
        assert!(limiter.default_scope().with_quota(DAILY).unwrap().check_n("", 1_000).allowed);
        if is_restored {
            limiter = Limiter::builder(PLACEHOLDER)
                .restore(limiter.snapshot())
                .start_local_with_clock(clock.clone())
                .unwrap();
        }
        let layer = RateLimitLayer::new(DynRateLimiter::new(limiter), key::same());
        let (service, _) = behind(&layer.by_response(ByResponse::count_failures()));
        let refusal = send(&service, request(&[])).await;
        assert_eq!(refusal.status, 429);
        clock.advance(Duration::from_secs(refusal.field("retry-after").parse().unwrap()));
        assert_eq!(send(&service, request(&[])).await.status, 200, "restored: {is_restored}");
    }
}

#[test]
fn end_of_a_suspension_by_a_rule_leaves_the_key_spent() {
    for names_plan in [false, true] {
        let ((api, clock), rules) = (scope(PLACEHOLDER), || Rules::new().plan("daily", DAILY));
        api.set_rules(rules()).unwrap();
        let named = if names_plan { api.plan("daily") } else { api.with_quota(DAILY) }.unwrap();
        assert!(named.check_n("acme", 100).allowed);
        api.set_rules(rules().quota_for("acme", DAILY.refuse_all())).unwrap();
        api.set_rules(rules()).unwrap();
        clock.advance(5 * SECOND);
        assert_eq!(named.usage("acme").used, 100, "plan: {names_plan}");
    }
}

#[test]
fn scopes_of_a_file_without_quotas_serve_plans_and_refuse_other_calls() {
    let file =
        "[scopes.api.plans]\nday = '1000/d'\nmonth = '1000 per calendar month'\n[scopes.own.quotas]\nacme = '7/d'";
    let log = Log::default();
    let _capture = log.capture_thread_up_to(tracing::Level::WARN);
    let limiter = Limiter::local_with_clock(DAILY, ManualClock::new());
    limiter.apply(&Config::from_toml(file).unwrap()).unwrap();
    let [api, own] = ["api", "own"].map(|name| limiter.existing_scope(name).unwrap());
    for plan in ["day", "month"] {
        assert_eq!(api.plan(plan).unwrap().check_n(plan, 400).remaining, 600);
    }
    assert_eq!(own.check("acme").remaining, 6);
    assert_eq!(log.take(), "");
    for scope in [&api, &own, limiter.default_scope()] {
        assert!(scope.check("day").is_impossible() && scope.check("day").is_impossible());
        assert_eq!(log.take().matches("names no quota").count(), 1, "{scope:?}");
    }
    assert_eq!(api.plan("day").unwrap().usage("day").used, 400);
}

#[test]
fn settings_need_a_quota_wherever_no_key_would_have_one() {
    for valid in ["plans: {pro: 9/s}", "scopes: {api: 1/s}", "in_flight: {jobs: 2}"] {
        assert_eq!(Config::from_yaml(valid).unwrap().quota, Quota::REFUSE_ALL, "{valid}");
    }
    for (yaml, expected) in [
        ("cluster: shop", "quota: missing"),
        ("scopes: {}", "quota: missing"),
        ("block: [ann]\nscopes: {api: 1/s}", "quota: missing"),
        ("exact: true\nscopes: {api: 1/s}", "quota: missing"),
        ("quota:\nscopes: {api: 1/s}", "quota: the value is empty"),
        ("scopes: {api: {block: [ann], plans: {}}}", "scopes.api.quota: missing"),
    ] {
        let error = Config::from_yaml(yaml).unwrap_err().to_string();
        assert!(error.ends_with(expected), "{yaml}: {error}");
    }
}

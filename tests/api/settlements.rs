//! Settlements after a change of the rules, and calls without a plan in a scope without a quota, on one node.

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Call, Configured, Decider, Limiter, ManualClock, Quota, Rules, Scope, Window, config::Config};
use peerlimit_testkit::{changes::Nodes, log::Log, streams::yearly};

fn node() -> Nodes<impl Fn(&str, Quota) -> Vec<Configured>> {
    let limiter = Limiter::local(Quota::REFUSE_ALL);
    Nodes {
        create: move |name: &str, quota| vec![limiter.scope(name, quota).into()],
        delivery: Duration::from_millis(5),
    }
}

#[tokio::test]
async fn settlement_reaches_the_count_of_a_renamed_plan() {
    node().check_renamed_plans().await;
    node().check_renamed_plan_with_a_start().await;
    node().check_passing_rules().await;
}

#[tokio::test]
async fn calls_without_a_plan_reach_the_count_of_the_plans() {
    node().check_calls_without_a_plan().await;
}

#[tokio::test]
async fn exemption_of_the_admission_decides_on_its_settlement() {
    node().check_exemptions().await;
}

#[tokio::test]
async fn cost_above_the_estimate_counts_after_an_upgrade() {
    node().check_upgrades().await;
}

#[tokio::test]
async fn cost_above_the_estimate_undoes_no_downgrade() {
    node().check_downgrades().await;
    node().check_large_costs_after_downgrades().await;
}

#[tokio::test]
async fn excess_of_a_renamed_plan_counts_after_its_estimate_has_expired() {
    for quota in [Quota::per_second(100).burst(100_000), Quota::per_fixed(100_000, Duration::from_secs(20))] {
        let (clock, log) = (ManualClock::new(), Log::default());
        let _capturing = log.capture_thread_up_to(tracing::Level::WARN);
        let api = Limiter::local_with_clock(Quota::REFUSE_ALL, clock.clone()).default_scope().clone();
        let rules = |name| Rules::new().plan("free", Quota::per_day(10)).plan(name, quota);
        api.set_rules(rules("pro")).unwrap();
        let (_, reservation) = Configured::from(api.plan("pro").unwrap()).reserve("ann", 500).await.unwrap();
        clock.advance(Duration::from_secs(21));
        api.set_rules(rules("team")).unwrap();
        reservation.settle(50_000).await;
        assert_eq!((api.plan("team").unwrap().usage("ann").used, log.take()), (49_500, String::new()), "{quota}");
    }
}

#[test]
fn reservation_that_is_never_polled_costs_nothing() {
    let api = Limiter::local(yearly(100)).default_scope().clone();
    drop(Configured::from(api.clone()).reserve("ann", 50));
    assert_eq!(api.usage("ann").used, 0);
}

#[test]
fn refund_of_an_exempt_admission_frees_no_permits() {
    let api = Limiter::local(yearly(100)).default_scope().clone();
    api.charge("ann", 40);
    api.exempt("ann");
    let admission = api.check_n("ann", 30);
    api.release("ann");
    let _state = api.answer_now(b"ann", Call::refund_after(30, admission, Duration::ZERO)).unwrap().unwrap();
    assert_eq!(api.usage("ann").used, 40);
}

#[tokio::test]
async fn file_without_a_quota_follows_the_window_of_its_plans() {
    let file = |window| Config::from_toml(&format!("[scopes.tokens]\nplans.pro = '900 per {window}'")).unwrap();
    let limiter = Limiter::local(Quota::REFUSE_ALL);
    let log = Log::default();
    let _capturing = log.capture_thread_up_to(tracing::Level::WARN);
    for (window, cost) in [("calendar year", 6), ("sliding 1d", 7), ("365d", 8)] {
        limiter.apply(&file(window)).unwrap();
        let tokens = limiter.configured("tokens").unwrap();
        assert!(tokens.plan("pro").unwrap().check_n("ann", cost).await.unwrap().allowed);
        assert_eq!(tokens.usage("ann").await.unwrap().used, cost, "{window}");
        tokens.reset("ann").await.unwrap();
        assert_eq!(tokens.plan("pro").unwrap().usage("ann").await.unwrap().used, 0, "{window}");
    }
    assert_eq!(log.take(), "");
    assert!(!limiter.configured("tokens").unwrap().check("ann").await.unwrap().allowed);
    assert!(log.take().contains("a request or charge names no quota"));
}

/// Returns the warnings of each kind of call without a plan, which is made twice, and follows `prepare`.
async fn warnings_without_a_plan(of_scope: Quota, rules: &Rules, prepare: impl Fn(&Scope)) -> Vec<String> {
    let mut warnings = Vec::new();
    for (call, is_exact) in ["reset", "refund", "usage"].into_iter().flat_map(|call| [(call, false), (call, true)]) {
        let scope = Limiter::local(of_scope).default_scope().clone();
        scope.set_rules(rules.clone()).unwrap();
        let log = Log::default();
        let _capturing = log.capture_thread_up_to(tracing::Level::WARN);
        prepare(&scope);
        let limit = if is_exact { Configured::from(scope.exact()) } else { scope.into() };
        for _ in 0..2 {
            match call {
                "reset" => limit.reset("ann").await.unwrap(),
                "refund" => _ = limit.refund("ann", 1).await.unwrap(),
                _ => _ = limit.usage("ann").await.unwrap(),
            }
        }
        warnings.extend(log.take().lines().map(String::from));
    }
    warnings
}

#[tokio::test]
async fn call_that_cannot_find_its_count_warns_once_with_the_cause() {
    let pro = Rules::new().plan("pro", Quota::per_fixed_months(900, 1));
    let daily = Quota::per_calendar(9, Window::Day);
    let mixed = [daily, Quota::per_day(9)].map(|free| (Quota::REFUSE_ALL, pro.clone().plan("free", free)));
    for (of_scope, rules) in mixed.iter().chain([&(daily.refuse_all(), pro.clone())]) {
        let warnings = warnings_without_a_plan(*of_scope, rules, |_| {}).await;
        assert_eq!(warnings.len(), 6, "{warnings:?}");
        assert!(warnings.iter().all(|warning| warning.contains("differ in their windows")), "{warnings:?}");
    }
    let request = |scope: &Scope| assert!(scope.with_quota(daily).unwrap().allow("ann"));
    let warnings = warnings_without_a_plan(Quota::REFUSE_ALL, &Rules::new(), request).await;
    assert_eq!(warnings.iter().filter(|warning| warning.contains("use `with_quota`")).count(), 6, "{warnings:?}");
    let start = UNIX_EPOCH + Duration::from_hours(100);
    let request = |scope: &Scope| assert!(scope.plan("pro").unwrap().starting_at(start).unwrap().allow("ann"));
    let warnings = warnings_without_a_plan(Quota::REFUSE_ALL, &pro, request).await;
    assert_eq!(warnings.len(), 6, "{warnings:?}");
    assert!(warnings.iter().all(|warning| warning.contains("names no start")), "{warnings:?}");
}

#[tokio::test]
async fn call_that_finds_its_count_does_not_warn() {
    let plans = |free, pro| Rules::new().plan("free", free).plan("pro", pro);
    let mixed = plans(Quota::per_day(9), yearly(900));
    for (of_scope, rules) in [
        (Quota::REFUSE_ALL, plans(yearly(9), yearly(900))),
        (Quota::REFUSE_ALL, plans(Quota::per_day(9), Quota::per_minute(9))),
        (yearly(1).refuse_all(), plans(yearly(9), yearly(900))),
        (Quota::REFUSE_ALL, mixed.clone().assign("ann", "pro")),
        (Quota::per_day(3), mixed),
    ] {
        assert_eq!(warnings_without_a_plan(of_scope, &rules, |_| {}).await, [""; 0], "{rules:?}");
    }
}

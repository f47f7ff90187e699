//! The numbers of a scope's decisions, without a recorder.

use peerlimit::{Limiter, ManualClock, Quota, RateLimiter as _, Rules, Scope, ScopeStats, Window};

const MONTHLY: Quota = Quota::per_calendar(10, Window::Month);

fn scope(quota: Quota) -> Scope {
    Limiter::local_with_clock(quota, ManualClock::new()).scope("api", quota)
}

fn numbers(stats: ScopeStats) -> [u64; 4] {
    [stats.allowed, stats.refused, stats.shadow_refused, stats.exempt]
}

#[tokio::test]
async fn each_request_counts_once_under_its_outcome() {
    for quota in [Quota::per_day(10), MONTHLY, "10 per sliding 15m".parse().unwrap()] {
        let api = scope(quota);
        api.reserve(b"ann", 5).await.unwrap().1.settle(8).await;
        api.refund("ann", 1);
        api.charge("ann", 3);
        assert!(!api.peek("ann").allowed);
        assert!(!api.allow("ann") && !api.exact().check("ann").await.unwrap().allowed);
        api.set_shadow(true);
        api.exempt("probe");
        assert!((0..3).all(|_| api.allow("ann")) && (0..4).all(|_| api.allow("probe")));
        assert_eq!(numbers(api.stats()), [1, 2, 3, 4], "{quota}");
        assert_eq!(api.exact().stats(), api.stats());
    }
}

#[test]
fn handle_of_a_plan_has_only_its_requests_across_reloads() {
    let (api, rules) = (scope(MONTHLY), Rules::new().plan("pro", MONTHLY).assign("acme", "pro"));
    api.set_rules(rules.clone()).unwrap();
    assert!(api.allow("ann") && api.allow("acme") && api.plan("pro").unwrap().allow("bob"));
    api.set_rules(rules.block("abuser")).unwrap();
    assert_eq!(numbers(api.plan("pro").unwrap().stats()), [2, 0, 0, 0]);
    assert_eq!(numbers(api.with_limit(5).unwrap().stats()), [3, 0, 0, 0]);
}

#[test]
fn plan_that_returns_keeps_its_numbers() {
    let api = scope(MONTHLY);
    let rules = Rules::new().plan("pro", MONTHLY);
    let pro = || api.plan("pro").unwrap();
    let remove_and_restore = || {
        api.set_rules(Rules::new()).unwrap();
        assert!(api.plan("pro").is_err());
        api.set_rules(rules.clone()).unwrap();
    };
    api.set_rules(rules.clone()).unwrap();
    let kept = pro();
    assert!(kept.allow("ann"));
    remove_and_restore();
    assert!(kept.allow("ann"));
    drop(kept);
    remove_and_restore();
    assert_eq!(pro().stats().allowed, 2);
    assert_eq!(api.stats().allowed, 2);
}

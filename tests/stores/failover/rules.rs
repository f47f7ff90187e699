//! Tests the warning about rules that only the fallback has.

use std::time::Duration;

use peerlimit::{Limiter, Quota, RateLimiter as _, Rules, Scope, stores::failover::Failover};
use peerlimit_testkit::log::Log;

const HOUR: Duration = Duration::from_secs(3_600);

const RULES: [fn(&Scope); 6] = [
    |scope| scope.set_rules(Rules::new().quota_for("ann", Quota::per_day(3))).unwrap(),
    |scope| scope.block("ann"),
    |scope| scope.exempt("ann"),
    |scope| scope.set_rules(Rules::new().plan("pro", Quota::per_day(25)).assign("ann", "pro")).unwrap(),
    |scope| scope.set_rules(Rules::new().lockout(HOUR)).unwrap(),
    |scope| {
        scope.set_rules(Rules::new().longest_ban(HOUR)).unwrap();
        scope.ban("ann", HOUR).unwrap();
    },
];

/// Returns how many of 30 requests pass, and the number of warnings.
async fn run(of_primary: fn(&Scope), of_fallback: fn(&Scope)) -> (usize, usize) {
    let log = Log::default();
    let _capture = log.capture_thread();
    let [primary, fallback] = [(); 2].map(|()| Limiter::local(Quota::per_day(10)).default_scope().clone());
    of_primary(&primary);
    of_fallback(&fallback);
    let (limiter, mut passed) = (Failover::new(primary, fallback), 0);
    for _ in 0..30 {
        passed += usize::from(limiter.decide(b"ann", 1).await.unwrap().allowed);
    }
    (passed, log.text().matches("stored_in").count())
}

#[tokio::test]
async fn ignored_rule_of_the_fallback_warns_once() {
    for (index, rule) in RULES.into_iter().enumerate() {
        assert_eq!(run(|_| {}, rule).await, (10, 1), "rule {index}");
    }
}

#[tokio::test]
async fn limiters_with_the_same_rules_do_not_warn() {
    assert_eq!(run(|_| {}, |_| {}).await, (10, 0));
    for (index, rule) in RULES.into_iter().enumerate() {
        assert_eq!(run(rule, rule).await.1, 0, "rule {index}");
    }
}

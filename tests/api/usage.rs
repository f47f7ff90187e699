//! The usage of a key, in one process.

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Quota, Rules, Usage, Window};

use crate::windows::{DAY, HOUR, MARCH, limiter_at};

const MONTHLY: Quota = Quota::per_calendar(1_000, Window::Month);

fn numbers(usage: &Usage) -> [u64; 3] {
    [usage.used, usage.limit, usage.remaining]
}

#[test]
fn usage_shows_the_window_and_a_debt() {
    let (limiter, clock) = limiter_at(MONTHLY, MARCH + DAY);
    assert_eq!((numbers(&limiter.usage("ann")), limiter.stats().keys), ([0, 1_000, 1_000], 0));
    assert!(limiter.check_n("ann", 300).allowed);
    let usage = limiter.usage("ann");
    assert_eq!((numbers(&usage), usage.quota, usage.plan), ([300, 1_000, 700], MONTHLY, None));
    assert_eq!(usage.window, Some(UNIX_EPOCH + MARCH..UNIX_EPOCH + MARCH + DAY * 31));
    assert_eq!((usage.reset_after, usage.exempt, usage.blocked, usage.banned_for), (DAY * 30, false, false, None));
    limiter.charge("ann", 5_000);
    assert_eq!(numbers(&limiter.usage("ann")), [5_300, 1_000, 0]);
    limiter.default_scope().set_quota(MONTHLY.refuse_all());
    assert_eq!(numbers(&limiter.usage("ann")), [5_300, 0, 0]);
    clock.advance(DAY * 30);
    assert_eq!(limiter.usage("ann").used, 0);
}

#[test]
fn usage_of_a_token_bucket_refills() {
    let (limiter, clock) = limiter_at(Quota::per_hour(60), MARCH);
    limiter.charge("ann", 70);
    let usage = limiter.usage("ann");
    assert_eq!((numbers(&usage), usage.window, usage.reset_after), ([70, 60, 0], None, HOUR / 60 * 70));
    clock.advance(Duration::from_secs(30 * 60 + 30));
    assert_eq!(numbers(&limiter.usage("ann")), [40, 60, 20]);
}

#[test]
fn usage_is_right_for_banned_blocked_and_exempt_keys() {
    for quota in [MONTHLY, Quota::per_day(1_000)] {
        let (limiter, _clock) = limiter_at(quota, MARCH);
        let scope = limiter.default_scope();
        scope.set_rules(Rules::new().longest_ban(DAY)).unwrap();
        scope.charge("ann", 300);
        let plain = scope.usage("ann");
        let seen = || {
            let usage = scope.usage("ann");
            assert_eq!((usage.reset_after, &usage.window), (plain.reset_after, &plain.window));
            (numbers(&usage), usage.exempt, usage.blocked, usage.banned_for)
        };
        scope.ban("ann", HOUR).unwrap();
        assert_eq!(seen(), ([300, 1_000, 0], false, false, Some(HOUR)));
        scope.block("ann");
        assert_eq!(seen(), ([300, 1_000, 0], false, true, None));
        scope.exempt("ann");
        assert_eq!(seen(), ([300, 1_000, 1_000], true, false, None));
    }
}

#[test]
fn usage_names_the_plan() {
    let (limiter, _clock) = limiter_at(MONTHLY, MARCH);
    let (api, [pro, own]) = (limiter.scope("api", MONTHLY), [5_000, 77].map(|n| Quota::per_calendar(n, Window::Month)));
    api.set_rules(Rules::new().plan("pro", pro).assign("acme", "pro").quota_for("bigco", own)).unwrap();
    for (scope, key, plan, quota) in [
        (&api, "ann", None, MONTHLY),
        (&api.plan("pro").unwrap(), "ann", Some("pro"), pro),
        (&api, "acme", Some("pro"), pro),
        (&api, "bigco", Some("custom"), own),
    ] {
        let usage = scope.usage(key);
        assert_eq!((usage.plan, usage.quota, usage.limit), (plan, quota, quota.count()), "{key}");
    }
}

#[test]
fn usage_changes_nothing() {
    let (limiter, clock) = limiter_at(Quota::per_second(1_000), MARCH);
    let api = limiter.default_scope();
    api.set_rules(Rules::new().plan("slow", Quota::per_day(10)).lockout(HOUR)).unwrap();
    api.track_top_keys(10);
    let slow = api.plan("slow").unwrap();
    slow.charge("ann", 10);
    let before = limiter.stats();
    assert_eq!((api.usage("ann").used, slow.usage("ann").remaining), (10, 0));
    assert_eq!((limiter.stats(), api.top_keys(10).len()), (before, 0));
    clock.advance(Duration::from_secs(60));
    let usage = slow.usage("ann");
    assert_eq!((usage.used, usage.banned_for), (10, None), "the bucket keeps the rate of its plan");
}

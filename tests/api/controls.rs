//! Tests of the controls for operators: shadow mode, exempt keys, blocked keys, resets and quota changes.

use std::time::Duration;

use peerlimit::{Limiter, ManualClock, Quota, Reason, Rules, Scope, ScopeError, TopKey, WaitError};
use peerlimit_testkit::virtual_net::{DELIVERY_TIME, ready_nodes};

const QUOTA: Quota = Quota::per_minute(60).burst(10);

fn scope() -> (Limiter, Scope, ManualClock) {
    let clock = ManualClock::new();
    clock.advance(Duration::from_secs(1));
    let limiter = Limiter::local_with_clock(QUOTA, clock.clone());
    let scope = limiter.scope("login", QUOTA);
    (limiter, scope, clock)
}

#[test]
fn shadow_scope_admits_and_counts_all_requests() {
    let (_limiter, scope, clock) = scope();
    scope.set_shadow(true);
    assert!(scope.is_shadow());
    let decisions: Vec<_> = (0..15).map(|_| scope.check("user")).collect();
    assert!(decisions.iter().all(|decision| decision.allowed));
    assert_eq!(decisions.iter().filter(|decision| decision.shadowed).count(), 5);
    assert_eq!(decisions[14].retry_after, Some(Duration::from_secs(5)));
    assert_eq!((decisions[14].remaining, decisions[14].reset_after), (0, Duration::from_secs(15)));
    // The bucket is overdrawn by five permits. Decisions stay `shadowed` until it holds a whole permit again.
    clock.advance(Duration::from_secs(5));
    assert!(scope.check("user").shadowed);
    clock.advance(Duration::from_secs(2));
    assert!(!scope.check("user").shadowed);
    scope.set_shadow(false);
    assert!(!scope.check("user").allowed);
}

#[test]
fn exempt_key_is_always_admitted_and_consumes_no_permits() {
    let (limiter, scope, _clock) = scope();
    scope.exempt("probe");
    for _ in 0..100 {
        let decision = scope.check_n("probe", 1_000);
        assert!(decision.allowed && decision.exempt);
        assert_eq!((decision.policy, decision.remaining), ("login", 10));
    }
    scope.charge("probe", 5);
    assert_eq!(scope.check_many(&["probe", "user"]).iter().filter(|decision| decision.exempt).count(), 1);
    assert!(limiter.check("probe").allowed && !limiter.check("probe").exempt, "the key is exempt in another scope");
    scope.release("probe");
    assert_eq!(scope.check("probe").remaining, 9);
}

#[tokio::test]
async fn blocked_key_is_refused_until_it_is_released() {
    let (_limiter, scope, clock) = scope();
    scope.block("abuser");
    let decision = scope.check("abuser");
    assert!(decision.is_impossible());
    assert_eq!((decision.limit, decision.remaining), (10, 0));
    assert!(!scope.peek("abuser").allowed);
    let error = scope.until_ready("abuser").await.expect_err("a blocked key");
    assert!(matches!(error, WaitError::Impossible { .. }));
    assert!(scope.allow("user"));
    clock.advance(Duration::from_secs(3600));
    assert!(!scope.allow("abuser"));
    scope.release("abuser");
    assert_eq!(scope.check("abuser").remaining, 9);
}

#[test]
fn reset_refills_an_overdrawn_bucket() {
    let (_limiter, scope, _clock) = scope();
    scope.charge("user", 18);
    assert!(!scope.peek_n("user", 0).allowed);
    scope.reset("user");
    assert_eq!(scope.peek("user").remaining, 10);
    assert!(scope.check_n("user", 10).allowed);
    assert!(!scope.allow("user"));
}

#[test]
fn check_all_respects_exemptions_blocks_and_shadow_mode() {
    let (limiter, login, _clock) = scope();
    let trial = limiter.scope("trial", Quota::per_minute(1));
    trial.set_shadow(true);
    let all = |key| limiter.check_all(&[(limiter.default_scope(), key), (&login, key), (&trial, key)]);
    assert!(all("user").allowed);
    let shadowed = all("user");
    assert!(shadowed.allowed && shadowed.shadowed);
    assert_eq!(shadowed.policy, "trial");
    login.block("user");
    assert_eq!((all("user").allowed, all("user").policy), (false, "login"));
    assert_eq!(limiter.peek("user").remaining, 8, "a refused request was charged");
    login.exempt("user");
    login.charge("user", 10);
    assert!(all("user").allowed);
    assert_eq!(limiter.peek("user").remaining, 7);
    // A decision is marked as exempt only if the key is exempt from every limit in the call.
    assert!(limiter.check_all(&[(&login, "user")]).exempt);
}

#[test]
fn quota_changes_do_not_refill_a_bucket() {
    let (_limiter, scope, clock) = scope();
    assert!(scope.check_n("user", 6).allowed);
    scope.set_quota(Quota::per_minute(60).burst(100));
    assert_eq!(scope.peek("user").remaining, 94);
    scope.set_quota(Quota::per_minute(60).burst(4));
    let refused = scope.check("user");
    assert_eq!((refused.remaining, refused.retry_after), (0, Some(Duration::from_secs(3))));
    scope.set_quota(QUOTA.refuse_all());
    assert!(scope.quota().refuses_all());
    assert!(scope.check("user").is_impossible() && scope.check("another").is_impossible());
    clock.advance(Duration::from_secs(2));
    scope.set_quota(QUOTA);
    assert_eq!(scope.peek("user").remaining, 6);
}

#[test]
#[should_panic(expected = "scope \"login\" belongs to another limiter")]
fn check_all_panics_for_scopes_of_another_limiter() {
    let (limiter, _, _clock) = scope();
    let (_other, login, _clock) = scope();
    let _decision = limiter.check_all(&[(&login, "user")]);
}

#[test]
fn refusals_give_their_reason() {
    let (limiter, scope, _clock) = scope();
    assert_eq!(scope.check_n("user", 10).reason(), None);
    assert_eq!(scope.check("user").reason(), Some(Reason::OverQuota));
    assert_eq!(scope.check_n("user", 11).reason(), Some(Reason::CostAboveBurst));
    scope.block("abuser");
    for decision in [scope.check_n("abuser", 11), scope.peek("abuser"), limiter.check_all(&[(&scope, "abuser")])] {
        assert_eq!(decision.reason(), Some(Reason::Blocked));
    }
    scope.set_quota(QUOTA.refuse_all());
    assert_eq!(scope.check("another").reason(), Some(Reason::RefusesAll));
    scope.set_shadow(true);
    assert_eq!(scope.check("another").reason(), None);
}

#[test]
fn misspelt_scope_is_an_error_that_lists_the_names() {
    let (limiter, scope, _clock) = scope();
    assert!(scope.allow("user"));
    assert_eq!(limiter.existing_scope("login").unwrap().peek("user").remaining, 9);
    assert_eq!(limiter.existing_scope("").unwrap().name(), "");
    let error = limiter.existing_scope("logn").unwrap_err();
    assert_eq!(error.to_string(), r#"no scope is named "logn"; the scopes are ["", "login"]"#);
}

#[test]
fn scope_beyond_the_limit_is_an_error() {
    let limiter = Limiter::local(QUOTA);
    assert!((1..8_192).all(|name| limiter.try_scope(&name.to_string(), QUOTA).is_ok()));
    assert!(matches!(limiter.try_scope("one more", QUOTA), Err(ScopeError::TooMany { .. })));
    assert!(limiter.try_scope("7", QUOTA).is_ok());
    assert!(limiter.existing_scope("one more").unwrap_err().to_string().ends_with("and 8172 more"));
}

#[tokio::test]
async fn reset_applies_to_an_exempt_key_but_a_refund_does_not() {
    let scope = Limiter::local(Quota::per_day(1)).scope("api", Quota::per_day(100));
    let keys = ["ordinary", "exact", "refunded"];
    for key in keys {
        assert!(scope.check_n(key, 100).allowed);
        scope.exempt(key);
    }
    scope.reset("ordinary");
    scope.exact().reset("exact").await.unwrap();
    scope.refund("refunded", 100);
    keys.iter().for_each(|key| scope.release(key));
    assert_eq!(keys.map(|key| scope.usage(key).used), [0, 0, 100]);
}

#[test]
fn top_keys_show_refusals_only_for_keys_that_were_refused() {
    let (_limiter, scope, _clock) = scope();
    scope.track_top_keys(10);
    assert_eq!((0..400).filter(|_| scope.allow("abuser")).count(), 10);
    // These keys displace each other, and so inherit counts.
    assert!((0..300_u32).all(|request| scope.allow((request % 50).to_le_bytes())));
    let top = scope.top_keys(10);
    assert_eq!(top.iter().filter(|top| top.asked > top.admitted).count(), 10);
    let limited = top.iter().filter(|top| top.refused() > 0).map(|top| (top.key.as_slice(), top.refused()));
    assert_eq!(Vec::from_iter(limited), [(&b"abuser"[..], 390)]);
}

#[tokio::test(start_paused = true)]
async fn scope_of_an_exact_handle_bans_its_keys_and_lists_them() {
    let nodes = ready_nodes::<2>(|| Limiter::builder(QUOTA)).await;
    let [here, there] = nodes.each_ref().map(|node| node.scope("api", Quota::per_day(1)).exact());
    for exact in [&here, &there] {
        exact.scope().set_rules(Rules::new().longest_ban(Rules::MAX_BAN)).unwrap();
    }
    here.scope().track_top_keys(10);
    for key in (0..8).map(|number| [number]) {
        for is_allowed in [true, false] {
            assert_eq!(here.check(key).await.unwrap().allowed, is_allowed);
        }
    }
    assert_eq!(Vec::from_iter(here.scope().top_keys(10).iter().map(TopKey::refused)), [1; 8]);

    here.scope().ban("ann", Duration::from_secs(60)).unwrap();
    tokio::time::sleep(DELIVERY_TIME).await;
    assert_eq!(there.check("ann").await.unwrap().reason(), Some(Reason::Banned));
}

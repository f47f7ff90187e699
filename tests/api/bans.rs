//! Tests of bans and lockouts on one node.

use std::time::Duration;

use peerlimit::{BanError, Limiter, ManualClock, Quota, Reason, Rules, Scope, WaitError};

const MINUTE: Duration = Duration::from_secs(60);
const LOCKOUT: Duration = Duration::from_secs(15 * 60);

fn login(rules: Rules) -> (Limiter, Scope, ManualClock) {
    let clock = ManualClock::new();
    let limiter = Limiter::local_with_clock(Quota::per_day(100), clock.clone());
    let login = limiter.scope("login", Quota::per_hour(5));
    login.set_rules(rules).unwrap();
    (limiter, login, clock)
}

#[test]
fn ban_refuses_with_the_time_left_and_consumes_nothing() {
    let (limiter, login, clock) = login(Rules::new().longest_ban(LOCKOUT));
    login.ban("ann", 10 * MINUTE).unwrap();
    login.ban("ann", MINUTE).unwrap();
    clock.advance(4 * MINUTE);
    let all = limiter.check_all(&[(limiter.default_scope(), "ann"), (&login, "ann")]);
    for decision in [login.check("ann"), login.peek("ann"), login.check_many(&["ann"])[0], all] {
        assert_eq!((decision.reason(), decision.retry_after), (Some(Reason::Banned), Some(6 * MINUTE)));
    }
    assert!(login.allow("bob"));
    assert_eq!(limiter.peek("ann").remaining, 100);
    clock.advance(6 * MINUTE);
    assert_eq!(login.check("ann").remaining, 4);
}

#[test]
fn ban_left_follows_the_ban_of_one_key_in_one_scope() {
    let (limiter, login, clock) = login(Rules::new().longest_ban(LOCKOUT).exempt("probe"));
    for key in ["ann", "bob", "probe"] {
        login.ban(key, 10 * MINUTE).unwrap();
    }
    login.unban("bob").unwrap();
    clock.advance(4 * MINUTE);
    let left = ["ann", "probe", "bob", "eve"].map(|key| login.ban_left(key));
    assert_eq!(left, [Some(6 * MINUTE), Some(6 * MINUTE), None, None]);
    assert_eq!(limiter.default_scope().ban_left("ann"), None);
    clock.advance(6 * MINUTE);
    assert_eq!(login.ban_left("ann"), None);
}

#[test]
fn ban_needs_a_scope_that_allows_it() {
    let (limiter, login, _clock) = login(Rules::new().longest_ban(MINUTE).exempt("probe"));
    assert_eq!(limiter.default_scope().ban("ann", MINUTE), Err(BanError::NotEnabled));
    assert_eq!(login.ban("ann", 2 * MINUTE).unwrap_err().to_string(), "the ban is 120s, must be from 1ms to 60s");
    assert!(login.ban("ann", Duration::ZERO).is_err() && login.allow("ann"));
    login.ban("probe", MINUTE).unwrap();
    assert!(login.check("probe").exempt);
}

#[test]
fn unban_then_ban_shortens_a_ban() {
    let (_limiter, login, _clock) = login(Rules::new().longest_ban(LOCKOUT));
    assert!(login.allow("ann"));
    login.ban("ann", LOCKOUT).unwrap();
    login.unban("ann").unwrap();
    assert_eq!(login.peek("ann").remaining, 4);
    login.ban("ann", MINUTE).unwrap();
    assert_eq!(login.check("ann").retry_after, Some(MINUTE));
}

#[test]
fn lockout_starts_at_the_first_refusal_and_is_not_extended() {
    let (limiter, login, clock) = login(Rules::new().lockout(LOCKOUT));
    assert!(login.check_n("ann", 5).allowed && login.check_n("bob", 5).allowed);
    assert_eq!(login.check("ann").retry_after, Some(LOCKOUT));
    let all = limiter.check_all(&[(limiter.default_scope(), "bob"), (&login, "bob")]);
    assert_eq!((all.reason(), all.policy), (Some(Reason::Banned), "login"));
    login.unban("bob").unwrap();
    assert_eq!(login.check("bob").remaining, 4);
    for minutes in (1..15).rev() {
        clock.advance(MINUTE);
        assert_eq!(login.check("ann").retry_after, Some(minutes * MINUTE));
    }
    clock.advance(MINUTE);
    assert!(login.allow("ann"));
}

#[tokio::test]
async fn only_a_refusal_over_the_quota_starts_a_lockout() {
    let (limiter, login, _clock) = login(Rules::new().lockout(LOCKOUT));
    assert_eq!(login.check_n("ann", 6).reason(), Some(Reason::CostAboveBurst));
    assert!(login.check_n("ann", 4).allowed);
    assert_eq!(login.check_keeping("ann", 1, 2).reason(), Some(Reason::OverQuota));
    assert_eq!(login.peek_n("ann", 2).reason(), Some(Reason::OverQuota));
    assert!(matches!(login.until_ready_n("ann", 2, MINUTE).await, Err(WaitError::TooLong { .. })));
    // Another limit refuses.
    assert!(!limiter.check_all_n(&[(limiter.default_scope(), "ann", 101), (&login, "ann", 1)]).allowed);
    assert!(login.allow("ann"));
    login.set_shadow(true);
    assert!(login.check("ann").shadowed);
    login.set_shadow(false);
    assert_eq!(login.peek("ann").reason(), Some(Reason::OverQuota));
}

#[tokio::test]
#[ignore = "a flood"]
async fn full_table_and_full_list_drop_no_ban_and_invent_none() {
    let limiter = Limiter::builder(Quota::per_day(1)).bind(([127, 0, 0, 1], 0).into()).max_memory(1 << 20);
    let limiter = limiter.start().await.unwrap();
    let scope = limiter.default_scope();
    scope.set_rules(Rules::new().lockout(LOCKOUT)).unwrap();
    scope.ban("abuser", LOCKOUT).unwrap();
    for key in 0..30_000_u32 {
        let _first = scope.check(key.to_le_bytes());
        assert!(!scope.allow(key.to_le_bytes()));
    }
    let health = limiter.health();
    assert!(health.short_of_memory && health.bans_full, "{health}");
    assert!((30_000..40_000_u32).all(|key| scope.peek(key.to_le_bytes()).reason() != Some(Reason::Banned)));
    // Lockouts leave an eighth of the list to the operator.
    assert_eq!((0..1_000).take_while(|key| scope.ban(format!("more {key}"), MINUTE).is_ok()).count(), 512);
    assert_eq!(
        scope.ban("last", MINUTE).unwrap_err().to_string(),
        "the limiter already has 4096 bans; raise max_memory"
    );
    assert_eq!(scope.check("abuser").reason(), Some(Reason::Banned));
    scope.unban("abuser").unwrap();
    assert_ne!(scope.peek("abuser").reason(), Some(Reason::Banned));
}

#[test]
fn end_of_a_few_bans_rebuilds_no_index() {
    let (_limiter, login, clock) = login(Rules::new().longest_ban(LOCKOUT));
    let length = |key: u32| MINUTE + Duration::from_millis((key * 7_919 % 10_000 * 10).into());
    (0..10_000_u32).for_each(|key| login.ban(key.to_le_bytes(), length(key)).unwrap());
    clock.advance(MINUTE);
    // The list frees memory only after a larger part of it has ended.
    for second in 1..=10 {
        clock.advance(Duration::from_secs(1));
        let bytes = allocation_counter::measure(|| login.ban("ann", LOCKOUT).unwrap()).bytes_total;
        assert!(bytes < 1_000, "{bytes} bytes in second {second}");
        let banned = (0..10_000_u32).filter(|key| login.ban_left(key.to_le_bytes()).is_some()).count();
        assert_eq!(banned, 9_999 - 100 * second);
    }
}

#[test]
fn bans_that_come_and_go_take_bounded_memory() {
    // Just too many for a hash table of 16,384 places.
    const BANS: u64 = 15_000;
    let (_, login, clock) = login(Rules::new().longest_ban(LOCKOUT));
    let flood = || {
        for key in 0..3 * BANS {
            if key % (BANS / 10) == 0 {
                clock.advance(MINUTE);
            }
            login.ban(key.to_le_bytes(), 10 * MINUTE).unwrap();
        }
    };
    let bytes = allocation_counter::measure(flood).bytes_current / BANS.cast_signed();
    assert!(bytes < 140, "{bytes}");
    assert!((0..3 * BANS).all(|key| login.ban_left(key.to_le_bytes()).is_some() == (key >= 2 * BANS)));
}

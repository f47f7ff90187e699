//! The other ways to a stored scope: wrong handles, files, waiting and the middleware.

use std::time::Duration;

use peerlimit::{
    Limiter, Quota, RateLimiter as _, Reason, Rules, WaitError,
    config::Config,
    http::{Limit, RateLimitLayer, key},
    stores::{memcached::FixedWindow, redis::Redis},
};
use peerlimit_testkit::{http, log::Log};

use crate::redis::support;

use super::{HOUR, admitted, clock, monthly, scope_with, stored, used};

#[tokio::test]
async fn each_use_of_the_wrong_handle_warns_once() {
    let (server, log) = (support::start(), Log::default());
    let (redis, _capture) = (support::redis_at(&server), log.capture_thread());
    for (call, quota) in (0..14).flat_map(|call| [(call, monthly(10)), (call, Quota::per_day(10))]) {
        let limiter = Limiter::local_with_clock(quota, clock());
        let scope = limiter.scope("tokens", quota);
        for warnings in [1, 0] {
            let handle = scope.exact().stored_in(&redis);
            match call {
                0 => _ = scope.check("ann"),
                1 => _ = scope.check_many(&["ann"]),
                2 => _ = limiter.check_all(&[(&scope, "ann")]),
                3 => _ = scope.peek("ann"),
                4 => _ = scope.usage("ann"),
                5 => scope.charge("ann", 1),
                6 => scope.reset("ann"),
                7 => scope.until_ready("ann").await.unwrap(),
                8 => _ = scope.with_quota(quota).unwrap().reserve(b"ann", 1).await.unwrap(),
                9 => _ = scope.exact().check("ann").await.unwrap(),
                10 => _ = scope.exact().usage("ann").await.unwrap(),
                11 => scope.exact().reset("ann").await.unwrap(),
                12 => _ = limiter.configured("tokens").unwrap().check("ann").await.unwrap(),
                _ => {
                    scope.set_rules(Rules::new().lockout(HOUR)).unwrap();
                    admitted(&handle, "bob", 11).await;
                    scope.unban("bob").unwrap();
                }
            }
            assert_eq!(log.take().matches("stored_in").count(), warnings, "call {call}, {quota}");
        }
    }
}

#[tokio::test]
async fn bans_rules_and_unban_apply_without_a_warning() {
    let (server, log) = (support::start(), Log::default());
    let (redis, _capture) = (support::redis_at(&server), log.capture_thread());
    for quota in [monthly, Quota::per_day] {
        let scope = scope_with(&clock(), quota(10));
        let handle = scope.exact().stored_in(&redis);
        let rules = Rules::new().lockout(HOUR).plan("pro", quota(25)).assign("ann", "pro");
        scope.set_rules(rules.block("eve").exempt("probe")).unwrap();
        assert_eq!(admitted(&handle, "bob", 4).await, 4);
        scope.ban("bob", HOUR).unwrap();
        for (key, passed) in [("ann", 25), ("bob", 0), ("eve", 0), ("probe", 30)] {
            assert_eq!(admitted(&handle, key, 30).await, passed, "{key}");
        }
        assert_eq!(handle.check("ann").await.unwrap().reason(), Some(Reason::Banned));
        handle.unban("ann").await.unwrap();
        scope.unban("bob").unwrap();
        handle.reserve(b"ann", 9).await.unwrap().1.settle(2).await;
        handle.until_ready("ann").await.unwrap();
        assert_eq!([admitted(&handle, "ann", 30).await, admitted(&handle, "bob", 30).await], [22, 6]);
    }
    assert!(!log.text().contains("WARN"), "{}", log.text());
}

#[tokio::test]
async fn configured_scope_stays_in_redis_through_reloads() {
    let (server, log) = (support::start(), Log::default());
    let (limiter, _capture) = (Limiter::local_with_clock(monthly(5), clock()), log.capture_thread());
    let handle = limiter.configured("").unwrap().stored_in(&support::redis_at(&server));
    let apply = |line| limiter.apply(&Config::from_toml(&format!("quota = '5 per calendar month'\n{line}")).unwrap());
    for (line, passed, used) in
        [("exact = { timeout = '20s' }", 5, 5), ("shadow = true", 8, 13), ("lockout = '1h'", 0, 13)]
    {
        apply(line).unwrap();
        assert_eq!((admitted(&handle, "ann", 8).await, handle.usage("ann").await.unwrap().used), (passed, used));
    }
    handle.unban("ann").await.unwrap();
    assert_eq!((admitted(&handle.with_limit(7).unwrap(), "ann", 8).await, limiter.stats().keys), (7, 0));
    assert!(!log.text().contains("WARN"), "{}", log.text());
    apply("exact = { timeout = '3ms', on_timeout = 'fail' }").unwrap();
    server.stop();
    assert_eq!(handle.check("bob").await.unwrap_err().timeout, Duration::from_millis(3));
}

#[tokio::test]
async fn waiting_follows_the_count_in_redis() {
    let (server, clock) = (support::start(), clock());
    let scope = scope_with(&clock, monthly(2));
    // The node's count stays spent after the reset.
    scope.charge("ann", 2);
    let handle = scope.exact().stored_in(&support::redis_at(&server));
    handle.reset("ann").await.unwrap();
    let wait = || handle.until_ready_n("ann", 1, HOUR / 2);
    assert_eq!(tokio::join!(wait(), wait()), (Ok(()), Ok(())));
    assert_eq!(wait().await, Err(WaitError::TooLong { most: HOUR / 2, retry_after: Some(HOUR) }));
    let (waited, ()) = tokio::join!(biased; handle.until_ready("ann"), async { clock.advance(HOUR) });
    assert_eq!((waited, used(&handle, "ann").await), (Ok(()), 1));
}

#[tokio::test]
async fn middleware_answers_as_with_a_scope() {
    let server = support::start();
    let user = || key::header("x-user".parse().unwrap());
    let handle = stored(&support::redis_at(&server), monthly(2));
    let (service, _) = http::behind(&RateLimitLayer::limits(Limit::new(handle, user())));
    let (model, _) = http::behind(&RateLimitLayer::limits(Limit::new(scope_with(&clock(), monthly(2)), user())));
    for status in [200, 200, 429] {
        let request = || http::request(&[("x-user", "ann")]);
        let (answer, expected) = (http::send(&service, request()).await, http::send(&model, request()).await);
        assert_eq!((answer.status, answer.headers), (status, expected.headers));
    }
}

#[test]
fn limiters_without_windows_name_stored_in() {
    let log = Log::default();
    let (redis, _capture) = (Redis::builder("redis://127.0.0.1/").build().unwrap(), log.capture_thread());
    for quota in [monthly(10), Quota::per_fixed(10, HOUR / 4)] {
        let _limiters = (redis.token_bucket("a", quota), redis.sliding_log("a", quota));
        assert_eq!(log.take().matches("stored_in").count(), 2);
        let error = FixedWindow::builder("a", quota).server("127.0.0.1:11211").build().unwrap_err();
        assert!(error.to_string().contains("stored_in"), "{error}");
    }
}

#[tokio::test]
async fn apply_quota_reaches_redis_from_a_thread_without_tokio() {
    let server = support::start();
    let api = super::strict(&support::redis_at(&server), "10/d");
    assert!(api.check_n("ann", 10).await.unwrap().allowed);
    let upgraded = api.with_quota("10/s".parse().unwrap()).unwrap();
    std::thread::scope(|scope| _ = scope.spawn(|| upgraded.apply_quota(b"ann")));
    support::eventually("the key refills at its new rate", async || upgraded.peek(b"ann").await.unwrap().allowed).await;
}

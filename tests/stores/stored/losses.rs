//! Counts that Redis has lost.

use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use peerlimit::{Limiter, ProblemKind, Quota, RateLimiter as _};
use peerlimit_testkit::{log::Log, servers::Server};
use tokio::task::JoinSet;

use crate::redis::support::{self, Raw};

use super::{HOUR, admitted, clock, monthly, used};

async fn assert_is_reported(quota: Quota, lose: impl AsyncFnOnce(&mut Server)) {
    let mut server = support::start_with(&["--maxmemory-policy", "volatile-lru"]);
    let log = Log::default();
    let _capture = log.capture_thread();
    let clock = clock();
    let limiter = Limiter::local_with_clock(quota, clock.clone());
    let handle = limiter.default_scope().exact().stored_in(&support::redis_at(&server));
    let spend_all = async || {
        for customer in 0..100 {
            assert!(handle.check_n([customer], 100).await.unwrap().allowed);
        }
    };
    spend_all().await;
    lose(&mut server).await;
    clock.advance(Duration::from_secs(1));
    spend_all().await;
    assert_eq!(log.text().matches("has lost a count").count(), 1, "{}", log.text());

    clock.advance(Duration::from_secs(599));
    let health = limiter.health();
    assert_eq!(health.problems.iter().map(|problem| problem.kind).collect::<Vec<_>>(), [ProblemKind::StoreLostCounts]);
    assert!(health.to_string().contains("has lost counts"), "{health}");
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || limiter.record_metrics());
    assert!(recorder.handle().render().contains("\"store_lost_counts\"} 1\n"));
    clock.advance(Duration::from_secs(1));
    assert_eq!(limiter.health().problems, []);
}

#[tokio::test]
async fn evicted_counts_are_reported() {
    assert_is_reported(monthly(100), async |server| {
        let mut raw = Raw::connect(server).await;
        let _ok: String = raw.ask("CONFIG SET maxmemory 1").await;
        support::eventually("the eviction", async || raw.ask::<u64>("DBSIZE").await == 0).await;
        let _ok: String = raw.ask("CONFIG SET maxmemory 0").await;
    })
    .await;
}

#[tokio::test]
async fn restart_without_persistence_is_reported() {
    assert_is_reported(Quota::per_fixed(100, HOUR), async |server| {
        server.kill();
        server.restart();
    })
    .await;
}

#[tokio::test]
async fn ordinary_calls_report_no_loss() {
    let server = support::start();
    let redis = support::redis_at(&server);
    for quota in [monthly(50), Quota::per_fixed(50, HOUR), Quota::per_day(50), Quota::per_sliding(50, HOUR)] {
        let clock = clock();
        let limiter = Limiter::local_with_clock(quota, clock.clone());
        limiter.charge("moved", 7);
        let handle = limiter.default_scope().exact().stored_in(&redis);
        for key in ["moved", "new"] {
            assert!(used(&handle, key).await <= 7 && !handle.check_n(key, 51).await.unwrap().allowed);
            // Redis finds no key for the first call, whose caller reads that answer last.
            let mut first = handle.decide(key.as_bytes(), 1);
            assert!(first.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_pending());
            (0..9).map(|_| handle.decide(key.as_bytes(), 1)).collect::<JoinSet<_>>().join_all().await;
            assert!(first.await.unwrap().allowed);
            assert_eq!(handle.refund(key.as_bytes(), 50).await.unwrap().remaining, 50);
            assert_eq!(admitted(&handle, key, 1).await, 1);
            let tool = Limiter::local_with_clock(quota, clock.clone());
            tool.default_scope().exact().stored_in(&redis).reset(key).await.unwrap();
            assert_eq!(admitted(&handle, key, 1).await, 1);
            assert_eq!(admitted(&handle.clone().stored_in(&redis.with_prefix("other").unwrap()), key, 1).await, 1);
        }
        assert_eq!(limiter.health().problems, [], "{quota}");
        clock.advance(HOUR);
        assert_eq!(admitted(&handle, "new", 1).await, 1);
        assert_eq!(limiter.health().problems, [], "{quota}");
    }
}

#[tokio::test]
async fn count_that_expires_during_a_call_is_no_loss() {
    let server = support::start();
    let clock = clock();
    let limiter = Limiter::local_with_clock(monthly(50), clock.clone());
    let handle = limiter.default_scope().exact().stored_in(&support::redis_at(&server));
    assert_eq!(admitted(&handle, "ann", 1).await, 1);
    let _ok: String = Raw::connect(&server).await.ask("FLUSHALL").await;
    let (count, ()) = tokio::join!(biased; used(&handle, "ann"), async { clock.advance(2 * HOUR) });
    assert_eq!((count, limiter.health().problems), (0, vec![]));
}

//! Several limits on one request, with a limit in Redis.

use std::time::Duration;

use peerlimit::{Configured, Limiter, ManualClock, OnTimeout, Reason, Rules, stores::redis::Redis};
use peerlimit_testkit::{
    http::send_under_both,
    log::Log,
    several::{
        PATIENT, Way, assert_burst_gets_the_smallest_limit, assert_refunds_outlast_a_drop, cluster, wait_for_count,
    },
};
use tokio::time::sleep;

use crate::redis::support;

use super::{HOUR, MONTH, QUOTAS, clock, impatient, scope_with, send, strict, used};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_gets_the_smallest_limit_with_any_one_in_redis() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let nodes = cluster().await;
    for stored in [60, 500, 1_000] {
        let adjust = |limit: peerlimit::Exact, count| if count == stored { limit.stored_in(&redis) } else { limit };
        assert_burst_gets_the_smallest_limit(&nodes, &format!("with-{stored}"), adjust).await;
    }
}

#[tokio::test]
async fn request_that_the_node_admits_in_a_stall_and_a_later_limit_refuses_costs_nothing() {
    let server = support::start();
    let refusing = Configured::from(scope_with(&clock(), MONTH.parse().unwrap()));
    for quota in QUOTAS {
        let handle = strict(&support::redis_at(&server), quota).on_timeout(OnTimeout::Decide);
        assert_eq!(used(&handle, "ann").await, 0);
        server.stop();
        let limits = [(&impatient(&handle).into(), "ann", 500), (&refusing, "ann", 20_000)];
        assert_eq!(Configured::check_all_n(&limits).await.unwrap().reason(), Some(Reason::CostAboveBurst));
        sleep(Duration::from_millis(50)).await;
        server.resume();
        wait_for_count(&handle.into(), "ann", 0).await;
    }
}

#[tokio::test]
async fn error_or_drop_refunds_redis_and_only_final_permits_start_a_lockout() {
    let [server, stalled] = [(); 2].map(|()| support::start());
    let silent = strict(&support::redis_at(&stalled), MONTH);
    let [failing, silent] = [impatient(&silent), silent].map(Configured::from);
    stalled.stop();
    for quota in QUOTAS {
        let guarded = Configured::from(strict(&support::redis_at(&server), quota));
        guarded.scope().set_rules(Rules::new().lockout(HOUR)).unwrap();
        Configured::check_all_n(&[(&guarded, "ann", 10_000), (&failing, "ann", 1)]).await.unwrap_err();
        assert_eq!(guarded.usage("ann").await.unwrap().used, 0, "{quota}");

        let limits = [(&guarded, "ann", 10_000), (&silent, "ann", 1)];
        let mut in_progress = Box::pin(Configured::check_all_n(&limits));
        support::eventually("the first limit has admitted the request", async || {
            send(&mut in_progress);
            guarded.stats().allowed == 2
        })
        .await;
        let request = async |cost| Configured::check_all_n(&[(&guarded, "ann", cost)]).await.unwrap().reason();
        assert_eq!(request(1).await, Some(Reason::OverQuota), "{quota}");
        drop(in_progress);
        wait_for_count(&guarded, "ann", 0).await;
        assert_eq!([request(10_000).await, request(1).await], [None, Some(Reason::Banned)], "{quota}");
    }
}

/// Returns two limits of a new instance without gossip.
fn pair(redis: &Redis, clock: &ManualClock, name: &str, quota: &str) -> [Configured; 2] {
    let quota = quota.parse().unwrap();
    let limiter = Limiter::local_with_clock(quota, clock.clone());
    [0, 1].map(|at| {
        limiter.scope(&format!("{name} {at}"), quota).exact().stored_in(redis).timeout(PATIENT).unwrap().into()
    })
}

/// Uses up Ann's quota, and gets a refusal.
async fn spend(limit: &Configured) {
    assert!(limit.check_n("ann", 10_000).await.unwrap().allowed);
    assert!(!limit.check("ann").await.unwrap().allowed);
}

#[tokio::test]
async fn spent_customer_causes_no_call_for_an_earlier_limit() {
    let server = support::start();
    let clock = clock();
    for way in Way::BOTH {
        for quota in QUOTAS {
            let limits = pair(&support::redis_at(&server), &clock, &format!("{way:?} {quota}"), quota);
            spend(&limits[1]).await;
            for _ in 0..20 {
                assert!(!way.admits(&limits, ["ann"; 2]).await);
                clock.advance(Duration::from_millis(150));
            }
            assert_eq!((limits[0].stats().allowed, limits[1].stats().refused), (0, 21), "{way:?}, {quota}");
        }
    }
}

#[tokio::test]
async fn spent_colleague_leaves_the_last_permit_to_the_team() {
    let server = support::start();
    let clock = clock();
    for way in Way::BOTH {
        for quota in QUOTAS {
            let limits = pair(&support::redis_at(&server), &clock, &format!("{way:?} {quota}"), quota);
            assert!(limits[0].check_n("acme", 9_999).await.unwrap().allowed);
            spend(&limits[1]).await;
            clock.advance(Duration::from_secs(10));
            let passed = tokio::join!(way.admits(&limits, ["acme", "ann"]), way.admits(&limits, ["acme", "bob"]));
            assert_eq!(passed, (false, true), "{way:?}, {quota}");
        }
    }
}

#[tokio::test]
async fn refusal_is_expected_after_any_answer_that_leaves_too_few_permits() {
    let server = support::start();
    let mut unexpected = Vec::new();
    for (way, quota) in Way::BOTH.into_iter().flat_map(|way| QUOTAS.map(|quota| (way, quota))) {
        for last_call in ["admission", "dearer refusal", "usage", "charge"] {
            let name = format!("{way:?} {quota} {last_call}");
            let limits = pair(&support::redis_at(&server), &clock(), &name, quota);
            assert!(limits[1].check_n("ann", 10_000).await.unwrap().allowed);
            match last_call {
                "dearer refusal" => assert!(!limits[1].check_n("ann", 5).await.unwrap().allowed),
                "usage" => assert_eq!(limits[1].usage("ann").await.unwrap().used, 10_000),
                "charge" => assert_eq!(limits[1].charge(b"ann", 1).await.unwrap().remaining, 0),
                _ => {}
            }
            assert!(!way.admits(&limits, ["acme", "ann"]).await, "{name}");
            if limits[0].stats().allowed > 0 {
                unexpected.push(name);
            }
        }
    }
    assert!(unexpected.is_empty(), "the team was charged: {unexpected:?}");
}

#[tokio::test]
async fn refusal_is_expected_in_a_later_segment_of_a_sliding_window() {
    let (server, clock) = (support::start(), clock());
    let limits = pair(&support::redis_at(&server), &clock, "api", "10000 per sliding 10h");
    spend(&limits[1]).await;
    clock.advance(2 * HOUR);
    assert!(!Way::CheckAll.admits(&limits, ["ann"; 2]).await);
    assert_eq!(limits[0].stats().allowed, 0);
}

#[tokio::test]
async fn refusal_is_expected_among_many_refused_keys() {
    let server = support::start();
    for quota in QUOTAS {
        let limits = pair(&support::redis_at(&server), &clock(), quota, quota);
        spend(&limits[1]).await;
        for key in 0..1_100 {
            assert!(!limits[1].check_n(key.to_string(), 10_001).await.unwrap().allowed);
        }
        assert!(!Way::CheckAll.admits(&limits, ["ann"; 2]).await);
        assert_eq!(limits[0].stats().allowed, 0, "{quota}");
    }
}

#[tokio::test]
async fn refusal_by_the_nodes_count_is_expected_in_an_outage() {
    let [server, stalled] = [(); 2].map(|()| support::start());
    for quota in QUOTAS {
        let user = strict(&support::redis_at(&stalled), quota).on_timeout(OnTimeout::Decide);
        assert_eq!(used(&user, "ann").await, 0);
        stalled.stop();
        let limits = [strict(&support::redis_at(&server), quota), impatient(&user)].map(Configured::from);
        spend(&limits[1]).await;
        assert!(!Way::CheckAll.admits(&limits, ["ann"; 2]).await);
        assert_eq!(limits[0].stats().allowed, 0, "{quota}");
        stalled.resume();
    }
}

#[tokio::test]
async fn skipped_bucket_or_log_shows_its_last_answer_and_the_refill_since() {
    let (server, clock) = (support::start(), clock());
    for (quota, fields) in [
        ("1/h burst 10000", ["r=9997;t=3600", "r=9998;t=1800", "r=10000;t=0"]),
        ("10000 per sliding 2h", ["r=9997;t=7200", "r=9997;t=1800", "r=10000;t=0"]),
    ] {
        let limits = pair(&support::redis_at(&server), &clock, "api", quota);
        assert!(limits[0].check_n("ann", 3).await.unwrap().allowed);
        limits[1].scope().block("ann");
        for field in fields {
            let list = send_under_both(&limits, ["ann"; 2]).await.list("ratelimit");
            assert!(list.starts_with(&format!(r#""api 0";{field},"#)), "{quota}: expected {field} in {list}");
            clock.advance(HOUR * 3 / 2);
        }
    }
}

#[tokio::test]
async fn other_limits_decide_if_an_expected_refusal_is_an_admission() {
    let server = support::start();
    let clock = clock();
    for way in Way::BOTH {
        for (quota, team_has_room) in QUOTAS.into_iter().flat_map(|quota| [(quota, true), (quota, false)]) {
            let name = format!("{way:?} {quota} {team_has_room}");
            let [limits, elsewhere] = [(); 2].map(|()| pair(&support::redis_at(&server), &clock, &name, quota));
            spend(&limits[1]).await;
            elsewhere[1].reset("ann").await.unwrap();
            assert!(elsewhere[0].check_n("acme", 10_000 - u64::from(team_has_room)).await.unwrap().allowed);
            clock.advance(Duration::from_secs(1));
            assert_eq!(way.admits(&limits, ["acme", "ann"]).await, team_has_room, "{name}");
            assert_eq!(limits[0].usage("acme").await.unwrap().used, 10_000, "{name}");
            assert_eq!(limits[1].usage("ann").await.unwrap().used, u64::from(team_has_room), "{name}");
        }
    }
}

#[tokio::test]
async fn skipped_window_shows_its_last_count() {
    let server = support::start();
    let limits = pair(&support::redis_at(&server), &clock(), "api", MONTH);
    assert!(limits[0].check_n("ann", 3).await.unwrap().allowed);
    spend(&limits[1]).await;
    let refusal = send_under_both(&limits, ["ann"; 2]).await;
    assert_eq!(refusal.list("ratelimit"), r#""api 0";r=9997;t=3600, "api 1";r=0;t=3600"#);
}

#[tokio::test]
async fn two_quotas_for_one_count_in_a_request_warn_once() {
    let (server, log) = (support::start(), Log::default());
    let _capture = log.capture_thread();
    for (way, quota) in Way::BOTH.into_iter().flat_map(|way| QUOTAS.map(|quota| (way, quota))) {
        let api = Configured::from(strict(&support::redis_at(&server), quota));
        let limits = [api.with_quota(quota.replace("10000", "500").parse().unwrap()).unwrap(), api];
        for (keys, warnings) in [(["ann", "acme"], 0), (["acme", "ann"], 0), (["ann"; 2], 1), (["ann"; 2], 0)] {
            assert!(way.admits(&limits, keys).await);
            assert_eq!(log.take().matches("use a scope for each limit").count(), warnings, "{way:?}, {quota}");
        }
    }
}

#[tokio::test]
async fn check_all_warns_once_of_a_lockout_without_gossip() {
    let server = support::start();
    let quota = MONTH.parse().unwrap();
    let node = Limiter::builder(quota).bind(([127, 0, 0, 1], 0).into()).start().await.unwrap();
    let log = Log::default();
    let _capture = log.capture_thread();
    for (limiter, expected) in [(Limiter::local(quota), 1), (node, 0)] {
        let logins = Configured::from(limiter.scope("logins", quota)).stored_in(&support::redis_at(&server));
        let warnings = async || {
            assert!(Configured::check_all(&[(&logins, "ann")]).await.unwrap().allowed);
            log.take().matches("start no lockout").count()
        };
        assert_eq!(warnings().await, 0);
        logins.scope().set_rules(Rules::new().lockout(HOUR)).unwrap();
        assert_eq!([warnings().await, warnings().await], [expected, 0]);
    }
}

#[tokio::test]
async fn future_that_is_dropped_during_its_refunds_completes_them() {
    let server = support::start();
    for quota in QUOTAS {
        assert_refunds_outlast_a_drop(&pair(&support::redis_at(&server), &clock(), quota, quota)).await;
    }
}

#[tokio::test]
async fn layer_completes_a_refund_if_the_client_disconnects() {
    let server = support::start();
    for quota in QUOTAS {
        let [limits, elsewhere] = [(); 2].map(|()| pair(&support::redis_at(&server), &clock(), quota, quota));
        assert!(limits[0].check_n("ann", 5).await.unwrap().allowed);
        spend(&elsewhere[1]).await;
        let mut request = Box::pin(send_under_both(&limits, ["ann"; 2]));
        while limits[1].stats().refused == 0 {
            tokio::task::yield_now().await;
            send(&mut request);
        }
        drop(request);
        wait_for_count(&limits[0], "ann", 5).await;
    }
}

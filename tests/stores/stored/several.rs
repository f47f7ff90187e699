//! `Configured::check_all` with a limit in Redis.

use std::time::Duration;

use peerlimit::{Configured, OnTimeout, Reason, Rules};
use peerlimit_testkit::several::{assert_burst_gets_the_smallest_limit, cluster, wait_for_count};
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

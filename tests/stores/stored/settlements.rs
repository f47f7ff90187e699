//! Settlements after a change of the rules, and calls without a plan, in a stored scope.

use std::time::Duration;

use peerlimit::{Configured, Limiter, OnTimeout, Quota};
use peerlimit_testkit::{changes::Nodes, servers::Server};

use crate::redis::support;

fn instances(server: &Server) -> Nodes<impl Fn(&str, Quota) -> Vec<Configured>> {
    let redis = support::redis_at(server);
    let limiters = [(); 2].map(|()| Limiter::local_with_clock(Quota::REFUSE_ALL, super::clock()));
    let create = move |name: &str, quota| {
        let exact = |limiter: &Limiter| limiter.scope(name, quota).exact().on_timeout(OnTimeout::Fail);
        let stored = |limiter| exact(limiter).timeout(Duration::from_secs(20)).unwrap().stored_in(&redis).into();
        limiters.iter().map(stored).collect()
    };
    Nodes { create, delivery: Duration::from_millis(5) }
}

#[tokio::test]
async fn settlement_reaches_the_stored_count_of_a_renamed_plan() {
    let server = support::start();
    instances(&server).check_renamed_plans().await;
    instances(&server).check_renamed_plan_with_a_start().await;
    instances(&server).check_passing_rules().await;
}

#[tokio::test]
async fn calls_without_a_plan_reach_the_stored_count_of_the_plans() {
    instances(&support::start()).check_calls_without_a_plan().await;
}

#[tokio::test]
async fn exemption_of_the_admission_decides_on_its_settlement_in_redis() {
    instances(&support::start()).check_exemptions().await;
}

#[tokio::test]
async fn settlement_keeps_the_quota_of_a_stored_bucket() {
    let server = support::start();
    instances(&server).check_upgrades().await;
    instances(&server).check_downgrades().await;
    instances(&server).check_large_costs_after_downgrades().await;
}

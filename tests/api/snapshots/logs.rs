//! Snapshots of nodes, which have the log of updates too.

use peerlimit::{Builder, Limiter, Quota, Rules};

use super::{MONTHLY, left};

fn builder() -> Builder {
    Limiter::builder(MONTHLY).bind("127.0.0.1:0".parse().unwrap()).digest_secret("a secret for the digests")
}

fn used_after(snapshots: &[&[u8]]) -> u64 {
    let limiter = snapshots.iter().fold(builder(), |builder, bytes| builder.restore(*bytes)).start_local().unwrap();
    10_000 - left(limiter.default_scope(), "acme")
}

/// The runtime has one thread, so the gossip task cannot help with the snapshot.
#[tokio::test]
async fn snapshots_of_nodes_that_never_met_add_up() {
    let mut snapshots = Vec::new();
    for cost in [300, 20] {
        let limiter = builder().start().await.unwrap();
        assert!(limiter.check_n("acme", cost).allowed);
        snapshots.push(limiter.snapshot());
    }
    assert_eq!(used_after(&[&snapshots[0], &snapshots[1], &snapshots[0]]), 320);
}

#[tokio::test]
async fn refund_after_close_outweighs_an_earlier_snapshot() {
    let limiter = builder().start().await.unwrap();
    assert!(limiter.check_n("acme", 8_000).allowed);
    limiter.close().await;
    let earlier = limiter.snapshot();
    limiter.refund("acme", 7_500);
    let later = limiter.snapshot();
    assert_eq!([used_after(&[&earlier, &later]), used_after(&[&later, &earlier])], [500; 2]);
}

#[tokio::test]
async fn node_saves_version_2_and_local_limiter_saves_version_1() {
    let limiter = builder().start().await.unwrap();
    assert!(limiter.check_n("acme", 70).allowed);
    let newer = limiter.snapshot();
    let older = builder().restore(&*newer).start_local().unwrap().snapshot();
    assert_eq!([newer[12], older[12]], [2, 1]);
    assert_eq!(used_after(&[&older]), 70);
}

/// Returns the snapshot of a node that has restored `earlier`, and then been used.
async fn saved_after(builder: Builder, earlier: &[&[u8]], used: impl FnOnce(&Limiter)) -> Vec<u8> {
    let limiter = earlier.iter().fold(builder, |builder, bytes| builder.restore(*bytes)).start().await.unwrap();
    used(&limiter);
    limiter.snapshot()
}

/// Returns a snapshot of version 1, in which one key has used `cost` permits.
fn saved_without_log(cost: u64) -> Vec<u8> {
    let limiter = builder().start_local().unwrap();
    assert!(limiter.check_n("acme", cost).allowed);
    limiter.snapshot()
}

#[tokio::test]
async fn smaller_quota_in_one_snapshot_cuts_no_level() {
    let (small, large) = (Quota::per_day(100).burst(1_000), Quota::per_day(100).burst(100_000));
    let with_plans = |limiter: &Limiter| {
        let scope = limiter.scope("plans", small);
        scope.set_rules(Rules::new().plan("free", small).plan("pro", large)).unwrap();
        scope
    };
    let mut snapshots = Vec::new();
    for (quota, plan, cost) in [(small, "free", 700), (large, "pro", 50_000)] {
        let spend = |limiter: &Limiter| {
            assert!(limiter.scope("raised", quota).check_n("acme", cost).allowed);
            assert!(with_plans(limiter).plan(plan).unwrap().check_n("acme", cost).allowed);
        };
        snapshots.push(saved_after(builder(), &[], spend).await);
    }
    for _ in 0..2 {
        snapshots.reverse();
        let limiter = builder().restore(&*snapshots[0]).restore(&*snapshots[1]).start_local().unwrap();
        for scope in [limiter.scope("raised", large), with_plans(&limiter).plan("pro").unwrap()] {
            assert_eq!(left(&scope, "acme"), 100_000 - 50_700);
        }
    }
}

#[tokio::test]
async fn leftover_of_version_1_undoes_no_refund() {
    let old = saved_without_log(8_000);
    let new = saved_after(builder(), &[&old], |limiter| limiter.refund("acme", 7_500)).await;
    assert_eq!([used_after(&[&old, &new]), used_after(&[&new, &old])], [500; 2]);
}

#[tokio::test]
async fn snapshot_without_a_log_is_reported_and_spoils_no_sum() {
    let mut restoring = builder().restore(saved_without_log(9));
    for cost in [100, 30] {
        let spend = |limiter: &Limiter| assert!(limiter.check_n("acme", cost).allowed);
        restoring = restoring.restore(saved_after(builder(), &[], spend).await);
    }
    let limiter = restoring.start_local().unwrap();
    assert_eq!((left(limiter.default_scope(), "acme"), limiter.health().partially_merged_keys), (10_000 - 130, 1));
}

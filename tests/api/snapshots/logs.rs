//! Snapshots of nodes, which have the log of updates too.

use peerlimit::{Builder, Limiter};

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
async fn version_1_is_saved_on_request() {
    let limiter = builder().start().await.unwrap();
    assert!(limiter.check_n("acme", 70).allowed);
    let newer = limiter.snapshot();
    let older = builder().restore(&*newer).snapshot_version(1).start().await.unwrap().snapshot();
    assert_eq!([newer[12], older[12]], [2, 1]);
    assert_eq!(used_after(&[&older]), 70);
    let error = builder().snapshot_version(3).validate().unwrap_err().to_string();
    assert!(error.contains("snapshot_version is 3, must be from 1 to 2"), "{error}");
}

//! A node restores a snapshot, and its streams fail while it gets more refunds than it can keep.

use super::*;

/// The logs of 2,000 cells have room for all updates. But a node parks only 500 updates, and keeps 250 credits.
const KEYS: u64 = 700;

fn join_amid_refunds(seed: u64, knows_scope: bool) {
    let mut service = Service::new(seed, 3, DAILY, small_log);
    assert!(service.cluster.spend(0, "", "other", 1));
    service.run(secs(1));
    let file = service.cluster.save(0);
    service.remove_oldest();
    service.run(secs(4));
    service.spend(1, 0..KEYS, 5);
    service.run(secs(2));

    service.cluster.stream_breaks = 1.0;
    service.cluster.seeds = service.cluster.running_nodes();
    service.cluster.start_with(0, [&file[..]]);
    if knows_scope {
        service.create_scope(0);
    }
    service.run(secs(1));
    (0..KEYS).for_each(|key| service.refund(1, key, 4 + key % 2));
    service.run(secs(3));
    service.cluster.stream_breaks = 0.0;
    service.await_ready(0);
    if !knows_scope {
        service.create_scope(0);
    }
    service.run(secs(15));
    service.check();
}

#[test]
fn count_of_a_peer_wins_after_parked_refunds_were_dropped() {
    play("after_parked_refunds_were_dropped", |seed| join_amid_refunds(seed, false));
}

#[test]
fn count_of_a_peer_wins_after_credits_were_dropped() {
    play("after_credits_were_dropped", |seed| join_amid_refunds(seed, true));
}

//! A node stays a member through a short cut of the network, so the limits that fail closed hold.

use std::time::Duration;

use peerlimit::{Limiter, OnTimeout, PartitionPolicy, Quota};
use peerlimit_testkit::{
    log::Log,
    virtual_net::{Direction, TIMEOUT, network},
    wait_async::eventually,
};
use tokio::time::sleep;

const MS: fn(u64) -> Duration = Duration::from_millis;

#[derive(Debug, Default, PartialEq, Eq)]
struct Damage {
    downs: usize,
    doubled_vouchers: usize,
    extra_slots: usize,
}

/// Cuts off one of three nodes, which holds both slots of a key. Meanwhile, clients try each voucher on both sides.
async fn damage_of(cuts: &[Duration], direction: Direction, policy: PartitionPolicy) -> Damage {
    let log = Log::default();
    let _capturing = log.capture_thread();
    let network = network();
    let (nodes, processes) = network.cluster::<3>(|| Limiter::builder(Quota::per_day(1)).on_partition(policy)).await;
    let limits = nodes.each_ref().map(|node| {
        let vouchers = node.default_scope().exact().on_timeout(OnTimeout::Refuse).timeout(TIMEOUT).unwrap();
        (vouchers, node.in_flight("exports", 2).on_timeout(OnTimeout::Refuse).timeout(TIMEOUT).unwrap())
    });
    sleep(MS(3_000)).await;
    let _running = (limits[0].1.acquire("acme").await.unwrap(), limits[0].1.acquire("acme").await.unwrap());

    let cuts = cuts.to_vec();
    let fault = tokio::spawn(async move {
        network.cut_for(&processes[0], direction, &cuts).await;
        // The last suspicion would expire in this time.
        sleep(MS(4_500)).await;
    });
    let mut visits = Vec::new();
    while !fault.is_finished() {
        let [(inside, _), (outside, exports), _] = limits.clone();
        let key = visits.len().to_string();
        visits.push(tokio::spawn(async move {
            let (one, other, slot) = tokio::join!(inside.check(&key), outside.check(&key), exports.acquire("acme"));
            (usize::from(one.unwrap().allowed) + usize::from(other.unwrap().allowed), slot.is_ok())
        }));
        sleep(MS(100)).await;
    }
    let mut damage = Damage { downs: log.take().matches("member down").count(), ..Damage::default() };
    let mut redemptions = Vec::new();
    for visit in visits {
        let (redeemed, has_slot) = visit.await.unwrap();
        damage.doubled_vouchers += usize::from(redeemed > 1);
        damage.extra_slots += usize::from(has_slot);
        redemptions.push(redeemed);
    }
    assert!(redemptions.ends_with(&[1; 35]), "each voucher passes a second after the cut: {redemptions:?}, {damage:?}");
    damage
}

#[tokio::test(start_paused = true)]
async fn cut_of_three_seconds_expels_no_node() {
    for direction in Direction::ALL {
        let damage = damage_of(&[MS(3_000)], direction, PartitionPolicy::Majority).await;
        assert_eq!(damage, Damage::default(), "{direction:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn flapping_link_doubles_no_voucher() {
    assert_eq!(damage_of(&[MS(2_500); 3], Direction::Both, PartitionPolicy::Available).await, Damage::default());
}

#[tokio::test(start_paused = true)]
async fn lasting_cut_is_detected_even_if_pings_pass_in_one_direction() {
    for direction in Direction::ALL {
        let log = Log::default();
        let _capturing = log.capture_thread();
        let network = network();
        let (_nodes, processes) = network.settled_cluster::<2>(|| Limiter::builder(Quota::per_day(1))).await;
        network.cut(&[&processes[0]], direction);
        let time = eventually("one side is declared down", || log.take().contains("member down")).await;
        // The next probe begins within a second, and fails after another. The suspicion then lasts for three.
        assert!((MS(4_000)..=MS(5_000)).contains(&time), "{direction:?}: {time:?} of virtual time");
    }
}

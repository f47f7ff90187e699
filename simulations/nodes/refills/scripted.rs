//! One script for each way in which a copy becomes too full. Only a cut loses datagrams.

use std::time::Duration;

use peerlimit::PartitionPolicy;
use peerlimit_testkit::virtual_net::Direction;
use tokio::time::sleep;

use super::{
    judge::{BURST, LateWithdrawals},
    service::{Service, Setup, millis},
};

const fn micros(count: u64) -> Duration {
    Duration::from_micros(count)
}

fn four_nodes(refill_secs: u64, delay: u64) -> Setup {
    Setup { nodes: 4, refill_time: Duration::from_secs(refill_secs), delay, on_partition: PartitionPolicy::default() }
}

/// Just after a pause, a node takes each update for as old as the pause.
#[tokio::test(start_paused = true)]
async fn resumed_node_takes_its_keys_back_with_their_levels() {
    for seed in 0..4 {
        let service = Service::start(seed, four_nodes(2, 2)).await;
        let resumed = service.take(1);
        resumed.process.pause_for(millis(2_000)).await;
        service.drain_all(400, micros(50)).await;
        sleep(millis(300)).await;
        service.drain_all(400, micros(200)).await;
        service.assert_no_excess(LateWithdrawals::Forbidden, &format!("seed {seed}"));
    }
}

/// The receipts arrive in the 250 ms in which a node distrusts the age of its datagrams, and their broadcasts after it.
#[tokio::test(start_paused = true)]
async fn receipt_after_a_pause_counts_as_new() {
    for wait in 238..246 {
        let service = Service::start(wait, four_nodes(2, 6)).await;
        let resumed = service.take(0);
        resumed.process.pause_for(millis(2_000)).await;
        sleep(millis(wait)).await;
        for key in 0..600 {
            service.call_on(&resumed, key, BURST);
        }
        sleep(millis(40)).await;
        service.take(0).leave();
        service.put_back(resumed);
        sleep(millis(100)).await;
        service.drain_all(600, Duration::ZERO).await;
        service.assert_no_excess(LateWithdrawals::Forbidden, &format!("{wait} ms after a pause"));
    }
}

/// The newcomer gets a delta before the level that lacks it, and keeps only the higher of the two.
#[tokio::test(start_paused = true)]
async fn delta_that_overtakes_a_join_hides_no_level() {
    for wait in 2..=8 {
        let service = Service::start(0, four_nodes(10, 2)).await;
        for key in 0..200 {
            service.call(key, BURST / 2);
        }
        sleep(millis(100)).await;
        service.join().await;
        sleep(millis(wait)).await;
        service.drain_all(200, micros(100)).await;
        sleep(millis(300)).await;
        service.drain_all(200, micros(100)).await;
        service.assert_no_excess(LateWithdrawals::Forbidden, &format!("{wait} ms after a start"));
    }
}

/// The node has missed more than its cells can charge, and the next deltas meet the exchange that brings the levels.
#[tokio::test(start_paused = true)]
async fn delta_that_overtakes_an_exchange_after_a_cut_hides_no_level() {
    for seed in 0..8 {
        let service = Service::start(seed, four_nodes(2, 6)).await;
        let cut_off = service.take(0);
        service.net.partition(&[&cut_off.process]);
        sleep(millis(2_450)).await;
        for key in 0..1_000 {
            service.call(key, 60);
        }
        sleep(millis(50)).await;
        service.net.heal();
        service.put_back(cut_off);
        for key in 0..1_000 {
            service.call(key, 30);
            sleep(millis(key % 2)).await;
        }
        service.take(0).leave();
        sleep(millis(100)).await;
        service.drain_all(1_000, micros(50)).await;
        service.assert_no_excess(LateWithdrawals::Allowed, &format!("seed {seed}"));
    }
}

/// A node asks for the burst of each key, and is cut off before the answers arrive. The other nodes take what has
/// refilled, and then what the withdrawals free.
#[tokio::test(start_paused = true)]
async fn late_withdrawal_frees_the_permits_that_have_refilled() {
    let service = Service::start(0, four_nodes(2, 2)).await;
    let caller = service.take(1);
    for key in 0..16 {
        service.call_on(&caller, key, BURST);
    }
    service.net.cut(&[&caller.process], Direction::Incoming);
    sleep(millis(10)).await;
    service.net.partition(&[&caller.process]);
    sleep(millis(870)).await;
    for key in 0..16 {
        service.call(key, 40);
    }
    sleep(millis(20)).await;
    service.net.heal();
    for _ in 0..10 {
        sleep(millis(50)).await;
        service.drain_all(16, Duration::ZERO).await;
    }
    service.assert_no_excess(LateWithdrawals::Allowed, "with late withdrawals");
    assert!(!service.excesses(LateWithdrawals::Forbidden).is_empty(), "the exception is no longer needed");
}

//! Messages that overtake an update.

use std::time::Duration;

use peerlimit::{
    Limiter, Quota, RateLimiter as _, Window,
    gossip::wire::{HEADER_LEN, Tag},
};
use peerlimit_testkit::virtual_net::Network;
use tokio::time::{Instant, sleep};

const MS: fn(u64) -> Duration = Duration::from_millis;
const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(start_paused = true)]
async fn owner_decides_on_a_request_that_overtakes_its_quota() {
    for quota in [Quota::per_day, |count| Quota::per_fixed(count, HOUR), |count| Quota::per_sliding(count, HOUR)] {
        let network = Network::new(0);
        let (nodes, _) = network.cluster::<2>(|| Limiter::builder(quota(100))).await;
        let [first, second] = nodes.each_ref().map(|node| node.default_scope().exact());
        network.intercept(|datagram| {
            let tag = datagram.payload[HEADER_LEN - 1];
            datagram.delay = Some(MS(if tag == Tag::Requests as u8 { 1 } else { 2 }));
        });
        for key in 1..=16 {
            // So few permits are not published at once, but they are more than the next quota has.
            assert!(first.check_n([key], 16).await.unwrap().allowed);
            let downgraded = second.with_quota(quota(key.into())).unwrap();
            assert!(!downgraded.check([key]).await.unwrap().allowed, "{downgraded:?}");
        }
        assert!(second.with_quota(quota(17)).unwrap().check("new").await.unwrap().allowed);
    }
}

#[tokio::test(start_paused = true)]
async fn cached_refusal_shows_a_refund_through_another_node() {
    for (quota, hours) in [
        (Quota::new(100, HOUR * 100).unwrap(), 1),
        (Quota::per_calendar(100, Window::Day), 24),
        (Quota::per_sliding(100, HOUR), 1),
    ] {
        let (nodes, _) = Network::new(0).cluster::<2>(|| Limiter::builder(quota)).await;
        let [first, second] = nodes.each_ref().map(|node| node.default_scope().exact());
        let (_, reservation) = first.reserve(b"ann", 100).await.unwrap();
        assert_eq!(second.check_n("ann", 41).await.unwrap().remaining, 0);
        reservation.settle(60).await;
        sleep(MS(500)).await;
        let refusal = second.check_n("ann", 41).await.unwrap();
        let wait = refusal.retry_after.unwrap().div_duration_f64(HOUR).round() as u64;
        assert_eq!((refusal.remaining, wait), (40, hours), "{quota:?}");
        assert!(second.check_n("ann", 40).await.unwrap().allowed);
    }
}

#[tokio::test(start_paused = true)]
async fn cached_refusal_takes_no_lag_for_a_refund() {
    let (nodes, _) = Network::new(0).settled_cluster::<2>(|| Limiter::builder(Quota::per_day(100))).await;
    let exact = nodes[0].default_scope().exact();
    for key in 0..8 {
        assert!(exact.check_n([key], 30).await.unwrap().allowed);
        sleep(MS(500)).await;
        assert!(exact.check_n([key], 3).await.unwrap().allowed);
        for _ in 0..2 {
            assert_eq!(exact.check_n([key], 80).await.unwrap().remaining, 67);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cached_refusal_takes_no_refill_for_a_refund() {
    const TOKENS: u64 = 2_000_000;
    let (nodes, _) = Network::new(0).settled_cluster::<3>(|| Limiter::builder(Quota::per_minute(TOKENS))).await;
    let handles = nodes.each_ref().map(|node| node.default_scope().exact());
    let mut asked = 0;
    for key in 0..10 {
        assert!(handles[0].check_n([key], TOKENS).await.unwrap().allowed);
        sleep(MS(500)).await;
        for handle in handles.iter().cycle().take(150) {
            let began = Instant::now();
            assert!(!handle.check_n([key], TOKENS / 10).await.unwrap().allowed);
            // Virtual time passes only while a caller waits for a datagram.
            asked += u32::from(Instant::now() > began);
            sleep(MS(5)).await;
        }
        assert!(handles[1].refund(&[key], TOKENS / 2).await.is_ok());
        sleep(MS(500)).await;
        for handle in &handles {
            assert!(handle.check_n([key], TOKENS / 10).await.unwrap().allowed);
        }
    }
    assert_eq!(asked, 20, "two nodes ask once for each key");
}

#[tokio::test(start_paused = true)]
async fn close_loses_no_count_if_its_leave_overtakes_the_last_transfer() {
    let network = Network::new(0);
    let ([closing, peer], _) = network.settled_cluster(|| Limiter::builder(Quota::per_day(100))).await;
    network.set_delay_millis(20..=20);
    // Datagrams arrive before the bytes of a stream, except that those with counts are lost.
    network.intercept(|datagram| {
        let has_counts = datagram.payload[HEADER_LEN - 1] == Tag::Deltas as u8;
        datagram.delay = if has_counts { None } else { Some(MS(0)) };
    });
    let keys = || (0..500_u32).map(u32::to_be_bytes);
    assert!(keys().all(|key| closing.allow(key)));
    closing.close().await;
    sleep(MS(1_000)).await;
    assert_eq!(keys().filter(|key| peer.usage(key).used == 1).count(), 500);
}

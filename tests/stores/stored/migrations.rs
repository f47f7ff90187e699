//! A slot moves from one master of a cluster to another.

use std::{mem::take, time::Duration};

use peerlimit::{Exact, Quota, RateLimiter as _, stores::redis::Redis};
use tokio::task::JoinSet;

use crate::{
    conformance::Answers as _,
    redis::{
        member::{self, Member, ON_FIRST, ON_LAST, ON_SECOND},
        support,
    },
};

use super::{MONTH, QUOTAS, admitted, network::Network, strict, used};

fn connect(master: &Member) -> Redis {
    support::with_long_timeouts(Redis::cluster([master.url()])).build().unwrap()
}

#[tokio::test]
async fn key_that_waits_for_its_move_keeps_its_count() {
    let masters = member::masters(2, &[]).await;
    let redis = connect(&masters[0]);
    let handles = QUOTAS.map(|quota| strict(&redis, quota));
    let log = redis.sliding_log("log", Quota::per_day(1_000));
    let slot = masters[0].slot_of(ON_FIRST).await;
    let mut calls = 0;
    // A sliding log changes its form at 32 entries.
    let mut call = async |times| {
        calls += times;
        for handle in &handles {
            assert_eq!((admitted(handle, ON_FIRST, times).await, used(handle, ON_FIRST).await), (times, calls));
        }
        assert_eq!(admitted(&log, ON_FIRST, times).await, times);
        assert_eq!(log.charged(ON_FIRST.as_bytes(), 0).await.remaining, 1_000 - calls);
    };
    call(1).await;
    masters[0].begin_move(slot, &masters[1]).await;
    call(50).await;
    masters[0].end_move(slot, &masters[1]).await;
    call(1).await;
    assert_eq!(masters[1].ask::<String>(&format!("TYPE peerlimit:{{={ON_FIRST}}}:log:=log")).await, "list");
}

/// Each call rewrites the whole string. And no release can turn a string of 8,000 entries into a list.
#[tokio::test]
async fn log_stays_short_if_its_move_never_ends() {
    let masters = member::masters(2, &[]).await;
    let log = connect(&masters[0]).sliding_log("log", Quota::per_day(3_000));
    assert_eq!(admitted(&log, ON_FIRST, 1).await, 1);
    masters[0].begin_move(masters[0].slot_of(ON_FIRST).await, &masters[1]).await;
    assert_eq!(admitted(&log, ON_FIRST, 3_010).await, 2_999);
    assert_eq!(log.refunded(ON_FIRST.as_bytes(), 2_000).await.remaining, 2_000);
    assert_eq!(admitted(&log, ON_FIRST, 2_010).await, 2_000);
    let bytes: u32 = masters[0].ask(&format!("STRLEN peerlimit:{{={ON_FIRST}}}:log:=log")).await;
    assert!(bytes <= 1_024 * 16, "{bytes} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_counts_once_while_its_slot_moves_to_a_master_without_scripts() {
    let masters = member::masters(3, &[]).await;
    let handle = strict(&connect(&masters[0]), MONTH);
    let slot = masters[0].slot_of(ON_SECOND).await;
    let call = async |handle: Exact| {
        let _state = handle.charge(ON_SECOND.as_bytes(), 3).await.unwrap();
        let _state = handle.refund(ON_SECOND.as_bytes(), 2).await.unwrap();
    };
    call(handle.clone()).await;
    let mut callers = JoinSet::new();
    for (from, to) in [(1, 0), (0, 2), (2, 1)].map(|(from, to)| (&masters[from], &masters[to])) {
        to.run("SCRIPT FLUSH").await;
        for step in 0..3 {
            callers.extend((0..20).map(|_| call(handle.clone())));
            match step {
                0 => from.begin_move(slot, to).await,
                1 => assert!(from.move_key(slot, to).await),
                _ => from.end_move(slot, to).await,
            }
            callers.extend((0..20).map(|_| call(handle.clone())));
            take(&mut callers).join_all().await;
        }
        member::agree(&masters).await;
    }
    assert_eq!(used(&handle, ON_SECOND).await, 1 + 3 * 3 * 40);
}

/// A master is in no list of slots until its first move has ended.
#[tokio::test]
async fn refreshes_keep_the_connection_to_a_slow_new_master() {
    let masters = member::masters(3, &[]).await;
    let newcomer = Member::start(&[]).await;
    let network = Network::to(&newcomer.server, Duration::from_millis(175));
    newcomer.run(&format!("CONFIG SET cluster-announce-port {}", network.port)).await;
    member::agree(masters.iter().chain([&newcomer])).await;
    let is_announced = async || masters[2].has("CLUSTER NODES", &format!(":{}@", network.port)).await;
    support::eventually("the port of the new master", is_announced).await;
    masters[2].begin_move(masters[2].slot_of(ON_LAST).await, &newcomer).await;
    let unserved = masters[0].slot_of(ON_FIRST).await;
    for master in &masters {
        master.run(&format!("CLUSTER DELSLOTS {unserved}")).await;
    }
    let handle = strict(&connect(&masters[0]), MONTH);
    let _causes_refreshes = tokio::spawn(handle.peek(ON_FIRST.as_bytes()));
    assert_eq!(admitted(&handle, ON_LAST, 2).await, 2);
    let connections = network.connections();
    assert_eq!(admitted(&handle, ON_LAST, 5).await, 5);
    assert_eq!(network.connections(), connections);
}

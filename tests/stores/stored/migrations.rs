//! A slot moves from one master of a cluster to another.

use peerlimit::{Quota, stores::redis::Redis};

use crate::{
    conformance::Answers as _,
    redis::{
        member::{self, Member, ON_FIRST},
        support,
    },
};

use super::{QUOTAS, admitted, strict, used};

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

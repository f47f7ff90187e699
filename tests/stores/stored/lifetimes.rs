//! The key of a window lives until the window has ended, although most writes leave its expiry alone.

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Exact, Scope, stores::redis::Redis};

use crate::redis::support::{self, Raw};

use super::{admitted, clock, monthly, scope_with, used};

const NAME: &str = "peerlimit:{=ann}:month-1801440000:=tokens";
const DAY_SECS: u64 = 86_400;

/// Returns the scope of a node for which the month ends in this many days.
fn scope(days: u64) -> Scope {
    let clock = clock();
    clock.set_date(UNIX_EPOCH + Duration::from_secs(1_801_440_000 - days * DAY_SECS));
    scope_with(&clock, monthly(1_000_000))
}

fn node(redis: &Redis, days: u64) -> Exact {
    scope(days).exact().stored_in(redis)
}

async fn days_left(raw: &mut Raw) -> u64 {
    raw.ask::<u64>(&format!("TTL {NAME}")).await / DAY_SECS
}

#[tokio::test]
async fn first_admissions_renew_the_expiry_and_then_one_in_61() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    for cost in [1, 61, 500] {
        let handle = node(&support::redis_at(&server), 20);
        let mut renewals = Vec::new();
        for admission in 0..130 {
            assert!(handle.check_n("ann", cost).await.unwrap().allowed);
            if days_left(&mut raw).await == 20 {
                renewals.push(admission);
                assert!(raw.ask::<bool>(&format!("EXPIRE {NAME} {DAY_SECS}")).await);
            }
        }
        assert_eq!(renewals, [0, 1, 2, 3, 61, 122], "at a cost of {cost}");
        assert_eq!(used(&handle, "ann").await, 130 * cost);
        let _ok: String = raw.ask("FLUSHALL").await;
    }
}

#[tokio::test]
async fn node_whose_clock_is_ahead_ends_no_month_early() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let [ahead, right] = [1, 20].map(|days| node(&support::redis_at(&server), days));
    for (handle, requests, days) in [(&ahead, 1, 1), (&right, 1, 20), (&ahead, 130, 20)] {
        assert_eq!(admitted(handle, "ann", requests).await, requests);
        assert_eq!(days_left(&mut raw).await, days);
    }
}

#[tokio::test]
async fn local_count_renews_the_expiry() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let redis = support::redis_at(&server);
    assert_eq!(admitted(&node(&redis, 1), "ann", 10).await, 10);
    let local = scope(20);
    local.charge("ann", 30);
    let right = local.exact().stored_in(&redis);
    assert_eq!((used(&right, "ann").await, days_left(&mut raw).await), (40, 20));
}

#[tokio::test]
async fn expiry_is_renewed_without_the_permission_for_pttl() {
    let server = support::start();
    let mut raw = Raw::connect(&server).await;
    let _ok: String = raw.ask(&format!("ACL SETUSER app on >hush {} -pttl", support::documented_acl())).await;
    let builder = Redis::builder(format!("redis://app:hush@{}/", server.addr()));
    let redis = support::with_long_timeouts(builder).build().unwrap();
    for days in [1, 20] {
        assert_eq!((admitted(&node(&redis, days), "ann", 1).await, days_left(&mut raw).await), (1, days));
    }
}

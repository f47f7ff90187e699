//! What callers see of a wrong wall clock. `cargo sim wall_clocks` tests the counts, and the warnings.

use std::{
    convert::Infallible,
    time::{Duration, SystemTime},
};

use http::{Request, Response};
use peerlimit::{
    Limiter, ManualClock, Quota, RateLimiter as _, Secrets, Window,
    http::{RateLimitLayer, key},
};
use peerlimit_testkit::{
    http::Body,
    virtual_net::{DELIVERY_TIME, IN_1970, Machine, Network, network, start_date},
};
use tokio::time::sleep;
use tower::{Layer as _, ServiceExt as _, service_fn};

const HOUR: Duration = secs(3_600);
const DAY: Duration = secs(86_400);
/// Clocks in the next day, the day before, and 1970.
const ERRORS: [i64; 3] = [30 * 3_600_000, -9 * 3_600_000, IN_1970];

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Starts three nodes, of which the last is outvoted.
async fn outvoted(error: i64) -> (Network, Vec<Machine>) {
    let network = network();
    let machines = network.machines(&[0, 0, error]).await;
    network.until_true_time(&machines).await;
    (network, machines)
}

/// Checks that a wait which begins now ends at `end`, apart from the round trip of a report.
#[track_caller]
fn assert_ends_at(network: &Network, wait: Duration, end: SystemTime) {
    let left = end.duration_since(network.date()).unwrap();
    assert!(wait.abs_diff(left) < Duration::from_millis(10), "{wait:?} instead of {left:?}");
}

#[tokio::test(start_paused = true)]
async fn waits_and_usage_of_an_outvoted_node_describe_the_window_that_counts() {
    for error in ERRORS {
        let (network, machines) = outvoted(error).await;
        let bought = start_date() - HOUR;
        for (quota, start, window) in [
            (Quota::per_calendar(2, Window::Day), None, Some(start_date()..start_date() + DAY)),
            (Quota::per_fixed(2, HOUR), None, Some(start_date()..start_date() + HOUR)),
            (Quota::per_fixed(2, DAY), Some(bought), Some(bought..bought + DAY)),
            (Quota::per_sliding(2, HOUR), None, None),
        ] {
            let end = window.as_ref().map_or(start_date() + HOUR * 11 / 10, |window| window.end);
            let [right, wrong] = [0, 2].map(|at| {
                let scope = machines[at].node.scope(&quota.to_string(), quota);
                start.map_or(scope.clone(), |start| scope.starting_at(start).unwrap())
            });
            assert_ends_at(&network, wrong.check("ann").reset_after, end);
            sleep(DELIVERY_TIME).await;
            assert!(wrong.exact().check("ann").await.unwrap().allowed);
            sleep(DELIVERY_TIME).await;
            for scope in [right, wrong] {
                let usage = scope.usage("ann");
                assert_eq!((usage.used, &usage.window), (2, &window), "{quota}, {error}");
                assert_ends_at(&network, usage.reset_after, end);
                assert_ends_at(&network, scope.check("ann").retry_after.unwrap(), end);
                assert_ends_at(&network, scope.exact().check("ann").await.unwrap().retry_after.unwrap(), end);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn header_fields_of_an_outvoted_node_equal_those_of_its_peers() {
    let (network, machines) = outvoted(ERRORS[0]).await;
    let days = |at: usize| machines[at].node.scope("days", Quota::per_calendar(1, Window::Day));
    assert!(days(2).allow("ann"));
    // The fields have whole seconds, so ask in the middle of one.
    sleep((start_date() + Duration::from_millis(19_500)).duration_since(network.date()).unwrap()).await;
    for at in [0, 2] {
        let handler = service_fn(async |_| Ok::<_, Infallible>(Response::new(Body::default())));
        let service = RateLimitLayer::new(days(at), key::header(http::HeaderName::from_static("user"))).layer(handler);
        let response = service.oneshot(Request::builder().header("user", "ann").body(Body::default()).unwrap());
        let response = response.await.unwrap();
        assert_eq!(response.headers()["retry-after"], "86381");
        assert_eq!(response.headers()["ratelimit"], "\"days\";r=0;t=86381");
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_of_an_outvoted_node_is_refunded_after_its_host_is_corrected() {
    let (_, machines) = outvoted(ERRORS[0]).await;
    let tokens = [0, 1, 2].map(|at| machines[at].node.scope("tokens", Quota::per_calendar(100, Window::Day)));
    let (_, reservation) = tokens[2].reserve(b"ann", 80).await.unwrap();
    machines[2].process.set_clock_error(0);
    reservation.settle(30).await;
    sleep(DELIVERY_TIME).await;
    assert_eq!(tokens.map(|scope| scope.usage("ann").used), [30; 3]);
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_an_outvoted_node_has_the_date_of_its_host() {
    let (network, machines) = outvoted(ERRORS[0]).await;
    let quota = Quota::per_hour(10);
    assert!(machines[2].node.scope("hours", quota).check_n("ann", 10).allowed);
    // A restart on that host comes before any vote, and must not take 30 hours for its downtime.
    let clock = ManualClock::new();
    clock.set_date(network.date() + 30 * HOUR);
    let builder = Limiter::builder(quota).secret(Secrets::new([[7; 32]]).unwrap());
    let restored = builder.restore(machines[2].node.snapshot()).start_local_with_clock(clock).unwrap();
    assert_eq!(restored.scope("hours", quota).usage("ann").used, 10);
}

//! What callers and operators see of a wrong wall clock. `cargo sim wall_clocks` tests the counts.

use std::{
    convert::Infallible,
    time::{Duration, SystemTime},
};

use http::{Request, Response};
use peerlimit::{
    Limiter, ManualClock, Problem, ProblemKind, Quota, RateLimiter as _, Secrets, Window,
    http::{RateLimitLayer, key},
};
use peerlimit_testkit::{
    http::Body,
    log::Log,
    virtual_net::{DELIVERY_TIME, IN_1970, Machine, Network, network, start_date},
    wait_async::eventually,
};
use tokio::time::sleep;
use tower::{Layer as _, ServiceExt as _, service_fn};

const HOUR: Duration = secs(3_600);
const DAY: Duration = secs(86_400);
const OUTVOTED: &str = "this host's wall clock differs";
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

fn problem(node: &Limiter, kind: ProblemKind) -> Option<Problem> {
    node.health().problems.into_iter().find(|problem| problem.kind == kind)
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

#[tokio::test(start_paused = true)]
async fn outvoted_node_logs_that_once_and_clock_skew_keeps_its_ten_seconds() {
    for (error, is_outvoted, is_skewed) in [(90, false, false), (300, true, false), (-40_000, true, true)] {
        let log = Log::default();
        let _capture = log.capture_thread();
        let network = network();
        let machines = network.machines(&[0, 0, error]).await;
        machines.iter().for_each(|machine| _ = network.time_error(&machine.node));
        sleep(secs(20)).await;
        let text = log.take();
        assert_eq!(text.matches(OUTVOTED).count(), usize::from(is_outvoted), "{text}");
        assert_eq!(text.matches("WARN").count(), usize::from(is_outvoted) + 4 * usize::from(is_skewed), "{text}");
        for Machine { node, .. } in &machines {
            let kinds: Vec<_> = node.health().problems.iter().map(|problem| problem.kind).collect();
            assert_eq!(kinds, Vec::from_iter(is_skewed.then_some(ProblemKind::ClockSkew)));
        }
        let skews = machines[2].node.health().peers.into_iter().map(|peer| peer.clock_skew.as_millis() as u64);
        assert!(skews.into_iter().all(|skew| skew.abs_diff(error.unsigned_abs()) < 5));

        machines[2].process.set_clock_error(0);
        sleep(secs(10)).await;
        assert_eq!(log.take().matches("by this host's wall clock again").count(), usize::from(is_outvoted));
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_without_windows_report_no_clocks() {
    let log = Log::default();
    let _capture = log.capture_thread_up_to(tracing::Level::WARN);
    for errors in [&[0, 40_000][..], &[0, 0, 40_000]] {
        let network = network();
        let machines = network.machines(errors).await;
        sleep(secs(20)).await;
        for Machine { node, .. } in &machines {
            let health = node.health();
            assert!(
                health.problems.is_empty() && health.peers.iter().all(|peer| peer.clock_skew.is_zero()),
                "{health}"
            );
        }
        assert_eq!(log.take(), "");
        // The vote does not wait for the first window.
        assert_eq!(network.has_true_time(&machines[errors.len() - 1].node), errors.len() == 3);
    }
}

#[tokio::test(start_paused = true)]
async fn difference_without_a_majority_is_a_problem_that_names_both_nodes() {
    for (errors, delay) in [(&[0, 1_100][..], 1), (&[0, -2_500], 400), (&[0, 0, 2_500, 2_500], 1)] {
        let log = Log::default();
        let _capture = log.capture_thread();
        let network = network();
        network.set_delay_millis(delay..=delay);
        let machines = network.machines(&vec![0; errors.len()]).await;
        machines.iter().zip(errors).for_each(|(machine, error)| machine.process.set_clock_error(*error));
        machines.iter().for_each(|machine| _ = network.time_error(&machine.node));
        let reports = || machines.iter().filter_map(|of| problem(&of.node, ProblemKind::WindowsDiffer)).count();
        eventually("all nodes report the difference", || reports() == errors.len()).await;
        // The report lasts, also while slow exchanges show no difference.
        for _ in 0..5 {
            machines[0].process.pause_for(secs(2)).await;
            sleep(secs(1)).await;
        }
        for ends in [[0, errors.len() - 1], [errors.len() - 1, 0]] {
            let Problem { description, .. } = problem(&machines[ends[0]].node, ProblemKind::WindowsDiffer).unwrap();
            assert!(ends.iter().all(|at| description.contains(&machines[*at].process.addr().to_string())));
            assert!(machines[ends[0]].node.health().to_string().contains(&description));
        }
        assert_eq!(log.take().matches("problem=\"windows_differ\"").count(), errors.len());

        machines.iter().for_each(|machine| machine.process.set_clock_error(0));
        eventually("the problem ends", || reports() == 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn difference_below_a_second_or_one_that_a_vote_corrects_is_no_problem() {
    for (nodes, error) in [(2, 900), (3, 2_500), (5, -2_500)] {
        let log = Log::default();
        let _capture = log.capture_thread();
        let network = network();
        let machines = network.machines(&vec![0; nodes]).await;
        machines.iter().for_each(|machine| _ = network.time_error(&machine.node));
        for machine in &machines {
            machine.process.set_clock_error(error);
            sleep(secs(12)).await;
            machine.process.set_clock_error(0);
            sleep(secs(6)).await;
        }
        assert!(!log.take().contains("windows_differ"), "{nodes} nodes");
    }
}

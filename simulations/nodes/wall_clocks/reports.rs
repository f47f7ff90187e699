//! What operators see of a wrong wall clock.

use peerlimit::{Limiter, Problem, ProblemKind};
use peerlimit_testkit::{
    log::Log,
    virtual_net::{Machine, network},
    wait_async::eventually,
};
use tokio::time::sleep;

use super::secs;

const OUTVOTED: &str = "this host's wall clock differs";

fn problem(node: &Limiter, kind: ProblemKind) -> Option<Problem> {
    node.health().problems.into_iter().find(|problem| problem.kind == kind)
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

#[tokio::test(start_paused = true)]
async fn node_asks_each_peer_in_turn_after_its_clock_has_jumped() {
    let network = network();
    let machines = network.machines(&[0; 4]).await;
    for step in 1..=100 {
        sleep(secs(5)).await;
        assert!(network.has_true_time(&machines[0].node));
        machines[0].process.set_clock_error(step * 40_000);
        // The vote needs all three peers. A node begins an exchange at least every 1.25 seconds.
        let vote = network.until_true_time(&machines).await;
        assert!(vote < secs(4), "step {step}: {vote:?}");
    }
}

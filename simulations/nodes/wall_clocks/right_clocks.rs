//! Right clocks are never outvoted, and cause no warning, however late their reports arrive.

use std::time::Duration;

use peerlimit::{OnTimeout, ProblemKind, Quota, RateLimiter as _, Window};
use peerlimit_testkit::{
    log::Log,
    sim::play_some_or_all,
    virtual_net::{Machine, Network, start_date},
    wait_async::eventually,
};
use tokio::time::sleep;

use crate::nodes::shop::in_virtual_time;

use super::{millis, play, secs};

/// Checks ten times a second that each node follows its host's clock, which has one of these errors.
async fn watch(network: &Network, machines: &[Machine], errors: &[i64], time: Duration) {
    for _ in 0..time.as_millis() / 100 {
        for (Machine { node, .. }, error) in machines.iter().zip(errors) {
            assert_eq!(network.time_error(node), *error);
            assert!(node.health().problems.iter().all(|problem| problem.kind != ProblemKind::WindowsDiffer));
        }
        sleep(millis(100)).await;
    }
}

#[track_caller]
fn assert_silent_on_clocks(log: &Log) {
    assert_eq!(log.take().lines().find(|line| line.contains("clock")), None);
}

#[test]
fn pauses_and_a_long_delay_outvote_no_clock_and_cause_no_warning() {
    for errors in [&[0, 90][..], &[0, 45, -45], &[0; 4]] {
        for delay in [1..=2, 1..=400, 400..=400] {
            play("pauses_and_a_long_delay", async |network| {
                let log = Log::default();
                let _capture = log.capture_thread();
                network.set_delay_millis(delay.clone());
                let machines = network.machines(errors).await;
                let pauses = async {
                    for (pause, machine) in (1..=16).zip(machines.iter().cycle()) {
                        machine.process.pause_for(millis(pause * 250)).await;
                        sleep(millis(pause % 3 * 700)).await;
                    }
                };
                tokio::join!(watch(&network, &machines, errors, secs(60)), pauses);
                assert_silent_on_clocks(&log);
            });
        }
    }
}

/// Each key asks once on each node, 700 ms apart. At 80 ms of delay, an outvoted node's time can be wrong by 250 ms.
#[test]
fn month_ends_once_for_distant_nodes() {
    for (errors, margin) in [([0; 3], Duration::ZERO), ([0, 0, 2_500], millis(250)), ([0, 0, -40_000], millis(250))] {
        play("month_ends_once", async |network| {
            let february = start_date() + secs(17 * 86_400);
            sleep(secs(17 * 86_400 - 30)).await;
            network.set_delay_millis(80..=80);
            let machines = network.machines(&errors).await;
            let months = machines.iter().map(|of| of.node.scope("months", Quota::per_calendar(1, Window::Month)));
            let months: Vec<_> = months
                .map(|scope| scope.exact().on_timeout(OnTimeout::Fail).timeout(secs(1)).expect("a valid timeout"))
                .collect();
            sleep(february.duration_since(network.date()).expect("a date in January") - secs(4)).await;
            let visits = (0..120_u8).map(|key| {
                let (months, network) = (months.clone(), network.clone());
                tokio::spawn(async move {
                    sleep(millis(50) * key.into()).await;
                    let mut had_quota = [false; 2];
                    for turn in 0..3 {
                        let sent = network.date();
                        if (february - margin..february + margin).contains(&sent) {
                            return;
                        }
                        let decision = months[usize::from(key + turn) % 3].decide(&[key], 1).await.expect("an answer");
                        let is_spent = std::mem::replace(&mut had_quota[usize::from(sent >= february)], true);
                        assert_eq!(decision.allowed, !is_spent, "key {key}, turn {turn}");
                        sleep(millis(700)).await;
                    }
                })
            });
            for visit in visits.collect::<Vec<_>>() {
                visit.await.expect("the right answers");
            }
        });
    }
}

#[test]
#[ignore = "takes a minute"]
fn hundred_nodes_outvote_only_a_wrong_clock() {
    play_some_or_all("hundred_nodes_outvote", [1, 2], |seed, _| {
        in_virtual_time(async {
            let log = Log::default();
            let _capture = log.capture_thread();
            let network = Network::new(seed);
            let machines = network.machines(&[0; 100]).await;
            watch(&network, &machines, &[0; 100], secs(30)).await;
            assert_silent_on_clocks(&log);

            machines[0].process.freeze_for(secs(3)).await;
            machines[0].process.set_clock_error(0);
            watch(&network, &machines, &[0; 100], secs(10)).await;

            let newcomer = network.join(&machines, 40_000).await;
            assert!(network.has_true_time(&newcomer.node));
            machines[1].process.set_clock_error(40_000);
            let vote = eventually("the step is outvoted", || network.has_true_time(&machines[1].node)).await;
            println!("seed {seed}: the vote takes {vote:?}");
        });
    });
}

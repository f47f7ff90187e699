//! Frozen virtual machines, whose wall clocks are right when they resume. Their monotonic clocks lack the freeze.

use std::time::Duration;

use peerlimit::{OnTimeout, Quota, RateLimiter as _, Rules, Scope, Window};
use peerlimit_testkit::virtual_net::{Machine, TIMEOUT};
use tokio::{task::JoinSet, time::sleep};

use super::{millis, play, secs};

const NIGHT: Duration = secs(25 * 3_600);

async fn freeze(machines: &[Machine], time: Duration) {
    let mut freezes = JoinSet::new();
    for Machine { process, .. } in machines.iter().cloned() {
        freezes.spawn(async move {
            process.freeze_for(time).await;
            process.set_clock_error(0);
        });
    }
    freezes.join_all().await;
}

fn logins(machine: &Machine) -> Scope {
    let logins = machine.node.scope("logins", Quota::per_calendar(1, Window::Day));
    logins.set_rules(Rules::new().lockout(secs(900))).expect("valid rules");
    logins
}

#[test]
fn frozen_machines_wake_up_in_the_window_of_the_new_day() {
    // The first node of the second cluster is outvoted until the freeze.
    for errors in [[0; 7], [2_500, 0, 0, 0, 0, 0, 0]] {
        play("frozen_machines_wake_up", async |network| {
            let machines = network.machines(&errors).await;
            sleep(secs(20)).await;
            let keys = || (0..140_u8).zip(machines.iter().cycle());
            assert!(keys().all(|(key, machine)| logins(machine).allow([key])));
            sleep(secs(1)).await;
            freeze(&machines, NIGHT).await;
            for (key, machine) in keys() {
                assert!(logins(machine).allow([key]), "key {key} is locked out");
                assert!(machines.iter().all(|of| network.time_error(&of.node) == 0), "at key {key}");
                sleep(millis(50)).await;
            }
        });
    }
}

#[test]
fn reports_that_were_under_way_in_a_freeze_outvote_no_clock() {
    play("reports_that_were_under_way", async |network| {
        let machines = network.machines(&[0; 3]).await;
        network.set_delay_millis(400..=400);
        for _ in 0..40 {
            freeze(&machines[..1], millis(2_500)).await;
            for _ in 0..50 {
                assert!(machines.iter().all(|of| network.time_error(&of.node) == 0));
                sleep(millis(100)).await;
            }
        }
    });
}

#[test]
fn frozen_owner_that_was_declared_down_admits_nothing_twice() {
    // Peers ignore the admissions of a node that is down, but not its later refunds. Its retries follow these refunds.
    for (quota, delay) in [(Quota::per_day(5), 1..=5), (Quota::per_sliding(5, secs(900)), 10..=10)] {
        play("frozen_owner", async |network| {
            network.set_delay_millis(delay.clone());
            let machines = network.machines(&[0; 5]).await;
            let strict = |of: &Machine| of.node.scope("logins", quota).exact().on_timeout(OnTimeout::Refuse);
            let logins: Vec<_> = machines.iter().map(|of| strict(of).timeout(TIMEOUT).expect("a timeout")).collect();
            for round in 0..6_u8 {
                sleep(secs(10)).await;
                let time = secs(7 + u64::from(round));
                // The peers decide just before the machine resumes. Its own requests wait for that.
                let requests = async {
                    sleep(time - millis(80)).await;
                    let mut requests = Vec::new();
                    for (key, at) in (0..20).flat_map(|key| (0..15).map(move |turn| (key, turn % 5))) {
                        let limit = logins[at].clone();
                        let request = async move { limit.decide(&[round, key], 1).await.expect("an answer").allowed };
                        requests.push((key, machines[at].process.spawn(request)));
                    }
                    requests
                };
                let mut passed = Vec::new();
                for (key, request) in tokio::join!(freeze(&machines[..1], time), requests).1 {
                    passed.push(request.await.expect("the request ends").then_some(key));
                }
                let by_key: Vec<_> = (0..20).map(|key| passed.iter().filter(|of| **of == Some(key)).count()).collect();
                assert_eq!(by_key, [5; 20], "{quota}, round {round}");
            }
        });
    }
}

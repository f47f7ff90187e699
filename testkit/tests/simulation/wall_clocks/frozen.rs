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
    for quota in [Quota::per_day(5), Quota::per_sliding(5, secs(900))] {
        play("frozen_owner", async |network| {
            let machines = network.machines(&[0; 5]).await;
            let strict = |of: &Machine| of.node.scope("logins", quota).exact().on_timeout(OnTimeout::Refuse);
            let logins: Vec<_> = machines.iter().map(|of| strict(of).timeout(TIMEOUT).expect("a timeout")).collect();
            for round in 0..4_u8 {
                sleep(secs(10)).await;
                freeze(&machines[..1], secs(12)).await;
                let mut requests = JoinSet::new();
                for (key, limit) in (0..20).flat_map(|key| logins.iter().cycle().take(15).map(move |of| (key, of))) {
                    let decision = limit.decide(&[round, key], 1);
                    requests.spawn(async move { decision.await.expect("an answer").allowed.then_some(key) });
                }
                let passed = requests.join_all().await;
                let by_key: Vec<_> = (0..20).map(|key| passed.iter().filter(|of| **of == Some(key)).count()).collect();
                assert_eq!(by_key, [5; 20], "{quota}, round {round}");
            }
        });
    }
}

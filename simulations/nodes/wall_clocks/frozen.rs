//! Frozen virtual machines, whose wall clocks are right when they resume. Their monotonic clocks lack the freeze.

use std::time::Duration;

use peerlimit::{OnTimeout, Quota, RateLimiter as _, Rules, Scope, Window};
use peerlimit_testkit::{
    sim::play_some_or_all,
    virtual_net::{Machine, Network, TIMEOUT},
};
use tokio::{task::JoinSet, time::sleep};

use crate::nodes::shop::in_virtual_time;

use super::{millis, play, secs};

const NIGHT: Duration = secs(25 * 3_600);

async fn freeze(machines: &[Machine], time: Duration) {
    let mut freezes = JoinSet::new();
    for machine in machines {
        let process = machine.process.clone();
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

/// An owner that does not notice its absence decides on the requests that have waited, until it learns that it is down.
/// If datagrams are reordered, that doubles a voucher in about one of forty returns, so the test has 240 of them.
#[test]
fn frozen_owner_that_was_declared_down_admits_nothing_twice() {
    let script = async |network: Network| {
        network.set_delay_millis(1..=5);
        let machines = network.machines(&[0; 3]).await;
        let vouchers = |at: usize| {
            let exact = machines[at].node.scope("vouchers", Quota::per_calendar(1, Window::Day)).exact();
            exact.on_timeout(OnTimeout::Refuse).timeout(TIMEOUT).expect("a valid timeout")
        };
        let vouchers = [0, 1, 2].map(vouchers);
        for round in 0..30_u8 {
            sleep(secs(8)).await;
            let requests = async {
                sleep(secs(7)).await;
                let mut requests = Vec::new();
                for key in 0..30 {
                    requests.push([0, 2].map(|at| {
                        let limit = vouchers[at].clone();
                        let request = async move { limit.decide(&[round, key], 1).await.expect("an answer").allowed };
                        machines[at].process.spawn(request)
                    }));
                    sleep(millis(100)).await;
                }
                requests
            };
            for [of_peer, of_frozen] in tokio::join!(freeze(&machines[2..], secs(10)), requests).1 {
                let passed = [of_peer.await, of_frozen.await].map(|allowed| allowed.expect("the request ends"));
                assert_ne!(passed, [true; 2], "round {round}");
            }
        }
    };
    play_some_or_all("frozen_owner", [8, 20], |seed, _| in_virtual_time(async { script(Network::new(seed)).await }));
}

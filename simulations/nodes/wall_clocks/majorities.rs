//! Majorities of wrong clocks. When the right clocks are the majority again, all nodes count in the right window.

use peerlimit::{Quota, Scope, Window};
use peerlimit_testkit::{
    virtual_net::{DELIVERY_TIME, Machine},
    wait_async::eventually,
};
use tokio::time::sleep;

use super::{DAY, play, secs};

/// A clock with this error is in the next month.
const AHEAD: i64 = 20 * DAY;

fn months(machine: &Machine) -> Scope {
    machine.node.scope("months", Quota::per_calendar(10, Window::Month))
}

/// Checks that all nodes count in the window of the last one.
async fn assert_one_window(machines: &[Machine]) {
    assert!(months(machines.last().expect("a node")).check_n("bob", 10).allowed);
    sleep(DELIVERY_TIME).await;
    let used: Vec<_> = machines.iter().map(|machine| months(machine).usage("bob").used).collect();
    assert_eq!(used, vec![10; machines.len()]);
}

#[test]
fn two_founders_on_a_wrong_host_leave_their_window_when_they_are_outvoted() {
    play("two_founders", async |network| {
        let mut machines = network.machines(&[AHEAD, AHEAD]).await;
        assert!(machines.iter().all(|machine| months(machine).allow("ann")));
        for _ in 0..3 {
            machines.push(network.join(&machines, 0).await);
            assert!(months(&machines[machines.len() - 1]).allow("ann"));
        }
        network.until_true_time(&machines).await;
        assert_one_window(&machines).await;
    });
}

#[test]
fn right_node_follows_two_wrong_founders_and_returns_with_them() {
    play("right_node_follows", async |network| {
        let machines = network.machines(&[AHEAD, AHEAD, 0]).await;
        assert!(machines.iter().all(|machine| months(machine).allow("ann")));
        sleep(secs(10)).await;
        assert!((network.time_error(&machines[2].node) - AHEAD).abs() < 10);
        machines[..2].iter().for_each(|machine| machine.process.set_clock_error(0));
        sleep(secs(10)).await;
        assert_one_window(&machines).await;
    });
}

#[test]
fn node_that_is_pulled_along_keeps_the_counts_of_its_own_clock() {
    play("node_that_is_pulled_along", async |network| {
        let mut machines = network.machines(&[0]).await;
        assert!(months(&machines[0]).check_n("ann", 7).allowed);
        for _ in 0..2 {
            machines.push(network.join(&machines, AHEAD).await);
        }
        eventually("the right clock is outvoted", || network.time_error(&machines[0].node) > DAY).await;
        // A node forgets a clock that no member has reported for an hour.
        sleep(secs(3_700)).await;
        machines[1..].iter().for_each(|machine| machine.process.set_clock_error(0));
        network.until_true_time(&machines).await;
        assert!(machines.iter().all(|machine| months(machine).usage("ann").used == 7));
    });
}

#[test]
fn node_that_is_outvoted_by_clocks_that_were_set_back_continues_its_window() {
    play("outvoted_by_clocks_that_were_set_back", async |network| {
        let machines = network.machines(&[0; 3]).await;
        let days = |at: usize| machines[at].node.scope("days", Quota::per_calendar(1, Window::Day));
        sleep(secs(10)).await;
        assert!(days(0).allow("ann"));
        sleep(secs(10)).await;
        // The network has begun at midnight, so these clocks show the day before.
        machines[..2].iter().for_each(|machine| machine.process.set_clock_error(-300_000));
        eventually("the last right clock is outvoted", || network.time_error(&machines[2].node).abs() > 100).await;
        assert!((0..3).all(|at| !days(at).allow("ann")));
    });
}

//! One wrong clock among three or more neither doubles a quota, nor refuses honest clients.

use peerlimit::{Quota, Window};
use peerlimit_testkit::virtual_net::{DELIVERY_TIME, IN_1970, Network, TIMEOUT};
use tokio::time::{Instant, sleep};

use super::{
    DAY, HOUR,
    clients::{Clients, Fault},
    millis, play, secs,
};

#[track_caller]
fn assert_none(faults: &[Fault]) {
    let first: Vec<_> = faults.iter().take(3).map(|fault| &fault.what).collect();
    assert!(faults.is_empty(), "{} faults, such as {first:?}", faults.len());
}

fn play_steady(name: &str, error: i64) {
    play(name, async |network| {
        let machines = network.machines(&[error, 0, 0]).await;
        sleep(secs(8)).await;
        assert_none(&Clients::of(&network, &machines).run().await);
    });
}

#[test]
fn clock_that_is_seconds_ahead_costs_nothing() {
    play_steady("seconds_ahead", 2_500);
}

#[test]
fn clock_that_is_seconds_behind_costs_nothing() {
    play_steady("seconds_behind", -2_500);
}

#[test]
fn clock_that_is_periods_ahead_costs_nothing() {
    play_steady("periods_ahead", 40_000);
}

/// Adds a node with a wrong clock under traffic, and corrects that clock later. In a deploy, the first node then leaves.
async fn boot(network: Network, error: i64, is_deploy: bool) {
    let machines = network.machines(&vec![0; 2 + usize::from(is_deploy)]).await;
    let clients = Clients::of(&network, &machines);
    let events = async {
        sleep(secs(10)).await;
        let new = network.join(&machines, error).await;
        // A program creates its scopes before it serves.
        network.time_error(&new.node);
        clients.machines.lock().expect("no panic").push(new.clone());
        if is_deploy {
            clients.machines.lock().expect("no panic").remove(0);
            sleep(TIMEOUT).await;
            machines[0].node.close().await;
        }
        sleep(secs(20)).await;
        new.process.set_clock_error(0);
    };
    assert_none(&tokio::join!(clients.run(), events).0);
}

#[test]
fn boot_in_1970_costs_nothing() {
    play("boot_in_1970", async |network| boot(network, IN_1970, false).await);
}

#[test]
fn deploy_in_1970_or_next_year_costs_nothing() {
    play("deploy_in_1970", async |network| boot(network, IN_1970, true).await);
    play("deploy_in_1970", async |network| boot(network, 365 * DAY, true).await);
}

#[test]
fn step_counts_only_until_the_next_vote() {
    for error in [40_000, -2_500] {
        play("step_counts_only", async |network| {
            let machines = network.machines(&[0; 3]).await;
            let clients = Clients::of(&network, &machines);
            let events = async {
                sleep(secs(10)).await;
                let step = Instant::now();
                machines[0].process.set_clock_error(error);
                let vote = network.until_true_time(&machines).await;
                assert!(vote < secs(6), "the vote takes {vote:?}");
                sleep(secs(20)).await;
                machines[0].process.set_clock_error(0);
                // An obedient client gets its wait from a request just after its first.
                step - millis(20)..step + vote
            };
            let (mut faults, wrong) = tokio::join!(clients.run(), events);
            faults.retain(|fault| !fault.requests.iter().any(|sent| wrong.contains(sent)));
            assert_none(&faults);
        });
    }
}

#[test]
fn newcomer_has_the_time_of_the_cluster_before_it_has_heard_most_members() {
    play("newcomer_has_the_time", async |network| {
        let mut machines = network.machines(&[0; 9]).await;
        for error in [9 * HOUR, IN_1970] {
            // The second newcomer joins through the first, which is outvoted itself.
            let new = network.join(&machines[machines.len() - 1..], error).await;
            for _ in 0..100 {
                assert!(network.time_error(&new.node).abs() < 20, "{}", network.time_error(&new.node));
                sleep(millis(100)).await;
            }
            machines.push(new);
        }
    });
}

#[test]
fn newcomer_on_a_wrong_host_has_the_time_of_its_outvoted_predecessor() {
    play("newcomer_on_a_wrong_host", async |network| {
        let machines = network.machines(&[0, 0, -300_000]).await;
        network.until_true_time(&machines).await;
        for _ in 0..8 {
            let new = network.join(&machines[2..], -300_000).await;
            for _ in 0..50 {
                assert!(network.time_error(&new.node).abs() < 20, "{}", network.time_error(&new.node));
                sleep(millis(100)).await;
            }
            new.node.close().await;
            sleep(secs(2)).await;
        }
    });
}

#[test]
fn outvoted_clock_that_was_behind_delays_no_permit() {
    play("outvoted_clock_that_was_behind", async |network| {
        let machines = network.machines(&[0; 3]).await;
        let logins = |at: usize| machines[at].node.scope("logins", Quota::per_sliding(1, secs(900)));
        assert!(logins(0).allow("ann"));
        let wait = logins(0).check("ann").retry_after.expect("a refusal");
        let back = Instant::now() + wait;
        sleep(secs(400)).await;
        machines[1].process.set_clock_error(-300_000);
        assert!(!logins(1).allow("ann"));
        network.until_true_time(&machines).await;
        sleep(back - Instant::now() - millis(20)).await;
        assert!(!logins(1).allow("ann"));
        sleep(millis(40)).await;
        assert!(logins(1).allow("ann"));
    });
}

#[test]
fn slow_reports_of_paused_peers_do_not_end_a_correction() {
    play("slow_reports", async |network| {
        let machines = network.machines(&[0, 0, 1_500]).await;
        network.until_true_time(&machines).await;
        for paused in (0..2).cycle().take(12) {
            machines[paused].process.pause_for(millis(2_500)).await;
            for _ in 0..20 {
                assert!(network.has_true_time(&machines[2].node), "{}", network.time_error(&machines[2].node));
                sleep(millis(100)).await;
            }
        }
    });
}

#[test]
fn outvoted_node_keeps_the_time_with_one_peer_and_loses_it_alone() {
    play("outvoted_node_keeps_the_time", async |network| {
        let machines = network.machines(&[0, 0, 40 * DAY]).await;
        let months = |at: usize| machines[at].node.scope("months", Quota::per_calendar(10, Window::Month));
        assert!(months(2).check_n("ann", 10).allowed);
        machines[0].node.close().await;
        sleep(secs(30)).await;
        assert!(network.has_true_time(&machines[2].node) && !months(2).allow("ann") && !months(1).allow("ann"));

        network.partition(&[&machines[2].process]);
        sleep(secs(30)).await;
        assert_eq!(network.time_error(&machines[2].node), 40 * DAY);

        network.heal();
        let third = network.join(&machines[1..], 0).await;
        network.until_true_time(&[third, machines[2].clone()]).await;
        sleep(DELIVERY_TIME).await;
        assert_eq!(months(2).usage("ann").used, 10);
    });
}

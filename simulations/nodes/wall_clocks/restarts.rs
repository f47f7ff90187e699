//! All nodes stop, and the one with a wrong clock returns first, from its snapshot.

use std::time::Duration;

use peerlimit::{Builder, Limiter, Quota, Secrets, Window};
use peerlimit_testkit::virtual_net::{IN_1970, Network, Process};
use tokio::time::sleep;

use super::{DAY, HOUR, play, secs};

const KEYS: u8 = 60;
/// The time for which the wrong host runs alone. It spans several sweeps.
const ALONE: Duration = secs(200);
/// No permit of these quotas returns during a test.
const QUOTAS: [&str; 6] = [
    "1 per calendar day",
    "1 per calendar hour",
    "1 per fixed 2h",
    "1 per sliding 15m",
    "1 per sliding 2h",
    "1 per sliding 1d",
];

fn builder() -> Builder {
    Limiter::builder(Quota::per_second(100)).secret(Secrets::new([[7; 32]]).expect("a valid secret"))
}

/// Returns how many keys of each quota pass.
fn unspent(node: &Limiter) -> [usize; QUOTAS.len()] {
    QUOTAS.map(|quota| {
        let scope = node.scope(&quota.replace(' ', "-"), quota.parse().expect("a quota"));
        (0..KEYS).filter(|key| scope.peek([*key]).allowed).count()
    })
}

/// Spends all keys on a cluster whose last host has this `error`, and stops it. Returns the snapshot of that host before
/// the keys were spent, and the last snapshots of all hosts.
async fn spend_and_stop(network: &Network, error: i64) -> (Vec<u8>, Vec<Vec<u8>>) {
    let machines = network.machines(&[0, 0, error]).await;
    machines.iter().for_each(|machine| _ = unspent(&machine.node));
    network.until_true_time(&machines).await;
    let early = machines[2].node.snapshot();
    for (key, machine) in (0..KEYS).zip(machines.iter().cycle()) {
        for quota in QUOTAS {
            assert!(machine.node.scope(&quota.replace(' ', "-"), quota.parse().expect("a quota")).allow([key]));
        }
        // The keys fill several segments.
        sleep(secs(5)).await;
    }
    for machine in &machines {
        machine.node.close().await;
        machine.process.kill();
    }
    (early, machines.iter().map(|machine| machine.node.snapshot()).collect())
}

/// Starts the host with the `error` long before two right ones, each with its files, and checks the counts of all.
async fn assert_keeps_counts(network: &Network, error: i64, files: [&[&Vec<u8>]; 3]) {
    let hosts = [(); 3].map(|()| network.process());
    hosts[0].set_clock_error(error);
    let mut nodes = Vec::new();
    for ((host, files), pause) in hosts.iter().zip(files).zip([ALONE, Duration::ZERO, secs(30)]) {
        let builder = builder().discover(Vec::from_iter(hosts.iter().map(Process::addr)));
        let node = host.start(files.iter().fold(builder, |builder, file| builder.restore(file.as_slice()))).await;
        unspent(&node);
        nodes.push(node);
        sleep(pause).await;
    }
    assert_eq!(Vec::from_iter(nodes.iter().map(unspent)), [[0; QUOTAS.len()]; 3], "with an error of {error} ms");
}

#[test]
fn outvoted_node_that_restarts_alone_keeps_the_counts_of_the_right_windows() {
    for error in [9 * HOUR, 30 * HOUR, -9 * HOUR, 365 * DAY, IN_1970] {
        play("outvoted_node_that_restarts_alone", async |network| {
            let (_, files) = spend_and_stop(&network, error).await;
            assert_keeps_counts(&network, error, [&[&files[2]], &[], &[]]).await;
        });
    }
}

#[test]
fn outvoted_node_that_restarts_first_loses_no_count_of_its_peers_files() {
    play("outvoted_node_that_restarts_first", async |network| {
        let (_, files) = spend_and_stop(&network, 30 * HOUR).await;
        assert_keeps_counts(&network, 30 * HOUR, [&[&files[2]], &[&files[1]], &[&files[0]]]).await;
    });
}

#[test]
fn second_snapshot_of_an_outvoted_node_keeps_its_windows_too() {
    play("second_snapshot_of_an_outvoted_node", async |network| {
        let (early, files) = spend_and_stop(&network, 30 * HOUR).await;
        assert_keeps_counts(&network, 30 * HOUR, [&[&early, &files[2]], &[], &[]]).await;
    });
}

#[test]
fn restored_window_that_no_clock_is_in_ends_after_an_hour() {
    play("restored_window_that_no_clock_is_in", async |network| {
        let machines = network.machines(&[0, 0, 30 * HOUR]).await;
        network.until_true_time(&machines).await;
        assert!(machines[2].node.scope("days", Quota::per_calendar(1, Window::Day)).allow("ann"));
        let file = machines[2].node.snapshot();
        machines.iter().for_each(|machine| machine.process.kill());
        let host = network.process();
        host.set_clock_error(30 * HOUR);
        let node = host.start(builder().restore(file)).await;
        sleep(secs(3_500)).await;
        assert_eq!(node.stats().keys, 1);
        sleep(secs(500)).await;
        assert_eq!(node.stats().keys, 0);
    });
}

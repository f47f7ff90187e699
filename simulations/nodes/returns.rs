//! Whole nodes that return after a pause, a crash or a stop of all nodes.

use std::time::Duration;

use peerlimit::{Builder, Limiter, OnTimeout, PartitionPolicy, Quota, Secrets, Window};
use peerlimit_testkit::{
    log::Log,
    sim::play_some_or_all,
    virtual_net::{Network, Process, TIMEOUT},
    wait_async::eventually,
};
use tokio::time::sleep;

use crate::nodes::shop::in_virtual_time;

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn play(name: &str, script: impl AsyncFn(Network, Log) + Sync) {
    play_some_or_all(name, [2, 10], |seed, _| {
        let log = Log::default();
        let _capture = log.capture_thread_up_to(tracing::Level::WARN);
        in_virtual_time(async { script(Network::new(seed), log.clone()).await });
    });
}

fn builder() -> Builder {
    Limiter::builder(Quota::per_second(100)).secret(Secrets::new([[7; 32]]).expect("a valid secret"))
}

/// Sends a request for another key every 20 ms, to an approximate and to an exact scope.
fn keep_busy(node: &Limiter, process: &Process) {
    let [calls, exact] = ["calls", "exact"].map(|name| node.scope(name, Quota::per_second(5)));
    process.spawn(async move {
        for key in (0..=u8::MAX).cycle() {
            let _only_traffic = (calls.check([key]), exact.exact().check([key]).await);
            sleep(Duration::from_millis(20)).await;
        }
    });
}

#[test]
fn node_that_returns_from_long_pauses_causes_no_warning_of_dropped_frames() {
    play("returns_from_long_pauses", async |network, log| {
        let (nodes, processes) = network.settled_cluster::<3>(builder).await;
        nodes.iter().zip(&processes).for_each(|(node, process)| keep_busy(node, process));
        for pause in [12, 12, 30, 30, 30, 30] {
            sleep(secs(20)).await;
            processes[0].pause_for(secs(pause)).await;
        }
        sleep(secs(20)).await;
        let text = log.take();
        assert_eq!(text.matches("declared down by its peers").count(), 6, "{text}");
        assert_eq!(text.lines().find(|line| line.contains("dropping gossip frames")), None);
        assert!(nodes.iter().all(|node| node.members().len() == 3));
    });
}

#[test]
fn all_nodes_name_the_one_whose_restart_brings_back_the_majority() {
    play("name_the_one_to_restart", async |network, log| {
        let builder = || builder().on_partition(PartitionPolicy::Majority);
        let vouchers = |node: &Limiter| {
            let exact = node.scope("vouchers", Quota::per_day(1)).exact();
            exact.on_timeout(OnTimeout::Fail).timeout(TIMEOUT).expect("a valid timeout")
        };
        let (nodes, [crashed, _, survivor]) = network.settled_cluster::<3>(builder).await;
        nodes.iter().for_each(|node| _ = vouchers(node));
        sleep(secs(10)).await;
        assert!(vouchers(&nodes[2]).check("used").await.expect("an answer").allowed);
        crashed.kill();
        sleep(secs(1)).await;
        nodes[1].close().await;
        sleep(secs(10)).await;
        let hosts = [survivor, network.process(), network.process()];
        let start = async |host: &Process| {
            host.start(builder().discover(hosts.iter().map(Process::addr).collect::<Vec<_>>())).await
        };
        let replacements = [start(&hosts[1]).await, start(&hosts[2]).await].map(|node| vouchers(&node));
        sleep(secs(20)).await;
        assert!(replacements[0].check("new").await.is_err());
        let text = log.take();
        let advice = text.lines().filter(|line| line.contains("no majority"));
        let named: Vec<_> = advice.filter_map(|line| Some(line.rsplit_once(" restart=")?.1)).collect();
        assert_eq!(named, [&*format!("[{}]", hosts[0].addr()); 3], "{text}");

        nodes[2].close().await;
        let restarted = start(&hosts[0].successor()).await;
        eventually("the node is ready", || restarted.is_ready()).await;
        sleep(secs(5)).await;
        for (voucher, is_new) in [("used", false), ("new", true)] {
            assert_eq!(replacements[0].check(voucher).await.expect("an answer").allowed, is_new);
        }
    });
}

#[test]
fn old_volume_that_starts_first_undoes_no_reset_of_a_node_with_late_scopes() {
    for quota in
        [Quota::per_calendar(1_000, Window::Month), Quota::new(1_000, secs(365 * 86_400)).expect("a valid quota")]
    {
        play("old_volume_that_starts_first", async |network, _| {
            let builder = || builder().key_ttl(secs(30));
            let months = |node: &Limiter| node.scope("months", quota);
            let (nodes, _) = network.settled_cluster::<2>(builder).await;
            assert!(months(&nodes[0]).check_n("ann", 900).allowed && months(&nodes[0]).check_n("bob", 70).allowed);
            sleep(secs(5)).await;
            nodes[1].close().await;
            let old_file = nodes[1].snapshot();
            sleep(secs(3)).await;
            months(&nodes[0]).reset("ann");
            // By then, the log has dropped the reset.
            sleep(secs(200)).await;
            nodes[0].close().await;

            let hosts = [network.process(), network.process()];
            let restore = |file| builder().discover(hosts.iter().map(Process::addr).collect::<Vec<_>>()).restore(file);
            let old = hosts[0].start(restore(old_file)).await;
            old.wait_for_counts().await;
            keep_busy(&old, &hosts[0]);
            sleep(Duration::from_millis(500)).await;
            let new = hosts[1].start(restore(nodes[0].snapshot())).await;
            sleep(secs(3)).await;
            keep_busy(&new, &hosts[1]);
            sleep(secs(30)).await;
            let used = [&old, &new].map(|node| ["ann", "bob"].map(|key| months(node).usage(key).used));
            assert_eq!(used, [[0, 70]; 2], "{quota}");
        });
    }
}

//! Snapshots in memory, and the events that stop all nodes.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use peerlimit::{Limiter, Quota};
use rand::{RngExt as _, seq::SliceRandom as _};
use tokio::{task::JoinSet, time::sleep};

use crate::virtual_net::Process;

use super::{Fleet, Random, millis};

pub(super) const SAVE_INTERVAL: Duration = millis(5_000);
/// The `key_ttl` of nodes with volumes. It is short, so that logs drop what an old volume lacks. All files return within
/// this time of each other.
pub(super) const KEY_TTL: Duration = millis(30_000);
/// For this long, the shop has no clients before an old volume returns.
const NIGHT: Duration = KEY_TTL.saturating_mul(3);
/// For this long, a host with a wrong clock runs alone after a restart. Its node sweeps its table several times.
const ALONE: Duration = millis(10_000);

/// The last snapshot of a node.
#[derive(Clone, Default)]
pub(super) struct Volume(Arc<Mutex<Vec<u8>>>);

impl Volume {
    /// Saves a node now, and after each interval.
    pub(super) fn of(limiter: &Limiter, process: &Process) -> Self {
        let volume = Self::default();
        volume.save(limiter);
        let (saved, limiter) = (volume.clone(), limiter.clone());
        process.spawn(async move {
            loop {
                sleep(SAVE_INTERVAL).await;
                saved.save(&limiter);
            }
        });
        volume
    }

    pub(super) fn save(&self, limiter: &Limiter) {
        *self.0.lock().unwrap() = limiter.snapshot();
    }

    pub(super) fn file(&self) -> Vec<u8> {
        self.0.lock().unwrap().clone()
    }
}

/// What a stopped node leaves to the next one on its host.
struct Host {
    file: Vec<u8>,
    skew: i64,
}

/// Closes all nodes, and starts others from their files. An `old_file` takes the place of one of these.
pub(super) async fn restart(fleet: &Arc<Fleet>, old_file: Option<Vec<u8>>, random: &mut Random) {
    if old_file.is_some() {
        // Meanwhile, operators reset counts that the old file has.
        sleep(millis(8_000)).await;
    }
    fleet.hold_clients();
    // The longest request, a report, ends within the shorter time.
    sleep(if old_file.is_some() { NIGHT } else { millis(6_000) }).await;
    let mut hosts = Vec::new();
    for pod in fleet.pods() {
        fleet.remove(&pod);
        pod.close().await;
        hosts.push(Host { file: pod.volume.file(), skew: pod.skew });
    }
    hosts.shuffle(random);
    if let Some(old_file) = old_file {
        hosts[0].file = old_file;
    }
    start_on(fleet, hosts, random).await;
}

pub(super) async fn cut_power(fleet: &Arc<Fleet>, random: &mut Random) {
    fleet.hold_clients();
    let mut hosts = Vec::new();
    for pod in fleet.pods() {
        fleet.remove(&pod);
        pod.process.vanish();
        hosts.push(Host { file: pod.volume.file(), skew: pod.skew });
    }
    start_on(fleet, hosts, random).await;
}

/// Starts a node on each host. The first is ready before the others start.
async fn start_on(fleet: &Arc<Fleet>, mut hosts: Vec<Host>, random: &mut Random) {
    sleep(millis(random.random_range(0..3_000))).await;
    hosts.sort_by_key(|host| host.skew == 0);
    let processes: Vec<_> = hosts.iter().map(|_| fleet.network.process()).collect();
    let addrs: Vec<_> = processes.iter().map(Process::addr).collect();
    let mut starts = JoinSet::new();
    for (process, Host { file, skew }) in processes.into_iter().zip(hosts) {
        process.set_clock_error(skew);
        let is_first = process.addr() == addrs[0];
        let (fleet, builder) = (Arc::clone(fleet), fleet.builder(addrs.clone()).restore(file));
        let [start, scopes] = [1_000, 3_000].map(|most| millis(random.random_range(0..most)));
        starts.spawn(async move {
            sleep(start).await;
            let limiter = process.start(builder).await;
            sleep(scopes).await;
            fleet.serve(limiter.clone(), &process, skew).await;
            probe(&limiter, &process);
        });
        if is_first {
            starts.join_next().await.expect("a start").expect("the node starts");
        }
        if skew != 0 {
            sleep(ALONE).await;
        }
    }
    starts.join_all().await;
}

/// Lets health checks use a scope that no file has, as the load balancer finds the node.
fn probe(limiter: &Limiter, process: &Process) {
    let probes = limiter.scope("probes", Quota::per_second(5));
    process.spawn(async move {
        for key in 0..=u8::MAX {
            let _only_traffic = probes.check([key]);
            sleep(millis(20)).await;
        }
    });
}

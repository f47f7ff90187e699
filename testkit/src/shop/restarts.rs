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

/// Closes all nodes, and starts others from their files. An `old_file` takes the place of one of these.
pub(super) async fn restart(fleet: &Arc<Fleet>, old_file: Option<Vec<u8>>, random: &mut Random) {
    if old_file.is_some() {
        // Meanwhile, operators reset counts that the old file has.
        sleep(millis(8_000)).await;
    }
    fleet.close_for_restart();
    // The longest request, a report, ends within the shorter time.
    sleep(if old_file.is_some() { NIGHT } else { millis(6_000) }).await;
    let mut files = Vec::new();
    for pod in fleet.pods() {
        fleet.remove(&pod);
        pod.close().await;
        files.push(pod.volume.file());
    }
    files.shuffle(random);
    if let Some(old_file) = old_file {
        files[0] = old_file;
    }
    start_from(fleet, files, random).await;
}

pub(super) async fn cut_power(fleet: &Arc<Fleet>, random: &mut Random) {
    fleet.close_for_restart();
    let mut files = Vec::new();
    for pod in fleet.pods() {
        fleet.remove(&pod);
        pod.process.vanish();
        files.push(pod.volume.file());
    }
    start_from(fleet, files, random).await;
}

/// Starts a node from each file. The first is ready before the others start.
async fn start_from(fleet: &Arc<Fleet>, files: Vec<Vec<u8>>, random: &mut Random) {
    sleep(millis(random.random_range(0..3_000))).await;
    let hosts: Vec<_> = files.iter().map(|_| fleet.network.process()).collect();
    let addrs: Vec<_> = hosts.iter().map(Process::addr).collect();
    let mut starts = JoinSet::new();
    for (host, file) in hosts.into_iter().zip(files) {
        let is_first = host.addr() == addrs[0];
        let (fleet, builder) = (Arc::clone(fleet), fleet.builder(addrs.clone()).restore(file));
        let [start, scopes] = [1_000, 3_000].map(|most| millis(random.random_range(0..most)));
        starts.spawn(async move {
            sleep(start).await;
            let limiter = host.start(builder).await;
            sleep(scopes).await;
            fleet.serve(limiter.clone(), &host, 0).await;
            probe(&limiter, &host);
        });
        if is_first {
            starts.join_next().await.expect("a start").expect("the node starts");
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

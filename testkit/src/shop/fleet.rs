//! The nodes behind a load balancer, and the events that hit them.

use std::{
    net::SocketAddr,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use peerlimit::{Limiter, Quota, Secrets};
use rand::{RngExt as _, seq::IndexedRandom as _};
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep},
};

use crate::{
    virtual_net::{BETWEEN_CUTS, Direction, Network, Process},
    wait_async::eventually,
};

use super::{Event, Random, Setup, app::App, millis};

/// The length and the number of the cuts of a flapping link.
const FLAP: Duration = millis(2_500);
const FLAPS: u32 = 3;

#[derive(Clone)]
pub(super) struct Pod {
    pub(super) process: Process,
    pub(super) app: Arc<App>,
    neighbour: Option<AbortHandle>,
}

/// An event as it has happened.
#[derive(Debug)]
pub(super) struct Incident {
    pub(super) event: Event,
    pub(super) node: SocketAddr,
    /// What the event has dropped, if it is a cut.
    pub(super) direction: Direction,
    /// From its start until the cluster is whole again.
    pub(super) time: Range<Duration>,
}

impl Incident {
    /// Returns whether the event, or one of its cuts, begins in this time.
    pub(super) fn begins_in(&self, time: &Range<Duration>) -> bool {
        let beginnings = if self.event == Event::Flapping { FLAPS } else { 1 };
        (0..beginnings).any(|number| time.contains(&(self.time.start + (FLAP + BETWEEN_CUTS) * number)))
    }
}

pub(super) struct Fleet {
    pub(super) network: Network,
    pub(super) setup: Setup,
    began: Instant,
    /// The pods that get requests.
    pods: Mutex<Vec<Pod>>,
}

impl Fleet {
    pub(super) async fn start(setup: &Setup, seed: u64) -> Arc<Self> {
        let network = Network::new(seed);
        network.set_delay_millis(1..=setup.longest_delay);
        let fleet = Self { network, setup: setup.clone(), began: Instant::now(), pods: Mutex::default() };
        for _ in 0..setup.nodes {
            fleet.add_pod().await;
        }
        fleet.until_whole().await;
        sleep(millis(2_000)).await;
        Arc::new(fleet)
    }

    /// Returns the time since the start, which is also the start of a minute.
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn apps(&self) -> Vec<Arc<App>> {
        self.pods.lock().unwrap().iter().map(|pod| pod.app.clone()).collect()
    }

    pub(super) fn pod(&self, number: u32) -> Pod {
        let pods = self.pods.lock().unwrap();
        pods[number as usize % pods.len()].clone()
    }

    pub(super) async fn play_events(self: Arc<Self>, mut random: Random) -> Vec<Incident> {
        let mut incidents = Vec::new();
        for &event in &self.setup.events {
            sleep(millis(random.random_range(2_000..4_000))).await;
            let pod = self.pod(random.random());
            let start = self.now();
            let direction = *Direction::ALL.choose(&mut random).expect("a direction");
            self.play(event, &pod, direction, &mut random).await;
            self.until_whole().await;
            incidents.push(Incident { event, node: pod.process.addr(), direction, time: start..self.now() });
            sleep(millis(2_000)).await;
        }
        incidents
    }

    async fn play(&self, event: Event, pod: &Pod, direction: Direction, random: &mut Random) {
        match event {
            Event::Deploy => {
                self.add_pod().await;
                self.remove(pod);
                eventually("the open requests end", || Arc::strong_count(&pod.app) == 1).await;
                pod.app.limiter.close().await;
                pod.process.kill();
            }
            Event::Hiccup => pod.process.pause_for(millis(100)).await,
            Event::Pause => pod.process.pause_for(millis(random.random_range(600..2_000))).await,
            Event::Crash => {
                self.remove(pod);
                if random.random() {
                    pod.process.kill();
                } else {
                    pod.process.vanish();
                }
                sleep(millis(random.random_range(0..3_000))).await;
                self.add_pod().await;
            }
            Event::ShortCut => {
                self.network.cut_for(&pod.process, direction, &[millis(random.random_range(300..=3_000))]).await;
            }
            Event::Flapping => self.network.cut_for(&pod.process, direction, &[FLAP; FLAPS as usize]).await,
            Event::LongCut => self.network.cut_for(&pod.process, direction, &[millis(12_000)]).await,
            Event::Loss => {
                self.network.set_loss(0.05);
                sleep(millis(3_000)).await;
                self.network.set_loss(0.0);
            }
        }
    }

    async fn add_pod(&self) {
        let peers: Vec<_> = self.pods.lock().unwrap().iter().map(|pod| pod.process.addr()).collect();
        let builder = Limiter::builder(Quota::per_second(100)).secret(Secrets::new([[7; 32]]).unwrap());
        let (limiter, process) =
            self.network.start(builder.on_partition(self.setup.on_partition).discover(peers)).await;
        let app = Arc::new(App::new(limiter.clone(), &self.setup));
        let neighbour = self.setup.has_neighbour.then(|| limiter.default_scope().exact());
        limiter.wait_for_counts().await;
        let neighbour = neighbour.map(|exact| {
            let traffic = process.spawn(async move {
                for key in (0..=u8::MAX).cycle() {
                    let _only_traffic = exact.check([key]).await;
                    sleep(millis(15)).await;
                }
            });
            traffic.abort_handle()
        });
        self.pods.lock().unwrap().push(Pod { process, app, neighbour });
    }

    fn remove(&self, pod: &Pod) {
        self.pods.lock().unwrap().retain(|other| other.process.addr() != pod.process.addr());
        pod.neighbour.iter().for_each(AbortHandle::abort);
    }

    async fn until_whole(&self) {
        let is_whole = |app: &Arc<App>| app.limiter.members().len() == self.setup.nodes;
        eventually("all nodes have the same members", || self.apps().iter().all(is_whole)).await;
    }
}

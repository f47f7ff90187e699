//! The nodes of a run, and their events.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use peerlimit::{Configured, Limiter, Quota};
use peerlimit_testkit::virtual_net::{Network, Process};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::{
    AIM, millis,
    offer::{Change, Offer, Stage},
};

/// An event has the index of its node, if it needs one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    None,
    Join,
    Leave(usize),
    Crash(usize),
    Pause(usize, Duration),
    Cut(usize, Duration),
    /// All nodes are replaced, and the running ones load each change.
    Deploy,
    /// All nodes are replaced, and only the new ones have the changes.
    Rollout,
}

impl Event {
    pub fn draw(random: &mut StdRng, nodes: usize) -> Self {
        let node = random.random_range(0..nodes);
        let time = millis(*[300, 900, 2_000].choose(random).unwrap());
        let others = [Self::None, Self::Join, Self::Deploy, Self::Rollout];
        let of_node = [Self::Leave(node), Self::Crash(node), Self::Pause(node, time), Self::Cut(node, time)];
        *[others, of_node].concat().choose(random).unwrap()
    }

    pub fn length(self, nodes: usize) -> Duration {
        match self {
            Self::Deploy | Self::Rollout => millis(1_600) * nodes as u32,
            Self::Pause(_, time) | Self::Cut(_, time) => time,
            Self::Leave(_) => millis(1_300),
            Self::None | Self::Join | Self::Crash(_) => millis(100),
        }
    }
}

#[derive(Clone)]
pub struct Node {
    limiter: Limiter,
    pub process: Process,
    /// The handle that callers use, for each offer.
    limits: Arc<Mutex<Vec<Configured>>>,
}

impl Node {
    pub fn limit(&self, scope: usize) -> Configured {
        self.limits.lock().unwrap()[scope].clone()
    }
}

#[derive(Clone)]
pub struct Fleet {
    pub network: Network,
    offers: Arc<[Offer]>,
    began: Instant,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The nodes that get requests, oldest first.
    serving: Vec<Node>,
    /// These nodes, and those that join or leave.
    running: Vec<Node>,
    /// The stage with which a new node loads each offer.
    stages: Vec<Stage>,
    event: Event,
    /// When the event has ended, and all nodes have all changes.
    settled: Option<Duration>,
}

impl Fleet {
    pub async fn start(network: Network, nodes: usize, offers: Arc<[Offer]>) -> Self {
        let stages = vec![Stage::Former; offers.len()];
        let state = State { serving: Vec::new(), running: Vec::new(), stages, event: Event::None, settled: None };
        let fleet = Self { network, offers, began: Instant::now(), state: Arc::new(Mutex::new(state)) };
        for _ in 0..nodes {
            fleet.join().await;
            // The timers of the nodes should not fire together.
            sleep(millis(37)).await;
        }
        fleet
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn nodes(&self) -> Vec<Node> {
        self.state().serving.clone()
    }

    pub fn offer(&self, scope: usize) -> Offer {
        self.offers[scope]
    }

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub async fn sleep_until(&self, time: Duration) {
        sleep_until(self.began + time).await;
    }

    pub fn event(&self) -> Event {
        self.state().event
    }

    pub fn settled(&self) -> Option<Duration> {
        self.state().settled
    }

    /// Returns the time in which the nodes may disagree on an offer's quota.
    pub fn time_of_change(&self, scope: usize) -> Range<Duration> {
        let Offer { at, lag, .. } = self.offer(scope);
        match self.event() {
            Event::Rollout => AIM..self.settled().unwrap_or(Duration::MAX),
            // The lag of a paused node begins when it resumes.
            Event::Pause(_, time) => at..at.max(AIM + time) + lag,
            _ => at..at + lag,
        }
    }

    /// Plays the event, and all changes.
    pub async fn play(self, event: Event, mut random: StdRng) {
        self.state().event = event;
        let mut tasks = JoinSet::new();
        if event != Event::Rollout {
            for scope in 0..self.offers.len() {
                tasks.spawn(self.clone().change(scope, StdRng::from_rng(&mut random)));
            }
        }
        self.sleep_until(AIM).await;
        self.happen(event).await;
        tasks.join_all().await;
        self.state().settled = Some(self.now());
    }

    async fn happen(&self, event: Event) {
        match event {
            Event::None => {}
            Event::Join => self.join().await,
            Event::Leave(node) => self.leave(node).await,
            Event::Crash(node) => {
                let node = self.state().serving.remove(node);
                self.stop(&node);
            }
            Event::Pause(node, time) => self.nodes()[node].process.pause_for(time).await,
            Event::Cut(node, time) => {
                self.network.partition(&[&self.nodes()[node].process]);
                sleep(time).await;
                self.network.heal();
            }
            Event::Deploy | Event::Rollout => {
                if event == Event::Rollout {
                    self.state().stages.fill(Stage::New);
                }
                for _ in 0..self.nodes().len() {
                    self.join().await;
                    sleep(millis(300)).await;
                    self.leave(0).await;
                }
            }
        }
    }

    /// Starts a node as "Deploying" teaches: scopes and rules, then the wait for the counts, then requests.
    async fn join(&self) {
        let peers: Vec<_> = self.state().running.iter().map(|node| node.process.addr()).collect();
        let (limiter, process) = self.network.start(Limiter::builder(Quota::per_second(100)).discover(peers)).await;
        let stages = self.state().stages.clone();
        let limits = stages.into_iter().enumerate().map(|(scope, stage)| self.load(&limiter, scope, stage)).collect();
        let node = Node { limiter, process, limits: Arc::new(Mutex::new(limits)) };
        self.state().running.push(node.clone());
        node.limiter.wait_for_counts().await;
        self.state().serving.push(node);
    }

    async fn leave(&self, node: usize) {
        let node = self.state().serving.remove(node);
        // The requests in progress end.
        sleep(millis(1_200)).await;
        node.limiter.close().await;
        self.stop(&node);
    }

    fn stop(&self, node: &Node) {
        self.state().running.retain(|other| other.process.addr() != node.process.addr());
        node.process.kill();
    }

    async fn change(self, scope: usize, mut random: StdRng) {
        let offer = self.offer(scope);
        self.sleep_until(offer.at).await;
        if offer.change == Change::Suspended {
            self.spread(scope, Stage::Suspended, &mut random).await;
            sleep(millis(1_500)).await;
        }
        self.spread(scope, Stage::New, &mut random).await;
    }

    /// Gives each running node a stage, within the offer's lag.
    async fn spread(&self, scope: usize, stage: Stage, random: &mut StdRng) {
        self.state().stages[scope] = stage;
        let nodes = self.state().running.clone();
        let mut loads = Vec::new();
        for Node { limiter, process, limits } in nodes {
            let (fleet, lag) = (self.clone(), random.random_range(Duration::ZERO..=self.offer(scope).lag));
            loads.push(process.spawn(async move {
                sleep(lag).await;
                limits.lock().unwrap()[scope] = fleet.load(&limiter, scope, stage);
            }));
        }
        for load in loads {
            // A node may stop meanwhile.
            assert!(load.await.err().is_none_or(|error| error.is_cancelled()));
        }
    }

    fn load(&self, limiter: &Limiter, scope: usize, stage: Stage) -> Configured {
        self.offer(scope).load(limiter, &format!("scope{scope}"), stage)
    }
}

impl fmt::Debug for Fleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let State { serving, event, settled, .. } = &*self.state();
        write!(f, "{} nodes, with the event {event:?} at {AIM:?}, settled at {settled:?}", serving.len())
    }
}

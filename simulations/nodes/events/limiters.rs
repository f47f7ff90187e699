//! A service of whole limiters, in virtual time.

use std::{
    net::SocketAddr,
    sync::{Arc, mpsc},
    time::Duration,
};

use peerlimit::{Configured, Limiter, OnTimeout, Op, Quota, RateLimiter as _, Reason, Scope, crdt::RunId};
use peerlimit_testkit::{
    sim::cluster::EXACT,
    virtual_net::{Direction, Network, Process},
};
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};
use tokio::{
    runtime::Runtime,
    time::{Instant, sleep},
};

use crate::nodes::shop::virtual_runtime;

use super::service::{Answer, Case, Change, Kind, Service, millis};

pub struct Limiters {
    case: Case,
    quota: Quota,
    rng: Xoshiro256PlusPlus,
    network: Network,
    processes: Vec<Process>,
    listed: Vec<SocketAddr>,
    nodes: Vec<Node>,
    /// Each open call holds a clone.
    answered: Arc<mpsc::Sender<Answer>>,
    answers: mpsc::Receiver<Answer>,
    runtime: Runtime,
}

struct Node {
    limiter: Limiter,
    limit: Configured,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Paused,
    Gone,
}

impl Case {
    pub fn limit(self, scope: &Scope) -> Configured {
        let exact = || scope.exact().timeout(self.timeout).expect("a valid timeout");
        match self.kind {
            Kind::Ordinary => scope.clone().into(),
            Kind::MostlyLocal => exact().mostly_local().into(),
            Kind::Exact => exact().into(),
            Kind::FailClosed => exact().on_timeout(OnTimeout::Refuse).into(),
        }
    }
}

impl Limiters {
    fn join(&mut self, node: usize, peers: Vec<SocketAddr>) {
        assert_eq!(node, self.nodes.len(), "nodes join in the order of their numbers");
        self.nodes.push(self.runtime.block_on(async {
            let limiter = self.processes[node].start(Limiter::builder(self.quota).discover(peers)).await;
            Node { limit: self.case.limit(&limiter.scope(EXACT, self.quota)), limiter, state: State::Running }
        }));
    }
}

impl Service for Limiters {
    fn start(case: Case, seed: u64, quota: &str) -> Self {
        let runtime = virtual_runtime();
        let clock = runtime.enter();
        let network = Network::new(seed);
        let delay = case.delay.as_millis() as u64;
        network.set_delay_millis(delay - delay / 2..=delay + delay / 2);
        let (answered, answers) = mpsc::channel();
        let processes: Vec<_> = (0..2 * case.nodes).map(|_| network.process()).collect();
        drop(clock);
        let mut service = Self {
            case,
            quota: quota.parse().expect("a quota"),
            rng: Xoshiro256PlusPlus::seed_from_u64(!seed),
            network,
            listed: processes[..case.nodes].iter().map(Process::addr).collect(),
            processes,
            nodes: Vec::new(),
            answered: Arc::new(answered),
            answers,
            runtime,
        };
        for node in 0..case.nodes {
            service.change(node, Change::Join);
            // Nodes that start at one instant would also probe at the same instants.
            let gap = service.rng.random_range(0..400);
            service.run_for(millis(gap));
        }
        service.run_for(millis(4_000));
        assert!(service.nodes.iter().all(|node| node.limiter.is_ready() && node.limiter.members().len() == case.nodes));
        service
    }

    fn rng(&mut self) -> &mut Xoshiro256PlusPlus {
        &mut self.rng
    }

    fn run_for(&mut self, time: Duration) {
        self.runtime.block_on(async { sleep(time).await });
    }

    fn change(&mut self, node: usize, change: Change) {
        let process = self.processes[node].clone();
        match change {
            Change::Join => self.join(node, self.listed.clone()),
            Change::JoinBySeed => self.join(node, vec![self.listed[0]]),
            Change::List => self.listed.push(process.addr()),
            Change::Leave => {
                self.nodes[node].state = State::Gone;
                let limiter = self.nodes[node].limiter.clone();
                self.runtime.spawn(async move {
                    limiter.close().await;
                    process.kill();
                });
            }
            Change::Crash => {
                self.nodes[node].state = State::Gone;
                process.kill();
            }
            Change::Pause => {
                self.nodes[node].state = State::Paused;
                process.pause();
            }
            Change::Resume => {
                self.nodes[node].state = State::Running;
                process.resume();
            }
            Change::CutOff(length) => {
                let network = self.network.clone();
                self.runtime.spawn(async move { network.cut_for(&process, Direction::Both, &[length]).await });
            }
        }
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].state != State::Gone).collect()
    }

    fn serving(&self) -> Vec<usize> {
        let is_serving = |node: &Node| node.state == State::Running && node.limiter.is_ready();
        (0..self.nodes.len()).filter(|node| is_serving(&self.nodes[*node])).collect()
    }

    fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].state == State::Paused
    }

    fn run_of(&self, node: usize) -> RunId {
        let _clock = self.runtime.enter();
        self.nodes[node].limiter.members().iter().find(|member| member.is_self).expect("the node itself").run
    }

    fn count_on(&self, node: usize, key: &str) -> u64 {
        let _clock = self.runtime.enter();
        self.nodes[node].limit.scope().usage(key).used
    }

    fn owner_timeouts(&self) -> u64 {
        let _clock = self.runtime.enter();
        self.running().into_iter().map(|node| self.nodes[node].limiter.stats().owner_timeouts).sum()
    }

    #[allow(clippy::disallowed_methods, reason = "the clock is virtual")]
    fn call(&mut self, node: usize, key: &'static str, op: Op, permits: u64) {
        let _clock = self.runtime.enter();
        let limit = self.nodes[node].limit.clone();
        let answered = Arc::clone(&self.answered);
        self.processes[node].spawn(async move {
            let began = Instant::now();
            let decision = limit.call(op, key.as_bytes(), permits).await.ok();
            let allowed = decision.is_some_and(|decision| decision.allowed);
            let timed_out = decision.is_none_or(|decision| decision.reason() == Some(Reason::OwnerTimeout));
            let answer = Answer { op, node, key, allowed, timed_out, waited: began.elapsed() };
            answered.send(answer).expect("calls run only while the service exists");
        });
    }

    fn request_together(&mut self, node: usize, requests: &[(&'static str, u64)]) {
        requests.iter().for_each(|(key, permits)| self.call(node, key, Op::Decide { keep: 0 }, *permits));
    }

    fn has_open_calls(&self) -> bool {
        Arc::strong_count(&self.answered) > 1
    }

    fn take_answers(&mut self) -> Vec<Answer> {
        self.answers.try_iter().collect()
    }
}

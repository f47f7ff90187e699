//! Whole nodes with one limit that fails closed, and a record of all calls.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use peerlimit::{Exact, Limiter, OnTimeout, PartitionPolicy, Quota, Reason};
use peerlimit_testkit::{
    virtual_net::{Network, Process, TIMEOUT},
    wait_async::eventually,
};
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep},
};

use super::judge::{Answer, BURST, Call, LateWithdrawals, excess};

pub const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub nodes: usize,
    pub refill_time: Duration,
    /// The longest delay of one way, in milliseconds. The shortest is half of it.
    pub delay: u64,
    pub on_partition: PartitionPolicy,
}

#[derive(Clone)]
pub struct Node {
    pub limiter: Limiter,
    pub process: Process,
    exact: Exact,
}

#[derive(Clone)]
pub struct Service {
    pub net: Network,
    setup: Setup,
    began: Instant,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The nodes that the load balancer lists, oldest first.
    serving: Vec<Node>,
    calls: BTreeMap<u64, Vec<Call>>,
    rng: StdRng,
}

impl Node {
    pub fn leave(self) {
        self.process.clone().spawn(async move {
            self.limiter.close().await;
            self.process.kill();
        });
    }
}

impl Service {
    /// Starts a cluster whose keys all have their owners.
    #[allow(clippy::disallowed_methods, reason = "the clock is virtual")]
    pub async fn start(seed: u64, setup: Setup) -> Self {
        let state = State { serving: Vec::new(), calls: BTreeMap::new(), rng: StdRng::seed_from_u64(seed) };
        let service =
            Self { net: Network::new(seed), setup, began: Instant::now(), state: Arc::new(Mutex::new(state)) };
        service.net.set_delay_millis(setup.delay.div_ceil(2)..=setup.delay);
        for _ in 0..setup.nodes {
            service.join().await;
            // The timers of the nodes should not fire together.
            sleep(millis(37)).await;
        }
        let is_settled = |node: &Node| node.limiter.is_ready() && node.limiter.members().len() == setup.nodes;
        eventually("all nodes are ready", || service.nodes().iter().all(is_settled)).await;
        sleep(Duration::from_secs(6)).await;
        service
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no task panics while it holds the lock")
    }

    pub fn nodes(&self) -> Vec<Node> {
        self.state().serving.clone()
    }

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Takes a node out of the load balancer.
    pub fn take(&self, index: usize) -> Node {
        self.state().serving.remove(index)
    }

    pub fn put_back(&self, node: Node) {
        self.state().serving.push(node);
    }

    pub async fn join(&self) -> Node {
        let peers: Vec<_> = self.nodes().iter().map(|node| node.process.addr()).collect();
        let builder = Limiter::builder(Quota::per_second(1)).discover(peers).on_partition(self.setup.on_partition);
        let (limiter, process) = self.net.start(builder).await;
        let quota = Quota::new(BURST, self.setup.refill_time).expect("a valid quota");
        let exact = limiter.scope("limit", quota).exact().on_timeout(OnTimeout::Refuse);
        let node = Node { limiter, process, exact: exact.timeout(TIMEOUT).expect("a valid timeout") };
        self.put_back(node.clone());
        node
    }

    /// Calls a random node that is ready. The task returns the permits that remain.
    pub fn call(&self, key: u64, cost: u64) -> JoinHandle<u64> {
        let mut ready = self.nodes();
        ready.retain(|node| node.limiter.is_ready());
        let node = ready.choose(&mut self.state().rng).expect("a node is ready");
        self.call_on(node, key, cost)
    }

    pub fn call_on(&self, node: &Node, key: u64, cost: u64) -> JoinHandle<u64> {
        let (service, exact, began) = (self.clone(), node.exact.clone(), self.now());
        node.process.spawn(async move {
            let decision = exact.check_n(key.to_be_bytes(), cost).await.expect("a decision");
            let answer = match decision.reason() {
                None => Answer::Admitted,
                // A call that has reached its timeout may have been withdrawn, whatever its refusal says.
                Some(_) if service.now() - began >= TIMEOUT => Answer::TimedOut,
                Some(Reason::OverQuota) => Answer::OverQuota,
                Some(Reason::OwnerTimeout) => Answer::TimedOut,
                Some(other) => panic!("a refusal with the reason {other:?}"),
            };
            let call = Call { began, ended: service.now(), cost, answer };
            service.state().calls.entry(key).or_default().push(call);
            decision.remaining
        })
    }

    /// Like [`call`](Self::call), but waits. No permits remain if the node is killed meanwhile.
    pub async fn ask(&self, key: u64, cost: u64) -> u64 {
        match self.call(key, cost).await {
            Err(error) if error.is_cancelled() => 0,
            remaining => remaining.expect("the call does not panic"),
        }
    }

    /// Takes all permits that a key has left.
    pub async fn drain(&self, key: u64) {
        let remaining = self.ask(key, 1).await;
        if remaining != 0 {
            self.ask(key, remaining).await;
        }
    }

    /// Drains the first `keys` keys, and begins with another one after each `gap`.
    pub async fn drain_all(&self, keys: u64, gap: Duration) {
        let mut tasks = JoinSet::new();
        for key in 0..keys {
            let service = self.clone();
            tasks.spawn(async move {
                sleep(gap * key as u32).await;
                service.drain(key).await;
            });
        }
        tasks.join_all().await;
    }

    pub fn calls(&self) -> BTreeMap<u64, Vec<Call>> {
        self.state().calls.clone()
    }

    /// Returns the excess of each key that has one, the largest first.
    pub fn excesses(&self, withdrawals: LateWithdrawals) -> Vec<(u64, f64, String)> {
        let mut all = Vec::new();
        for (key, calls) in self.calls() {
            if let Some(excess) = excess(&calls, self.setup.refill_time, withdrawals) {
                all.push((key, excess.permits, format!("from {:?} to {:?}: {calls:?}", excess.from, excess.to)));
            }
        }
        all.sort_by(|first, second| second.1.total_cmp(&first.1));
        all
    }

    #[track_caller]
    pub fn assert_no_excess(&self, withdrawals: LateWithdrawals, context: &str) {
        let all = self.excesses(withdrawals);
        if let Some((key, permits, details)) = all.first() {
            panic!("{context}\n{} keys exceed their quota; key {key} by {permits:.1} permits {details}", all.len());
        }
    }
}

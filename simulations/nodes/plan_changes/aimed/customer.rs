//! The calls for one key.

use std::{net::SocketAddr, time::Duration};

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::sleep;

use super::{
    AIM,
    fleet::{Fleet, Node},
    millis,
    offer::{Change, KEYS},
    program::{Answer, Program},
};

/// How long a customer goes on after the fleet has settled.
pub const WATCHED: Duration = millis(20_000);
/// A node may refuse twice: the request that moves the bucket, and one that overtakes that move.
const TRIES: usize = 3;

#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub sent: Duration,
    pub answered: Duration,
    pub cost: u64,
    pub answer: Answer,
}

#[derive(Debug)]
pub struct Customer {
    pub scope: usize,
    pub key: usize,
    pub calls: Vec<Call>,
    /// The nodes that have refused all tries at the end.
    pub refused_by: Vec<SocketAddr>,
    /// The node to which the customer keeps its connection, if it does.
    home: Option<SocketAddr>,
}

impl Customer {
    pub fn new(scope: usize, key: usize) -> Self {
        Self { scope, key, calls: Vec::new(), refused_by: Vec::new(), home: None }
    }

    /// Uses the former quota, returns around the change, and at last asks each node.
    pub async fn visit(mut self, fleet: Fleet, mut random: StdRng) -> Self {
        let offer = fleet.offer(self.scope);
        fleet.sleep_until(AIM - millis(random.random_range(3_000..4_000))).await;
        let spends_all = match offer.change {
            Change::Faster(_) => true,
            Change::Wider | Change::BucketToWindow | Change::WiderWindow => self.key.is_multiple_of(2),
            Change::Slower | Change::Narrower | Change::Suspended => false,
        };
        // A program that admits by a peek makes no other request.
        let program = if offer.program == Program::Reserve { Program::Check } else { offer.program };
        let node = self.pick(&fleet, &mut random);
        self.call(&fleet, node, program, if spends_all { 100 } else { 30 }).await;

        let lead = *[0, 0, 700, 1_500].choose(&mut random).unwrap() + random.random_range(0..500);
        fleet.sleep_until(offer.at - millis(700) + millis(lead)).await;
        let (cost, gap) = self.pace(offer.change);
        while fleet.settled().is_none_or(|settled| fleet.now() < settled + WATCHED) {
            let node = self.pick(&fleet, &mut random);
            // A customer that was to wait for hours returns anyway, or the test could not watch it.
            let wait = self.call(&fleet, node, offer.program, cost).await.unwrap_or_default().min(millis(2_000));
            sleep(wait.max(gap + millis(random.random_range(0..200)))).await;
        }
        if !offer.change.is_downgrade() {
            self.ask_each_node(&fleet).await;
        }
        self
    }

    async fn ask_each_node(&mut self, fleet: &Fleet) {
        let offer = fleet.offer(self.scope);
        let (cost, gap) = self.pace(offer.change);
        for node in fleet.nodes() {
            let mut refusals = 0;
            while refusals < TRIES
                && let Some(wait) = self.call(fleet, node.clone(), offer.program, cost).await
            {
                refusals += 1;
                sleep(wait.clamp(gap, millis(5_000))).await;
            }
            if refusals == TRIES {
                self.refused_by.push(node.process.addr());
            }
            sleep(gap).await;
        }
    }

    /// Returns the cost of a request, and the least time between two.
    fn pace(&self, change: Change) -> (u64, Duration) {
        let cost = 4 + self.key as u64 / 2;
        match change {
            // The bucket is full again at each request, so its copy is quick to take a peer's quota.
            Change::Faster(1) => (1, millis(2_000)),
            Change::Faster(40) => (1, millis(900)),
            // The customer asks for more than the permit that refills in four seconds, but obeys each refusal.
            Change::Faster(400) => (1, millis(500)),
            Change::Slower | Change::Narrower => (cost, millis(300)),
            _ => (cost, millis(550)),
        }
    }

    /// Two customers keep their connection to one node, and a load balancer spreads the calls of the others.
    fn pick(&mut self, fleet: &Fleet, random: &mut StdRng) -> Node {
        let nodes = fleet.nodes();
        let home = nodes.iter().find(|node| Some(node.process.addr()) == self.home);
        let node = home.or(nodes.choose(random)).unwrap().clone();
        if self.key < 2 {
            self.home = Some(node.process.addr());
        }
        node
    }

    /// Returns the time to wait if the call is refused.
    async fn call(&mut self, fleet: &Fleet, node: Node, program: Program, cost: u64) -> Option<Duration> {
        let (sent, scope, key) = (fleet.now(), self.scope, KEYS[self.key]);
        let request = node.process.clone().spawn(async move { program.request(node.limit(scope), key, cost).await });
        let answer = request.await.unwrap_or_else(|error| {
            assert!(error.is_cancelled(), "{error}");
            Answer::Unknown
        });
        self.calls.push(Call { sent, answered: fleet.now(), cost, answer });
        if let Answer::Refused(wait) = answer { Some(wait) } else { None }
    }
}

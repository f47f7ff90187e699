//! A service of simulated engines. It runs quickly, but imitates the handles and the driver.

use std::{collections::BTreeMap, mem, time::Duration};

use peerlimit::{Op, crdt::RunId};
use peerlimit_testkit::sim::{
    cluster::{Cluster, EXACT, ExactRequest, Waiting},
    network::{Cut, Link},
};
use rand::rngs::Xoshiro256PlusPlus;

use super::service::{Answer, Case, Change, Kind, Service, millis};

/// 2 March 2027, so that no window ends during a run.
const DATE: Duration = Duration::from_secs(1_803_945_700);

pub struct Engines {
    case: Case,
    pub cluster: Cluster,
    /// The operations of an ordinary scope that were decided since the last call of `take_answers`.
    decided: Vec<Answer>,
    /// The operations that wait for an owner, by their tickets.
    ops: BTreeMap<u64, Op>,
}

impl Service for Engines {
    fn start(case: Case, seed: u64, quota: &str) -> Self {
        let link = Link::LAN.with_delay(case.delay);
        let mut cluster = Cluster::new(seed, 2 * case.nodes, quota.parse().expect("a quota"), link, |_| {});
        cluster.is_mostly_local = case.kind == Kind::MostlyLocal;
        cluster.waiting_for_owners = Waiting { timeout: case.timeout, refuses: case.kind == Kind::FailClosed };
        (0..2 * case.nodes).for_each(|node| cluster.set_date(node, DATE));
        cluster.seeds = (0..case.nodes).collect();
        (0..case.nodes).for_each(|node| cluster.start(node));
        cluster.run_for(millis(7_000));
        assert!(cluster.serving().len() == case.nodes && cluster.all_see_all());
        Self { case, cluster, decided: Vec::new(), ops: BTreeMap::new() }
    }

    fn rng(&mut self) -> &mut Xoshiro256PlusPlus {
        &mut self.cluster.rng
    }

    fn run_for(&mut self, time: Duration) {
        self.cluster.run_for(time);
    }

    fn change(&mut self, node: usize, change: Change) {
        let cluster = &mut self.cluster;
        match change {
            Change::Join => cluster.start(node),
            Change::JoinBySeed => {
                cluster.seeds = vec![0];
                cluster.start(node);
            }
            Change::List => cluster.seeds.push(node),
            Change::Leave => cluster.leave(node),
            Change::Crash => cluster.crash(node),
            Change::Pause => cluster.freeze(node),
            Change::Resume => cluster.thaw(node),
            Change::CutOff(length) => {
                let others = (0..self.case.nodes).filter(|other| *other != node).collect();
                let from = cluster.now;
                cluster.cuts.push(Cut { from, until: from + length, a: vec![node], b: others, one_way: false });
            }
        }
    }

    fn running(&self) -> Vec<usize> {
        self.cluster.running_nodes()
    }

    fn serving(&self) -> Vec<usize> {
        self.cluster.serving()
    }

    fn is_paused(&self, node: usize) -> bool {
        self.cluster.is_frozen(node)
    }

    fn run_of(&self, node: usize) -> RunId {
        self.cluster.engine(node).identity().run
    }

    fn count_on(&self, node: usize, key: &str) -> u64 {
        self.cluster.count_of(node, EXACT, self.cluster.level_of(node, EXACT, key).0)
    }

    fn owner_timeouts(&self) -> u64 {
        self.cluster.running_nodes().into_iter().map(|node| self.cluster.engine(node).stats().owner_timeouts).sum()
    }

    fn request_together(&mut self, node: usize, requests: &[(&'static str, u64)]) {
        let op = Op::Decide { keep: 0 };
        if self.case.kind == Kind::Ordinary {
            requests.iter().for_each(|(key, permits)| self.call(node, key, op, *permits));
        } else {
            self.ops.extend(self.cluster.call_together(node, requests).into_iter().map(|ticket| (ticket, op)));
        }
    }

    fn call(&mut self, node: usize, key: &'static str, op: Op, permits: u64) {
        if self.case.kind != Kind::Ordinary {
            self.ops.insert(self.cluster.call_for(node, None, key, op, permits), op);
            return;
        }
        let decision = self.cluster.on_terms(node, (EXACT, None, key), |terms, now| match op {
            Op::Refund => terms.refund(permits, || now),
            _ => terms.decide(permits, || now),
        });
        self.decided.push(Answer {
            op,
            node,
            key,
            allowed: decision.allowed,
            timed_out: false,
            waited: Duration::ZERO,
        });
    }

    fn has_open_calls(&self) -> bool {
        !self.cluster.pending.is_empty()
    }

    fn take_answers(&mut self) -> Vec<Answer> {
        for ExactRequest { ticket, node, key, allowed, timed_out, waited, .. } in self.cluster.requests.drain(..) {
            let op = self.ops.remove(&ticket).expect("a call of this service");
            self.decided.push(Answer { op, node, key, allowed, timed_out, waited });
        }
        mem::take(&mut self.decided)
    }
}

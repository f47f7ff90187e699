//! The clients of an in-flight limit.

use std::{collections::BTreeMap, sync::Arc, task::Waker, time::Duration};

use peerlimit::{
    ExactStatus,
    crdt::{Digest, DigestKey},
    gossip::{SlotOutcome, SlotRequest, Ticket, WhenSilent},
};

use super::{
    millis, secs,
    setup::Feature,
    world::{ProcessId, World},
};

pub const KEYS: usize = 3;
const LIMIT: u32 = 2;

#[derive(Debug, Default)]
pub struct Operations {
    waiting: Vec<(Operation, Ticket)>,
    /// The operations that hold a slot, by an id.
    running: BTreeMap<u64, Operation>,
}

#[derive(Clone, Copy, Debug)]
struct Operation {
    process: ProcessId,
    key: usize,
    hold: Duration,
    /// When the operation requested its slot.
    since: Duration,
    /// Whether its node has granted the slot without an owner.
    is_unknown_to_owner: bool,
}

fn digest(key: usize) -> Digest {
    DigestKey::PUBLIC.digest(&key.to_le_bytes())
}

impl World<'_> {
    pub fn acquire(&mut self, seat: usize, key: usize, hold: Duration) {
        let Some((process, address)) = self.serving(seat) else { return };
        let request = SlotRequest {
            digest: digest(key),
            limit: Arc::new(LIMIT.into()),
            max_wait: millis(300),
            max_waiting: 100,
            timeout: millis(200),
            when_silent: if self.setup.has(Feature::Strict) { WhenSilent::Wait } else { WhenSilent::Decide },
        };
        let operation = Operation { process, key, hold, since: self.cluster.now, is_unknown_to_owner: false };
        match self.cluster.with_slots(address, |slots, now| slots.enter(now, request)) {
            Ok(outcome) => self.begin(operation, outcome),
            Err(ticket) => self.operations.waiting.push((operation, ticket)),
        }
    }

    pub fn follow_operations(&mut self) {
        for (operation, ticket) in std::mem::take(&mut self.operations.waiting) {
            let address = self.processes[operation.process].address;
            let is_awake = !self.cluster.is_frozen(address);
            let poll = || self.cluster.with_slots(address, |slots, now| slots.poll(now, ticket, Waker::noop()).ok());
            match is_awake.then(poll).flatten() {
                Some(outcome) => self.begin(operation, outcome),
                None => self.operations.waiting.push((operation, ticket)),
            }
        }
    }

    fn begin(&mut self, operation: Operation, outcome: SlotOutcome) {
        if !matches!(outcome, SlotOutcome::Granted | SlotOutcome::GrantedAlone) {
            return;
        }
        let (id, Operation { process, key, hold, .. }) = (self.ledger.new_id(), operation);
        let is_unknown_to_owner = outcome == SlotOutcome::GrantedAlone;
        self.operations.running.insert(id, Operation { is_unknown_to_owner, ..operation });
        // A slot that was granted in another part of a split cluster counts only once its holder is back.
        let counts = |of: &&Operation| of.key == key && !of.is_unknown_to_owner;
        // The default policy also bypasses an owner that is silent.
        let is_strict = self.setup.has(Feature::Strict);
        let disturbed = if is_strict { self.last_split } else { self.last_disorder.max(self.last_bad_link) };
        let since_split = |of: &&Operation| of.since > disturbed + secs(2);
        let running = self.operations.running.values().filter(counts).filter(since_split).count();
        if running > LIMIT as usize {
            self.fail(None, format!("{running} operations of key {key} run at {:?}", self.cluster.now));
        }
        self.after(hold, move |world| {
            world.when_awake(process, move |world| {
                world.operations.running.remove(&id);
                world
                    .cluster
                    .with_slots(world.processes[process].address, |slots, now| slots.release(now, digest(key)));
            });
        });
    }

    pub fn has_operations(&self, process: ProcessId) -> bool {
        let Operations { waiting, running } = &self.operations;
        waiting.iter().map(|(operation, _)| operation).chain(running.values()).any(|of| of.process == process)
    }

    pub fn abandon_operations(&mut self, process: ProcessId) {
        self.operations.waiting.retain(|(operation, _)| operation.process != process);
        self.operations.running.retain(|_, operation| operation.process != process);
    }

    /// Checks that each key has exactly its slots again.
    pub fn check_slots(&mut self) {
        // After a crash of half of its members, a cluster under `Majority` grants no slots until they are replaced.
        let has_majority = |node: &usize| self.cluster.engine(*node).stats().exact != ExactStatus::NoMajority;
        if !self.setup.has(Feature::InFlight) || !self.cluster.running_nodes().iter().all(has_majority) {
            return;
        }
        let seats: Vec<usize> = (0..self.setup.seats).filter(|seat| self.serving(*seat).is_some()).collect();
        for turn in 0..=LIMIT as usize {
            (0..KEYS).for_each(|key| self.acquire(seats[turn % seats.len()], key, secs(60)));
            self.run_for(secs(1));
        }
        let running = self.operations.running.values().filter(|operation| !operation.is_unknown_to_owner).count();
        if running != KEYS * LIMIT as usize {
            self.fail(None, format!("{KEYS} keys with a limit of {LIMIT} have {running} slots"));
        }
    }
}

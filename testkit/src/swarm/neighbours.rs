//! Busy limits beside the judged ones, and the time in which an admission reaches each member.

use std::time::Duration;

use super::{
    ledger::CountId,
    losses::{DELIVERY, JOIN},
    secs,
    world::{Process, Stage, World},
};

/// The calls a second of each neighbour on each node.
const RATE: u32 = 200;
/// How long the neighbours are busy.
pub const RUSH: Duration = secs(5);

impl World<'_> {
    /// Keeps the neighbours busy from now until the given time.
    pub fn use_neighbours(&mut self, until: Duration) {
        let nodes: Vec<_> = (0..self.setup.seats).filter_map(|seat| self.serving(seat)).map(|(_, node)| node).collect();
        if !self.is_stopping() {
            nodes.iter().for_each(|node| self.neighbours.call(&mut self.cluster, *node));
            self.neighbours.settle(&mut self.cluster, &nodes);
        }
        if self.cluster.now < until {
            self.after(secs(1) / RATE, move |world| world.use_neighbours(until));
        }
    }

    /// Checks after the delivery time that each member counts an admission from now. Only a fault excuses a delay, and no
    /// report of a node does.
    pub fn expect_delivery(&mut self, count: CountId) {
        let admitted = self.cluster.now;
        if self.is_stopping() || admitted < self.restarts.files_spread_at {
            return;
        }
        self.after(DELIVERY, move |world| {
            if world.losses.has_fault_since(admitted) || world.is_stopping() {
                return;
            }
            let least = world.losses.least_count(count, admitted).saturating_sub(world.pending_refunds(count));
            for process in world.running() {
                let Process { stage, address, uptime, .. } = world.processes[process];
                // A newcomer may still lack the updates from the time of its join.
                let is_newcomer = process >= world.setup.seats && uptime < JOIN;
                if stage != Stage::Ready || is_newcomer {
                    continue;
                }
                let counted = world.cluster.count_of(address, count.0.name(), count.1);
                if counted < least {
                    let text = format!("node {address} has {counted} of the {least} permits from {admitted:?}");
                    world.fail(None, format!("late delivery in {:?}: {text}", count.0));
                }
            }
        });
    }
}

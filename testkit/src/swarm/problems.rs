//! The problems that nodes report: a partition on both of its sides, and nothing in a healthy cluster.

use std::time::Duration;

use peerlimit::{CountsStatus, ProblemKind};

use super::{
    secs,
    world::{ProcessId, Stage, World},
};
use crate::{
    log::Log,
    sim::cluster::{Cluster, addr_of},
};

impl World<'_> {
    /// Checks that a healthy cluster has none of the events and problems that a real node logs as warnings.
    pub fn check_health(&mut self) {
        if !self.setup.is_healthy() || self.failure.is_some() {
            return;
        }
        let Cluster { now, blind_starts, last_rejoin, overload, .. } = self.cluster;
        if blind_starts != 0 || !last_rejoin.is_zero() || overload.is_some() {
            let text =
                format!("{blind_starts} starts without counts, rejoin at {last_rejoin:?}, overload {overload:?}");
            self.fail(None, format!("a node warns at {now:?}: {text}"));
        }
        for node in self.cluster.serving() {
            let problems = self.cluster.engine(node).problems(self.cluster.local(node));
            if !problems.is_empty() {
                self.fail(None, format!("node {node} warns at {now:?}: {problems:?}"));
            }
        }
    }

    /// Checks that the engines have logged no warning.
    pub fn check_log(&mut self, log: &Log) {
        if let Some(line) = log.take().lines().find(|line| line.contains(" WARN ") || line.contains(" ERROR ")) {
            self.fail(None, format!("a node warns: {line}"));
        }
    }

    /// Checks at the end of the cut that has just begun whether both sides report it, if it outlasts detection.
    pub fn expect_reports_of_last_cut(&mut self) {
        let cut = self.cluster.cuts.last().expect("a cut has begun").clone();
        let (length, running) = (cut.until - cut.from, self.running());
        // The processes that have a peer on the other side, each with that peer and the uptime by which
        // it has detected the cut.
        // One that has joined during an earlier cut, and has never reached that side, needs a minute to report it.
        let mut pairs = Vec::new();
        for (own, other) in running.iter().flat_map(|own| running.iter().map(move |other| (*own, *other))) {
            let [from, to] = [own, other].map(|id| &self.processes[id]);
            if cut.a.contains(&from.address) != cut.a.contains(&to.address)
                && self.cluster.engine(from.address).has_confirmed_peer(to.run)
            {
                // A round of probes takes a second for each member, even if that has stopped unnoticed. One more round
                // may pass, and suspicion takes three seconds.
                let members = running.len().max(self.cluster.engine(from.address).members().len() + 1);
                pairs.push((own, other, from.uptime + secs(2 * members as u64 + 4)));
            }
        }
        self.after(length, move |world| {
            for (own, other, detected) in pairs {
                let are_serving = [own, other].iter().all(|id| world.processes[*id].stage == Stage::Ready);
                if are_serving && world.processes[own].uptime >= detected {
                    world.expect_report(own);
                }
            }
        });
    }

    fn expect_report(&mut self, process: ProcessId) {
        let node = self.processes[process].address;
        let problems = self.cluster.engine(node).problems(self.cluster.local(node));
        if problems.iter().all(|problem| matches!(problem.kind, ProblemKind::Overloaded | ProblemKind::ExactTrouble)) {
            self.fail(None, format!("node {node} does not report the partition"));
        }
    }

    /// Checks that a node which began to close at the time `since` reports lost updates only after a fault.
    pub fn check_departure(&mut self, node: usize, since: Duration) {
        let has_reported = self.cluster.stranded.extract_if(.., |of| *of == node).count() != 0;
        let is_calm = self.last_disorder.is_zero() && self.last_bad_link + secs(1) < since;
        if has_reported && (is_calm || self.setup.is_healthy()) {
            self.fail(None, format!("node {node} reports lost updates in a healthy cluster"));
        }
    }

    /// Checks that no problem lasts once the cluster has recovered, and discovery lists only the running nodes.
    pub fn check_problems(&mut self) {
        /// For so long, a crashed member counts as missing if discovery has never listed it.
        const UNLISTED_FOR: Duration = secs(300);
        /// A problem about late members ends after a whole timely sample, which may begin only when a late one has ended.
        const TWO_SAMPLES: Duration = secs(10);
        let nodes = self.cluster.running_nodes();
        let mut problems = nodes.iter().flat_map(|node| self.cluster.engine(*node).problems(self.cluster.local(*node)));
        if problems.any(|problem| problem.kind == ProblemKind::ExactTrouble) {
            self.cluster.run_for(TWO_SAMPLES);
        }
        self.cluster.seeds.clone_from(&nodes);
        for &node in &nodes {
            self.cluster.discover(node);
            let (engine, now) = (self.cluster.engine(node), self.cluster.local(node));
            let mut problems = engine.problems(now);
            problems.retain(|problem| {
                let names_running = nodes.iter().any(|node| problem.description.contains(&addr_of(*node).to_string()));
                problem.kind != ProblemKind::MembersMissing || names_running
            });
            problems.extend(engine.problems(now.saturating_add(UNLISTED_FOR)));
            let counts = engine.counts_status();
            let are_lost = counts == CountsStatus::Waived && self.restarts.has_only_early_files;
            if !problems.is_empty() || !(counts == CountsStatus::Complete || are_lost) {
                self.fail_in_any_run(
                    None,
                    format!("after the recovery, node {node} has the counts {counts:?}, and {problems:?}"),
                );
            }
        }
    }
}

//! The state of a cluster that tests check.

use std::collections::BTreeMap;

use peerlimit::{
    crdt::{Digest, DigestKey, RunId},
    gossip::Engine,
    table::Table,
};

use super::{Cluster, Slot};

impl Cluster {
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the nodes that accept requests: they are running and ready, and neither frozen nor leaving.
    pub fn serving(&self) -> Vec<usize> {
        let serving =
            |slot: &Slot| slot.held.is_none() && slot.node.as_ref().is_some_and(|node| node.ready && !node.leaving);
        (0..self.nodes.len()).filter(|index| serving(&self.nodes[*index])).collect()
    }

    /// Returns whether a node has reported that it became ready without the cluster's counts.
    pub fn started_blind(&self, index: usize) -> bool {
        self.running(index).is_blind
    }

    pub fn engine(&self, index: usize) -> &Engine {
        &self.running(index).engine
    }

    pub fn table(&self, index: usize) -> &Table {
        &self.running(index).table
    }

    /// Returns the nodes that have a process, whether they are ready or not.
    pub fn running_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| self.nodes[*index].node.is_some()).collect()
    }

    /// Returns whether the running nodes all see each other, and no other members.
    pub fn all_see_all(&self) -> bool {
        self.see_each_other(&self.running_nodes())
    }

    /// Returns whether the given nodes all see each other, and no other members.
    pub fn see_each_other(&self, nodes: &[usize]) -> bool {
        let running: BTreeMap<usize, RunId> =
            nodes.iter().map(|index| (*index, self.engine(*index).identity().run)).collect();
        running.iter().all(|(index, own)| {
            let mut seen: Vec<RunId> = self.engine(*index).members().iter().map(|member| member.run).collect();
            let mut others: Vec<RunId> = running.values().copied().filter(|run| run != own).collect();
            seen.sort_unstable();
            others.sort_unstable();
            seen == others
        })
    }

    /// Hashes `key` as the given node would. The digest depends on the node's secret.
    pub fn digest_at(&self, index: usize, key: &str) -> Digest {
        self.running(index).spec.digest(key.as_bytes())
    }

    /// Hashes `key` as a node without a secret would.
    pub fn digest(&self, key: &str) -> Digest {
        DigestKey::PUBLIC.hasher("").digest(key.as_bytes())
    }
}

//! Snapshots of simulated nodes.

use peerlimit::{
    gossip::EngineConfig,
    snapshot::{self, Checked},
    table::Table,
};

use super::Cluster;

impl Cluster {
    /// Returns a snapshot of a running node.
    pub fn save(&self, index: usize) -> Vec<u8> {
        let (node, mut bytes) = (self.running(index), Vec::new());
        snapshot::write(&node.table, node.engine.snapshot_state(), self.now, || self.local(index), &mut bytes)
            .expect("writing to memory cannot fail");
        bytes
    }

    /// Like [`start`](Self::start), but the node restores a snapshot if it has one.
    pub fn start_with(&mut self, index: usize, snapshot: Option<&[u8]>) {
        self.nodes[index].snapshot = snapshot.map(<[u8]>::to_vec);
        self.start(index);
    }

    pub(super) fn restore(&mut self, index: usize, table: &Table, config: &EngineConfig) {
        let Some(bytes) = self.nodes[index].snapshot.take() else { return };
        let counts = (table, &config.snapshot_state);
        Checked::read(&*bytes)
            .and_then(|checked| checked.restore(&*bytes, counts, self.now, self.local(index)))
            .expect("a valid snapshot");
    }
}

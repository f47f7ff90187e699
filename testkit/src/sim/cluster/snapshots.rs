//! Snapshots of simulated nodes.

use std::{cell::Cell, collections::BTreeMap, sync::Arc};

use peerlimit::{
    bucket::Timestamp,
    crdt::{RunId, Version},
    gossip::{Engine, EngineConfig, Restoration},
    snapshot::{self, Checked, LockEngine, Restorer},
    table::Table,
};

use super::Cluster;

/// A snapshot, and the versions of the updates that it certainly has.
#[derive(Clone, Debug)]
pub struct File {
    pub bytes: Vec<u8>,
    pub versions: BTreeMap<RunId, Version>,
}

/// An engine that no other task uses.
struct Idle<'e>(&'e mut Engine);

impl LockEngine for Idle<'_> {
    fn with<T>(&mut self, work: impl FnOnce(&mut Engine) -> T) -> T {
        work(self.0)
    }
}

/// The engine of a node in a cluster that goes on between two steps of a save.
struct Busy<'c, F> {
    cluster: &'c mut Cluster,
    index: usize,
    now: &'c Cell<Timestamp>,
    between: F,
}

impl<F: FnMut(&mut Cluster)> LockEngine for Busy<'_, F> {
    fn with<T>(&mut self, work: impl FnOnce(&mut Engine) -> T) -> T {
        let result = work(&mut self.cluster.nodes[self.index].node.as_mut().expect("the node is running").engine);
        self.cluster.drain(self.index);
        (self.between)(self.cluster);
        self.now.set(self.cluster.local(self.index));
        result
    }
}

impl Cluster {
    /// Returns a snapshot of a running node, with its unpublished permits, as `Limiter::snapshot` does.
    pub fn save(&mut self, index: usize) -> Vec<u8> {
        self.with_engine(index, |engine, now| snapshot::publish_pending(&mut Idle(engine), || now));
        self.save_published(index).bytes
    }

    /// Returns a snapshot of a running node as a regular save writes it.
    pub fn save_published(&mut self, index: usize) -> File {
        let versions = self.engine(index).log().versions().collect();
        File { bytes: self.save_while(index, |_| {}), versions }
    }

    /// Like [`save_published`](Self::save_published), but calls `between` after each step of the save.
    pub fn save_while(&mut self, index: usize, between: impl FnMut(&mut Self)) -> Vec<u8> {
        let (wall, now, mut bytes) = (self.now, &Cell::new(self.local(index)), Vec::new());
        let mut engine = Busy { cluster: self, index, now, between };
        snapshot::write(&mut engine, wall, || now.get(), &mut bytes).expect("writing to memory cannot fail");
        bytes
    }

    /// Returns a snapshot of a running node in version 1.
    pub fn save_without_log(&self, index: usize) -> Vec<u8> {
        let (node, mut bytes) = (self.running(index), Vec::new());
        snapshot::write_without_log(
            &node.table,
            node.engine.snapshot_state(),
            self.now,
            || self.local(index),
            &mut bytes,
        )
        .expect("writing to memory cannot fail");
        bytes
    }

    /// Saves the last snapshot of a node that has left, if [`Cluster::last_files`] asks for it.
    pub(super) fn save_after_leaving(&mut self, index: usize, engine: &mut Engine) {
        let (now, mut bytes) = (self.local(index), Vec::new());
        let Some(files) = &mut self.last_files else { return };
        snapshot::publish_pending(&mut Idle(engine), || now);
        snapshot::write(&mut Idle(engine), self.now, || now, &mut bytes).expect("writing to memory cannot fail");
        files.insert(index, File { bytes, versions: engine.log().versions().collect() });
    }

    /// Like [`start`](Self::start), but the node restores these snapshots.
    pub fn start_with<'s>(&mut self, index: usize, snapshots: impl IntoIterator<Item = &'s [u8]>) {
        self.nodes[index].snapshots = snapshots.into_iter().map(<[u8]>::to_vec).collect();
        self.start(index);
    }

    /// Returns the engine of a node that starts.
    pub(super) fn restore(&mut self, index: usize, table: &Arc<Table>, config: EngineConfig) -> Engine {
        let (files, now) = (std::mem::take(&mut self.nodes[index].snapshots), self.local(index));
        // As in `Builder::start`, the table has its digest key before it is restored.
        table.scopes().set_secret(config.digest_key);
        let checked: Vec<_> = files.iter().map(|bytes| Checked::read(&**bytes).expect("a valid snapshot")).collect();
        let mut restorer = Restorer::new(Restoration::new(&config, Arc::clone(table), now));
        for (checked, bytes) in checked.iter().zip(&files) {
            restorer.add(checked, &**bytes, self.now, now).expect("a snapshot with the same digest key");
        }
        Engine::restored(config, restorer.finish(), now)
    }
}

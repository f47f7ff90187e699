//! The life cycle of a running limiter: readiness, the wait for the counts, and the ways to stop.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use crate::{
    crdt::Version,
    gossip::CountsStatus,
    node::{Node, Waiting, block_on, close},
    snapshot::LockEngine as _,
    table::BanChecks,
};

use super::{Limiter, Snapshots};

/// Stops a node, and saves its snapshot file, when the program drops its last handle.
#[derive(Debug)]
pub(super) struct StopGuard {
    pub(super) node: Node,
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) bans_at_start: BanChecks,
    /// Dropping it ends the thread that watches the node.
    pub(super) _watch: mpsc::Sender<()>,
}

impl StopGuard {
    /// Returns whether the stopped node has changed a count or a ban, or is the last holder of a peer's change.
    fn has_changes(&mut self) -> bool {
        let now = self.snapshots.counts.clock.now();
        self.node.engine.with(|engine| {
            let stats = engine.stats();
            let table = engine.table();
            // The log lacks summed permits, and the counters lack refunds.
            let has_counted =
                engine.log().own_version() != Version::NONE || stats.published != 0 || table.unpublished() != 0;
            let has_merged = stats.merges != 0 || table.bans().checks() != self.bans_at_start;
            has_counted || table.bans().stats(now).started != 0 || (has_merged && stats.members == 1)
        })
    }
}

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.node.stop();
        // A program whose start fails must leave the file as it is, because it may run as the wrong user.
        if !self.node.has_forked() && !self.has_changes() {
            self.snapshots.abandon();
        }
        self.snapshots.finish();
    }
}

impl Limiter {
    /// Waits until this node has received the cluster's state from a peer, or discovery has found no peers. A local
    /// limiter is ready immediately. With [slow quotas](crate::Quota::refill_time), let a deploy
    /// [wait for the counts](Self::wait_for_counts) instead.
    ///
    /// Until the node is ready, it does not know what its peers have admitted, so every key starts with a full bucket.
    /// If no discovered peer answers, the node becomes ready after about two seconds; if only other new nodes answer,
    /// after half a second. It waits for as long as the state keeps arriving, but becomes ready if discovery or the
    /// transfer makes no progress for ten seconds. After eight broken transfers, further ones do not count as progress.
    /// If the node may lack the state, it logs a warning, and fetches the state as soon as it can.
    pub async fn ready(&self) {
        if let Some(node) = &self.shared.node {
            node.ready().await;
        }
    }

    /// Waits until this node is [ready](Self::ready), and can replace an older one without a loss of counts. If a deploy
    /// waits for this, a fault stalls it, and the old nodes keep the counts. The node decides on requests meanwhile.
    ///
    /// | situation | the wait ends |
    /// |---|---|
    /// | a peer sends the counts; the cluster is new; the node has restored counts from a snapshot | with `ready`, or 250 ms later if discovery lists nothing |
    /// | a live member that started at least [`counts_timeout`](super::Builder::counts_timeout) earlier does not send the counts, as with a closed TCP port or another digest secret | when that ends, or by [`waive_counts`](Self::waive_counts) |
    /// | a younger member does not, or a member has vanished; discovery fails, even for one name; a listed address accepts connections but does not answer, as with another secret | also after the `counts_timeout` |
    ///
    /// A node whose UDP and TCP are both blocked looks like one that is not running, and causes no wait. The open port
    /// of a non-member counts as closed after about 30 seconds of timeouts.
    ///
    /// The log and [`Health::problems`](super::Health::problems) have the reason. The result is
    /// [`CountsStatus::Awaited`] only if the node has stopped, or the process has forked.
    pub async fn wait_for_counts(&self) -> CountsStatus {
        if let Some(node) = &self.shared.node {
            node.wait_for_counts().await;
        }
        self.counts_status()
    }

    /// Publishes the last admissions, sends a leave message, and stops all tasks. Returns when the port is free, or
    /// after three seconds. With a [snapshot file](super::Builder::snapshot_file), it then saves the last snapshot, and waits
    /// for the disk. [`health`](Self::health) shows whether that has failed.
    ///
    /// Within these three seconds, it waits for the charges and refunds that are under way in exact scopes, including
    /// the settlements of reservations and of the middleware. Calls to members get the first half second, and calls to
    /// Redis the whole time. It logs those that do not finish. It does not wait for a reservation that is still open.
    ///
    /// The limiter can still be used afterwards; this node then limits on its own. Further calls only wait for new
    /// charges and refunds.
    pub async fn close(&self) {
        close(self.shared.node.as_ref(), &self.shared.corrections, Waiting::Async).await;
        self.shared.snapshots.close().await;
    }

    /// Returns whether this node is ready; see [`ready`](Self::ready).
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.shared.node.as_ref().is_none_or(Node::is_ready)
    }

    /// Returns whether this node has the counts of the cluster. Let a readiness probe fail while they are
    /// [awaited](CountsStatus::Awaited). Those of a local limiter are always complete.
    #[must_use]
    pub fn counts_status(&self) -> CountsStatus {
        self.shared.node.as_ref().map_or(CountsStatus::Complete, Node::counts_status)
    }

    /// Ends the [wait for the counts](Self::wait_for_counts) as soon as the node is ready. Nodes that then join through
    /// this one do not wait either. The node still fetches the counts if it can.
    pub fn waive_counts(&self) {
        self.shared.node.iter().for_each(Node::waive_counts);
    }

    /// Like [`ready`](Self::ready), but blocks the thread; for a node [on its own thread](super::Builder::start_on_thread).
    pub fn ready_blocking(&self) {
        self.block_on(self.ready());
    }

    /// Like [`wait_for_counts`](Self::wait_for_counts), but blocks the thread.
    pub fn wait_for_counts_blocking(&self) -> CountsStatus {
        self.shared.node.iter().for_each(|node| self.block_on(node.wait_for_counts()));
        self.counts_status()
    }

    /// Like [`close`](Self::close), but blocks the thread; for a local limiter, or a node
    /// [on its own thread](super::Builder::start_on_thread).
    ///
    /// Charges and refunds run on the runtime of their caller. If this call blocks that runtime, they cannot finish, and
    /// are logged. In async code, call `close`.
    pub fn close_blocking(&self) {
        self.block_on(close(self.shared.node.as_ref(), &self.shared.corrections, Waiting::Blocking));
        self.block_on(self.shared.snapshots.close());
    }

    /// Stops as a crash would, for tests: peers get no last updates and no leave message, and no further snapshot is
    /// saved. The port is free a moment later.
    pub fn simulate_crash(&self) {
        self.shared.snapshots.abandon();
        self.shared.node.iter().for_each(Node::abort);
    }

    /// Ends the saves, because the start has failed.
    #[cfg(feature = "config")]
    pub(crate) fn keep_snapshot_file(&self) -> &Self {
        self.shared.snapshots.abandon();
        self
    }

    fn block_on(&self, work: impl Future<Output = ()>) {
        block_on(work, Duration::MAX);
    }
}

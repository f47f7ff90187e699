//! A walk over the cells that a peer lacks, newest first, in bounded steps.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::bucket::{Missing, Timestamp};

use super::{KeyRecord, ReplicaLog, RunCell, RunId, ScopedDigest, Version};

/// A walk over the cells that a peer lacks.
///
/// The walk visits each run's cells from the newest one back to the first that the peer already has. It alternates
/// between the runs, so that the busy keys of every run are sent early.
///
/// The walk keeps one position per run and copies no cells, so the log may change between two steps. If a cell is
/// published again before the walk reaches it, the walk skips the cell, and the peer receives it as a new update.
#[derive(Debug)]
pub struct Diff {
    /// Maps the run id of each node to a version: the peer has all cells that the node published up to this version.
    theirs: BTreeMap<RunId, Version>,
    /// One entry for each run from which the peer lacks cells. The entries are sorted by run id.
    spans: Vec<Span>,
    /// Index of the entry in `spans` from which cells are sent next. After the last entry, the first one is next again.
    turn: usize,
    /// Recently used keys, which are sent first. They are sent even if the peer has all of their cells, because the two
    /// nodes' bucket levels may still differ.
    hot: Vec<ScopedDigest>,
}

#[derive(Clone, Copy, Debug)]
struct Span {
    run: RunId,
    /// The peer has all cells up to this version.
    low: Version,
    /// The newest version to send. When the `Diff` was created, no earlier version was missing on this node.
    high: Version,
    /// Versions are visited from the newest to the oldest. Those in `[cursor, high]` have been visited.
    cursor: Version,
}

impl Diff {
    /// The runs take turns. This is the maximum number of cells that are visited in one run's turn.
    const TURN: usize = 32;

    /// Creates a walk over the cells that a peer lacks. `theirs` maps the run id of each node to a version: the peer
    /// has all cells that the node published up to this version. The `hot` keys are sent first.
    pub fn new(log: &ReplicaLog, theirs: BTreeMap<RunId, Version>, hot: Vec<ScopedDigest>) -> Self {
        let spans = log.versions().filter_map(|(run, high)| {
            let low = theirs.get(&run).copied().unwrap_or_default();
            // `high + 1` overflows only if a peer reported a false version, because no run publishes 2^64 times.
            (high > low).then_some(Span { run, low, high, cursor: Version::from_raw(high.raw().saturating_add(1)) })
        });
        Self { spans: spans.collect(), theirs, turn: 0, hot }
    }

    /// Returns the ranges of cells that are sent, each as a run id, a start version (exclusive) and an end version
    /// (inclusive). The peer has all of these cells only after the last [`step`](Self::step).
    pub fn covers(&self) -> impl Iterator<Item = (RunId, Version, Version)> + '_ {
        self.spans.iter().map(|span| (span.run, span.low, span.high))
    }

    /// Passes records to `take`, one after another, until `take` returns `false` or no records are left. Returns
    /// whether records are left. The next call then begins with the record that `take` rejected.
    ///
    /// Each record also reports how many permits are missing from the key's bucket. `missing` returns this number.
    pub fn step(
        &mut self,
        log: &ReplicaLog,
        now: Timestamp,
        mut missing: impl FnMut(ScopedDigest) -> Option<Missing>,
        mut take: impl FnMut(KeyRecord) -> bool,
    ) -> bool {
        while let Some(&key) = self.hot.last() {
            if !self.record(log, key, now, &mut missing).is_none_or(&mut take) {
                return true;
            }
            self.hot.pop();
        }
        let mut finished = 0;
        while finished < self.spans.len() {
            let turn = self.turn % self.spans.len();
            let mut left = Self::TURN;
            loop {
                let span = self.spans[turn];
                let Some((version, key)) = log.newest_between(span.run, span.low, span.cursor) else {
                    self.spans[turn].cursor = span.low;
                    finished += 1;
                    break;
                };
                if left == 0 {
                    finished = 0;
                    break;
                }
                if !self.visited(log, turn, key) && !self.record(log, key, now, &mut missing).is_none_or(&mut take) {
                    return true;
                }
                self.spans[turn].cursor = version;
                left -= 1;
            }
            self.turn = turn + 1;
        }
        false
    }

    fn record(
        &self,
        log: &ReplicaLog,
        key: ScopedDigest,
        now: Timestamp,
        missing: impl FnOnce(ScopedDigest) -> Option<Missing>,
    ) -> Option<KeyRecord> {
        // Skip a hot key if all of its cells have been dropped since the walk began.
        log.cells_of(key).next()?;
        let ScopedDigest { scope, digest } = key;
        Some(KeyRecord { scope, digest, missing: missing(key), cells: self.cells(log, key, now) })
    }

    /// Returns whether `key` was already sent in another run's turn, with all of its cells that the peer lacks.
    fn visited(&self, log: &ReplicaLog, turn: usize, key: ScopedDigest) -> bool {
        log.cells_of(key).any(|cell| {
            let at = self.span_of(cell.run);
            at.is_some_and(|at| {
                at != turn
                    && (self.spans[at].cursor..=self.spans[at].high).contains(&cell.version)
                    && cell.version > self.spans[at].low
            })
        })
    }

    /// Returns all cells of `key` that the peer lacks, including those published since the walk began. The record also
    /// contains the level of this node's bucket, which includes the permits of all these cells. If a cell were left
    /// out, the peer would charge the cell's permits twice: with the level, and again when the cell arrives.
    fn cells(&self, log: &ReplicaLog, key: ScopedDigest, now: Timestamp) -> SmallVec<[RunCell; 2]> {
        let held = |run| self.theirs.get(&run).copied().unwrap_or_default();
        let lacking = log.cells_of(key).filter(|cell| cell.version > held(cell.run));
        let sent = lacking.map(|cell| {
            let age = now.saturating_since(cell.published_at);
            let age_secs = age.as_secs() + u64::from(age.subsec_nanos() > 0);
            RunCell {
                run: cell.run,
                count: cell.count,
                version: cell.version,
                age_secs: u32::try_from(age_secs).unwrap_or(u32::MAX),
            }
        });
        sent.collect()
    }

    fn span_of(&self, run: RunId) -> Option<usize> {
        self.spans.binary_search_by_key(&run, |span| span.run).ok()
    }
}

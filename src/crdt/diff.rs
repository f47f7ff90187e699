//! Incremental iteration over the cells that a peer lacks, newest first.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::bucket::{Missing, Timestamp};

use super::{KeyRecord, ReplicaLog, RunCell, RunId, ScopedDigest, Version};

/// A resumable iterator over the cells that a peer lacks.
///
/// Each run's cells are visited newest first. The runs are served round-robin, so that the busy keys of every run are
/// sent early.
///
/// The log may change between steps, because the iterator stores only a cursor per run. A cell that is updated before
/// the cursor reaches it is skipped: the peer receives it as a regular update.
#[derive(Debug)]
pub struct Diff {
    /// The peer's version vector. If it maps a run to `v`, the peer has received that run's versions 1 to `v`.
    theirs: BTreeMap<RunId, Version>,
    /// The version ranges to send, one per run, sorted by run id.
    spans: Vec<Span>,
    /// The round-robin position in `spans`.
    turn: usize,
    /// Recently used keys, which are sent first. They are sent even if the peer has all their cells, because the two
    /// nodes may still disagree on how full the buckets are.
    hot: Vec<ScopedDigest>,
}

#[derive(Clone, Copy, Debug)]
struct Span {
    run: RunId,
    /// The peer has all cells up to this version.
    low: Version,
    /// The newest version to send. This node has received every version up to this one.
    high: Version,
    /// Versions are visited from the newest to the oldest. Those in `[cursor, high]` have been visited.
    cursor: Version,
}

impl Diff {
    /// How many cells to visit before moving on to the next run.
    const TURN: usize = 32;

    /// Creates an iterator over the cells that a peer lacks, given the peer's version vector (`theirs`). The keys in
    /// `hot` are sent first.
    pub fn new(log: &ReplicaLog, theirs: BTreeMap<RunId, Version>, hot: Vec<ScopedDigest>) -> Self {
        let spans = log.versions().filter_map(|(run, high)| {
            let low = theirs.get(&run).copied().unwrap_or_default();
            // Saturate in case a peer reported a bogus version. Real versions never reach 2^64.
            (high > low).then_some(Span { run, low, high, cursor: Version::from_raw(high.raw().saturating_add(1)) })
        });
        Self { spans: spans.collect(), theirs, turn: 0, hot }
    }

    /// Returns the version range `(start, end]` that this diff covers for each run. The peer has the whole range only
    /// after the last [`step`](Self::step).
    pub fn covers(&self) -> impl Iterator<Item = (RunId, Version, Version)> + '_ {
        self.spans.iter().map(|span| (span.run, span.low, span.high))
    }

    /// Passes records to `take` until that callback returns `false`. The next call resumes with the rejected record.
    /// Returns `true` if there are more records.
    ///
    /// The `missing` callback supplies the bucket state for each record.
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
        // Skip a hot key if all of its cells have been dropped since the diff was created.
        log.cells_of(key).next()?;
        let ScopedDigest { scope, digest } = key;
        Some(KeyRecord { scope, digest, missing: missing(key), cells: self.cells(log, key, now) })
    }

    /// Returns whether the key was already sent while visiting another run's cells.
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

    /// Returns all cells of `key` that the peer lacks, even those newer than this diff. The bucket state sent with them
    /// already reflects every cell, so a cell that arrived separately would be charged twice.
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

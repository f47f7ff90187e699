//! The messages of anti-entropy.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::{
    bucket::Missing,
    crdt::{Count, Digest, Epoch, KeyRecord, RunCell, RunId, ScopeId, Version},
};

use super::{
    FrameError, Identity,
    codec::{decode, encode},
};

/// Maximum number of runs in one message, and of cells in one record. Even if every field has its maximum length, the
/// message fits into a frame.
pub const MAX_RUNS: usize = 1600;

/// The body of a [`Tag::Sync`](super::Tag::Sync) frame: a one-byte message type, then the message's fields. Existing
/// types and fields never change.
///
/// The node that opens the stream sends `Start`, and the other node answers with its `Versions`. The first node then
/// also sends its `Versions`. Each node sends the `Records` that the other node lacks, followed by `Done`.
///
/// A newcomer sends `Join` instead of `Start`. The other node then sends `Members` before the records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncMessage {
    /// Message 1: the sender requests an exchange.
    Start,
    /// Message 2: the members that the sender considers alive. Only newcomers receive this message.
    Members(Vec<MemberUpdate>),
    /// Message 3: the sender's version vector, which shows the updates it already has.
    Versions(Vec<HeldRun>),
    /// Message 4: some of the records that the recipient lacks.
    Records(RecordBatch),
    /// Message 5: all records have been sent. Lists the version ranges that they cover.
    Done(Vec<Covered>),
    /// Message 6: the sender is a newcomer, and requests the whole state of the cluster.
    Join,
}

/// A member as SWIM describes it.
pub type MemberUpdate = foca::Member<Identity>;

/// Maximum number of members in one message. Even if every field has its maximum length, the list fits into a frame.
pub const MAX_MEMBERS_SENT: usize = 400;

/// An entry of a version vector: how far the sender has caught up with one node's updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldRun {
    /// The run that published the updates.
    pub run: RunId,
    /// The sender holds all updates up to this version.
    pub version: Version,
    /// Seconds (rounded up) since the sender was last in sync with `run`. 0 for the sender's own run, and `u32::MAX` if
    /// the sender was never in sync.
    pub age_secs: u32,
}

/// Confirms that all of one node's updates in the version range `(from, to]` were sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Covered {
    /// The run that published the updates.
    pub run: RunId,
    /// The start of the version range (exclusive).
    pub from: Version,
    /// The end of the version range (inclusive).
    pub to: Version,
    /// Cells from this epoch or earlier may be missing, because the sender or another member dropped them.
    pub dropped: Option<Epoch>,
}

/// A batch of records, bounded in length.
///
/// On the wire, a batch consists of `elapsed` in microseconds, a list of runs, a list of scopes, and the records.
/// Records refer to runs and scopes by their positions in these lists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordBatch {
    /// Time from when the sender received `Versions` until it read its buckets. To date the batch, the recipient adds
    /// this to the time at which it sent `Versions`. That ignores network delay, so the result can be early, but never
    /// late.
    pub elapsed: Duration,
    records: Vec<KeyRecord>,
    estimate: usize,
}

impl RecordBatch {
    /// Target size of a batch in bytes. Record sizes are estimates, so half of the frame is left as a safety margin.
    const TARGET: usize = 32 * 1024;
    /// Maximum length of a record without its cells: scope, digest, missing permits, number of cells.
    const RECORD: usize = 3 + Digest::LEN + 10 + 3;
    /// Maximum encoded length of a cell: run index, epoch, permits, version and age, plus the run id if it is new to
    /// the batch.
    const CELL: usize = 3 + 5 + 9 + 9 + 5 + 8;

    /// Creates an empty batch.
    pub fn new(elapsed: Duration) -> Self {
        Self { elapsed, ..Self::default() }
    }

    /// Adds a record, unless the batch is full. Returns whether the record was added.
    pub fn push(&mut self, record: KeyRecord) -> bool {
        let length = Self::RECORD + 8 + Self::CELL * record.cells.len();
        if !self.records.is_empty() && self.estimate + length > Self::TARGET {
            return false;
        }
        self.estimate += length;
        self.records.push(record);
        true
    }

    /// Returns the records.
    pub fn records(&self) -> &[KeyRecord] {
        &self.records
    }
}

#[derive(Serialize, Deserialize)]
struct BatchWire {
    elapsed_micros: u64,
    runs: Vec<RunId>,
    scopes: Vec<[u8; 8]>,
    records: Vec<RecordWire>,
}

#[derive(Serialize, Deserialize)]
struct RecordWire {
    scope: u16,
    digest: [u8; Digest::LEN],
    missing: Option<u64>,
    cells: Vec<CellWire>,
}

#[derive(Serialize, Deserialize)]
struct CellWire {
    run: u16,
    count: Count,
    version: Version,
    age_secs: u32,
}

impl SyncMessage {
    /// Encodes the body. It always fits into a frame: long lists are cut, and a batch is bounded while it is built.
    pub fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        let written = match self {
            Self::Start => encode(1_u8, &mut body),
            Self::Members(members) => encode((2_u8, &members[..members.len().min(MAX_MEMBERS_SENT)]), &mut body),
            Self::Versions(versions) => encode((3_u8, &versions[..versions.len().min(MAX_RUNS)]), &mut body),
            Self::Records(batch) => encode((4_u8, batch.to_wire()), &mut body),
            Self::Done(covered) => encode((5_u8, &covered[..covered.len().min(MAX_RUNS)]), &mut body),
            Self::Join => encode(6_u8, &mut body),
        };
        debug_assert!(written.is_ok(), "cannot encode a sync message: {written:?}");
        if written.is_err() {
            body.clear();
        }
        body
    }

    /// Decodes a body.
    ///
    /// # Errors
    ///
    /// Returns an error if the type of the message is unknown, a list is too long, or a field is invalid.
    pub fn decode(mut body: &[u8]) -> Result<Self, FrameError> {
        let body = &mut body;
        match decode::<u8>(body)? {
            1 => Ok(Self::Start),
            2 => Ok(Self::Members(bounded(decode(body)?, MAX_MEMBERS_SENT)?)),
            3 => Ok(Self::Versions(bounded(decode(body)?, MAX_RUNS)?)),
            4 => Ok(Self::Records(RecordBatch::from_wire(decode(body)?)?)),
            5 => Ok(Self::Done(bounded(decode(body)?, MAX_RUNS)?)),
            6 => Ok(Self::Join),
            unknown => Err(FrameError::UnknownTag(unknown)),
        }
    }
}

fn bounded<T>(list: Vec<T>, most: usize) -> Result<Vec<T>, FrameError> {
    if list.len() > most { Err(FrameError::Malformed) } else { Ok(list) }
}

impl RecordBatch {
    fn to_wire(&self) -> BatchWire {
        let (mut runs, mut scopes) = (Vec::new(), Vec::new());
        let records = self.records.iter().map(|record| RecordWire {
            scope: position(&mut scopes, record.scope.raw().to_le_bytes()),
            digest: record.digest.to_bytes(),
            missing: record.missing.map(Missing::raw),
            cells: record
                .cells
                .iter()
                .map(|cell| CellWire {
                    run: position(&mut runs, cell.run),
                    count: cell.count,
                    version: cell.version,
                    age_secs: cell.age_secs,
                })
                .collect(),
        });
        let records = records.collect();
        let elapsed_micros = u64::try_from(self.elapsed.as_micros()).unwrap_or(u64::MAX);
        BatchWire { elapsed_micros, runs, scopes, records }
    }

    fn from_wire(wire: BatchWire) -> Result<Self, FrameError> {
        let runs = bounded(wire.runs, MAX_RUNS)?;
        let mut batch = Self::new(Duration::from_micros(wire.elapsed_micros));
        for record in wire.records {
            let scope = wire.scopes.get(usize::from(record.scope)).ok_or(FrameError::Malformed)?;
            let mut cells = SmallVec::with_capacity(record.cells.len());
            for cell in record.cells {
                cells.push(RunCell {
                    run: *runs.get(usize::from(cell.run)).ok_or(FrameError::Malformed)?,
                    count: cell.count,
                    version: cell.version,
                    age_secs: cell.age_secs,
                });
            }
            batch.records.push(KeyRecord {
                scope: ScopeId::from_raw(u64::from_le_bytes(*scope)),
                digest: Digest::from_bytes(record.digest),
                missing: record.missing.map(Missing::from_raw),
                cells,
            });
        }
        Ok(batch)
    }
}

/// Returns the position of `value` in `list`. Adds the value if it is missing.
fn position<T: PartialEq>(list: &mut Vec<T>, value: T) -> u16 {
    let at = list.iter().position(|known| *known == value).unwrap_or_else(|| {
        list.push(value);
        list.len() - 1
    });
    // The list fits into a frame of 2^16 bytes, so each position fits into 16 bits.
    u16::try_from(at).unwrap_or(u16::MAX)
}

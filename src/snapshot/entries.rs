//! The records of the log, which only version 2 has. Each time is stored as its age at the save.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Buf, BufMut};

use crate::{
    bucket::Timestamp,
    crdt::{Cell, Count, Digest, Epoch, RunId, SavedRun, ScopeId, ScopedDigest, Version},
    gossip::{LogEntry, UnmatchedKind, wire::Starts},
};

use super::records::{Invalid, optional, put_optional, put_words, words};

const RUN_ID: u8 = 5;
const ADMISSIONS: u8 = 6;
const REFUNDS: u8 = 7;
const UNMATCHED: u8 = 8;
const RUN: u8 = 9;
const FORGOTTEN: u8 = 10;
const INCOMPLETE: u8 = 11;

pub(super) struct EntryWriter {
    saved_at: Timestamp,
    /// The number of each run that has a cell in the snapshot.
    numbers: BTreeMap<RunId, u16>,
}

impl EntryWriter {
    pub(super) fn new(saved_at: Timestamp) -> Self {
        Self { saved_at, numbers: BTreeMap::new() }
    }

    pub(super) fn encode(&mut self, entry: &LogEntry, out: &mut Vec<u8>) {
        let saved_at = self.saved_at;
        let put_age = |at, out: &mut Vec<u8>| out.put_u64_le(saved_at.saturating_since(at).as_millis() as u64);
        match *entry {
            LogEntry::Admissions(cell) => self.encode_cell(ADMISSIONS, &cell, out),
            LogEntry::Refunds(cell) => self.encode_cell(REFUNDS, &cell, out),
            LogEntry::Unmatched(kind, permits, at) => {
                out.extend([UNMATCHED, UnmatchedKind::ALL.iter().take_while(|other| **other != kind).count() as u8]);
                out.put_u64_le(permits);
                put_age(at, out);
            }
            LogEntry::Run(SavedRun { run, version, in_sync, updated, dropped, dropped_version, replaced }, started) => {
                out.put_u8(RUN);
                put_words(&[run.raw(), version.raw(), dropped_version.raw(), replaced.raw()], out);
                put_optional(dropped, out, |epoch, out| out.put_u32_le(epoch.raw()));
                put_optional(started, out, |millis, out| out.put_u64_le(millis));
                [in_sync, updated].into_iter().for_each(|at| put_optional(at, out, put_age));
            }
            LogEntry::Forgotten(Starts { first, last }) => {
                out.put_u8(FORGOTTEN);
                put_words(&[first, last], out);
            }
            LogEntry::Incomplete(scope) => {
                out.put_u8(INCOMPLETE);
                out.put_u64_le(scope.raw());
            }
        }
    }

    fn encode_cell(&mut self, record: u8, cell: &Cell, out: &mut Vec<u8>) {
        // A log has at most 1,600 runs at a time, and far fewer begin during a save.
        let next = self.numbers.len() as u16;
        let number = *self.numbers.entry(cell.run).or_insert_with(|| {
            out.put_u8(RUN_ID);
            out.put_u64_le(cell.run.raw());
            next
        });
        out.put_u8(record);
        out.put_u16_le(number);
        out.put_u32_le(cell.count.epoch.raw());
        put_words(&[cell.count.permits, cell.version.raw()], out);
        out.put_u32_le(u32::try_from(self.saved_at.saturating_since(cell.published_at).as_secs()).unwrap_or(u32::MAX));
    }
}

pub(super) struct EntryReader {
    /// The time of the save, on the reader's clock.
    saved_at: Timestamp,
    runs: Vec<RunId>,
    /// The key of the last bucket or key.
    pub(super) key: Option<ScopedDigest>,
}

impl EntryReader {
    pub(super) fn new(saved_at: Timestamp) -> Self {
        Self { saved_at, runs: Vec::new(), key: None }
    }

    /// Decodes the rest of a record. Returns `None` if the record only gives a run its number.
    pub(super) fn decode(
        &mut self,
        record: u8,
        block: &mut &[u8],
    ) -> Result<Option<(ScopedDigest, LogEntry)>, Invalid> {
        let saved_at = self.saved_at;
        let time = |block: &mut &[u8]| Ok(saved_at.saturating_sub(Duration::from_millis(block.try_get_u64_le()?)));
        let entry = match record {
            RUN_ID if self.runs.len() > usize::from(u16::MAX) => return Err(Invalid("too many runs")),
            RUN_ID => {
                self.runs.push(RunId::from_raw(block.try_get_u64_le()?));
                return Ok(None);
            }
            ADMISSIONS | REFUNDS | UNMATCHED if self.key.is_none() => return Err(Invalid("entry without a key")),
            ADMISSIONS => LogEntry::Admissions(self.decode_cell(block)?),
            REFUNDS => LogEntry::Refunds(self.decode_cell(block)?),
            UNMATCHED => {
                let kind = UnmatchedKind::ALL.get(usize::from(block.try_get_u8()?));
                LogEntry::Unmatched(
                    *kind.ok_or(Invalid("invalid kind of permits"))?,
                    block.try_get_u64_le()?,
                    time(block)?,
                )
            }
            RUN => {
                let [run, versions @ ..] = words::<4>(block)?;
                let [version, dropped_version, replaced] = versions.map(Version::from_raw);
                let dropped = optional(block, |block| Ok(Epoch::from_raw(block.try_get_u32_le()?)))?;
                let started = optional(block, |block| Ok(block.try_get_u64_le()?))?;
                let run = RunId::from_raw(run);
                let in_sync = optional(block, time)?;
                let updated = optional(block, time)?;
                LogEntry::Run(SavedRun { run, version, in_sync, updated, dropped, dropped_version, replaced }, started)
            }
            FORGOTTEN => words(block).map(|[first, last]| LogEntry::Forgotten(Starts { first, last }))?,
            INCOMPLETE => LogEntry::Incomplete(ScopeId::from_raw(block.try_get_u64_le()?)),
            _ => return Err(Invalid("unknown record")),
        };
        let no_key = ScopedDigest { scope: ScopeId::from_raw(0), digest: Digest::from_words(0, 0) };
        Ok(Some((self.key.unwrap_or(no_key), entry)))
    }

    fn decode_cell(&self, block: &mut &[u8]) -> Result<Cell, Invalid> {
        let run = *self.runs.get(usize::from(block.try_get_u16_le()?)).ok_or(Invalid("cell of an undefined run"))?;
        let epoch = Epoch::from_raw(block.try_get_u32_le()?);
        let [permits, version] = words(block)?;
        let published_at = self.saved_at.saturating_sub(Duration::from_secs(block.try_get_u32_le()?.into()));
        Ok(Cell { run, count: Count { epoch, permits }, version: Version::from_raw(version), published_at })
    }
}

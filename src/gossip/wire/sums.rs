//! The messages of summing: reports to a key's summer, their acknowledgements, and the summer's levels.

use std::time::Duration;

use crate::{
    crdt::{Digest, ScopeId, ScopedDigest},
    table::KeyQuota,
};

use super::{
    FrameError,
    codec::{decode, encode, take},
    frame::{HEADER_LEN, MAX_DATAGRAM, SEAL_ROOM},
    key_quota::KeyQuotaWire,
};

/// The body of a [`Tag::Sums`](super::Tag::Sums) frame. Its first byte is the type.
///
/// | type | further fields |
/// |---|---|
/// | 0, `Reports` | the number (8 bytes), then groups until the end |
/// | 1, `Received` | the highest number (8 bytes), and the bitmap (16 bytes) |
/// | 2, `Levels` | groups until the end |
///
/// | field of a group | form |
/// |---|---|
/// | scope | 8 bytes |
/// | [kind](SumKind) | 1 byte |
/// | whether a quota follows; the quota, as in [`DeltaFrame`](super::DeltaFrame) | 1 byte; up to 36 bytes |
/// | number of entries | 1 byte, not 0 |
/// | for each entry: digest; amount, and age in milliseconds | 16 bytes; 2 varints |
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SumMessage {
    /// Entries for the summer of their keys. The sender numbers its frames to each summer, and repeats them until they
    /// are acknowledged.
    Reports(u64, Vec<SumEntry>),
    /// The acknowledgement of `Reports`.
    Received(ReceivedReports),
    /// Levels that a summer sends to all members. An empty list states only that the sender has sums.
    Levels(Vec<SumEntry>),
}

/// One change or level of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SumEntry {
    /// The key.
    pub key: ScopedDigest,
    /// The quota of the key's bucket, if it is not that of the scope.
    pub quota: Option<KeyQuota>,
    /// What `amount` means.
    pub kind: SumKind,
    /// Permits, or the wire form of a level.
    pub amount: u64,
    /// Whole milliseconds, at most 65,535.
    pub age: Duration,
}

/// The meaning of a [`SumEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum SumKind {
    /// The level of the sender's bucket, for the max law.
    Level = 0,
    /// Permits that the sender has admitted.
    Admitted = 1,
    /// Permits that the sender has refunded.
    Refunded = 2,
}

/// The numbers of the latest frames of reports that have arrived from one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceivedReports {
    highest: u64,
    /// Bit `n` stands for the number `highest - n`.
    bitmap: u128,
}

impl ReceivedReports {
    /// How many consecutive numbers this remembers.
    pub const SPAN: u64 = u128::BITS as u64;

    /// Returns whether the frame is known to have arrived.
    pub fn contains(&self, number: u64) -> bool {
        self.highest.checked_sub(number).is_some_and(|back| back < Self::SPAN && self.bitmap >> back & 1 != 0)
    }

    /// Adds a number. Returns `false` if its frame has arrived before, or is too old to tell.
    pub fn insert(&mut self, number: u64) -> bool {
        if let Some(ahead) = number.checked_sub(self.highest) {
            (self.highest, self.bitmap) = (number, if ahead < Self::SPAN { self.bitmap << ahead } else { 0 });
        }
        let is_new = self.highest - number < Self::SPAN && !self.contains(number);
        if is_new {
            self.bitmap |= 1 << (self.highest - number);
        }
        is_new
    }
}

impl SumEntry {
    /// Returns how many of the first entries fit into one frame, whatever their ages. This is at least one, if there is any.
    pub fn fitting(entries: impl IntoIterator<Item = Self>) -> usize {
        let mut room = MAX_DATAGRAM - HEADER_LEN - SEAL_ROOM - 9;
        let mut group = None;
        let fits = |entry: &Self| {
            let is_first = group.replace(entry.group()) != Some(entry.group());
            let header = if is_first { 11 + entry.quota.map_or(0, |_| KeyQuotaWire::LEN) } else { 0 };
            let amount = if entry.amount <= 250 { 1 } else { 9 };
            room.checked_sub(header + Digest::LEN + amount + 3).map(|left| room = left).is_some()
        };
        entries.into_iter().take_while(fits).count()
    }

    fn group(&self) -> (ScopeId, SumKind, Option<KeyQuota>) {
        (self.key.scope, self.kind, self.quota)
    }
}

impl SumMessage {
    /// Encodes the message. Its entries must [fit](SumEntry::fitting) into one frame.
    pub fn encode(&self) -> Vec<u8> {
        let (mut body, entries) = match self {
            Self::Reports(number, entries) => ([&[0][..], &number.to_le_bytes()].concat(), entries),
            Self::Received(of) => return [&[1][..], &of.highest.to_le_bytes(), &of.bitmap.to_le_bytes()].concat(),
            Self::Levels(entries) => (vec![2], entries),
        };
        let groups = entries.chunk_by(|one, next| one.group() == next.group());
        for group in groups.flat_map(|group| group.chunks(u8::MAX.into())) {
            let (scope, kind, quota) = group[0].group();
            body.extend_from_slice(&scope.raw().to_le_bytes());
            let mut written = encode((kind as u8, quota.as_ref().map(KeyQuotaWire::new), group.len() as u8), &mut body);
            for entry in group {
                body.extend_from_slice(&entry.key.digest.to_bytes());
                let age = u16::try_from(entry.age.as_millis()).unwrap_or(u16::MAX);
                written = written.and(encode((entry.amount, age), &mut body));
            }
            debug_assert!(written.is_ok(), "encoding integers cannot fail");
        }
        body
    }

    /// Decodes a body.
    ///
    /// # Errors
    ///
    /// Returns an error if the body is malformed, a quota is invalid, or the type is unknown.
    pub fn decode(mut body: &[u8]) -> Result<Self, FrameError> {
        match take(&mut body)? {
            [0] => Ok(Self::Reports(u64::from_le_bytes(take(&mut body)?), decode_groups(body)?)),
            [1] => {
                let highest = u64::from_le_bytes(take(&mut body)?);
                Ok(Self::Received(ReceivedReports { highest, bitmap: u128::from_le_bytes(take(&mut body)?) }))
            }
            [2] => {
                let entries = decode_groups(body)?;
                let are_levels = entries.iter().all(|entry| entry.kind == SumKind::Level);
                are_levels.then_some(Self::Levels(entries)).ok_or(FrameError::Malformed)
            }
            [unknown] => Err(FrameError::UnknownTag(unknown)),
        }
    }
}

fn decode_groups(mut body: &[u8]) -> Result<Vec<SumEntry>, FrameError> {
    let mut entries = Vec::with_capacity(body.len() / (Digest::LEN + 2));
    while !body.is_empty() {
        let scope = ScopeId::from_raw(u64::from_le_bytes(take(&mut body)?));
        let (kind, quota, count): (u8, Option<KeyQuotaWire>, u8) = decode(&mut body)?;
        let kinds = [SumKind::Level, SumKind::Admitted, SumKind::Refunded];
        let kind = *kinds.get(usize::from(kind)).filter(|_| count != 0).ok_or(FrameError::Malformed)?;
        let quota = quota.map(KeyQuotaWire::check).transpose()?;
        for _ in 0..count {
            let key = ScopedDigest { scope, digest: Digest::from_bytes(take(&mut body)?) };
            let (amount, age): (u64, u16) = decode(&mut body)?;
            entries.push(SumEntry { key, quota, kind, amount, age: Duration::from_millis(age.into()) });
        }
    }
    Ok(entries)
}

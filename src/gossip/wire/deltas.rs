//! Deltas: the permits that the sender admitted, key by key.

use std::time::Duration;

use crate::crdt::{Delta, Digest, Epoch, ScopeId, Version};

use super::{
    FrameError,
    codec::{decode, encode, take},
    frame::{HEADER_LEN, MAX_DATAGRAM, SEAL_ROOM},
};

/// The body of a [`Tag::Deltas`](super::Tag::Deltas) frame: a batch of consecutive updates from the sender.
///
/// | field | form |
/// |---|---|
/// | age in milliseconds: the first permit of each delta was admitted at least that long ago | 2 bytes |
/// | version before the first delta | varint |
/// | then groups until the end | |
/// | – scope | 8 bytes |
/// | – number of deltas | 1 byte, not 0 |
/// | – for each delta: digest | 16 bytes |
/// | – for each delta: epoch, count after the delta, permits that it adds | 3 varints |
///
/// The groups extend to the end of the body, so no field can be added after them. A new field needs a new tag.
///
/// The deltas have consecutive versions, so the receiver can detect a lost or late frame by a jump in versions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeltaFrame {
    /// The version of the first delta, minus 1.
    pub from: Version,
    /// The version of the last delta.
    pub to: Version,
    /// The age of the youngest delta when the frame was written. A delta's age is the time since its first permit was
    /// admitted. Whole milliseconds, at most 65,535.
    pub age: Duration,
    /// The deltas, in the order of their versions.
    pub deltas: Vec<Delta>,
}

impl DeltaFrame {
    /// Decodes a body.
    ///
    /// # Errors
    ///
    /// Returns an error if the body is malformed, a version overflows, or a delta's increment exceeds its new total.
    pub fn decode(mut body: &[u8]) -> Result<Self, FrameError> {
        let age = Duration::from_millis(u16::from_le_bytes(take(&mut body)?).into());
        let from = Version::from_raw(decode(&mut body)?);
        let mut to = from;
        let mut deltas = Vec::with_capacity(body.len() / (Digest::LEN + 3));
        while !body.is_empty() {
            let scope = ScopeId::from_raw(u64::from_le_bytes(take(&mut body)?));
            let [count] = take(&mut body)?;
            if count == 0 {
                return Err(FrameError::Malformed);
            }
            for _ in 0..count {
                let digest = Digest::from_bytes(take(&mut body)?);
                let (epoch, after, gained): (u32, u64, u64) = decode(&mut body)?;
                let before = after.checked_sub(gained).ok_or(FrameError::Malformed)?;
                let version = to.checked_add(1).ok_or(FrameError::Malformed)?;
                to = version;
                deltas.push(Delta { scope, digest, epoch: Epoch::from_raw(epoch), from: before, to: after, version });
            }
        }
        Ok(Self { from, to, age, deltas })
    }
}

/// Packs deltas into datagram bodies. Starts a new body when the current one is full, or when a version is skipped,
/// because the versions in a body must be consecutive.
#[derive(Debug, Default)]
pub struct DeltaWriter {
    done: Vec<Vec<u8>>,
    /// The current body; empty until the first delta.
    body: Vec<u8>,
    /// The age of the youngest delta in `body`.
    age: Duration,
    /// The version of the last delta.
    last: Version,
    /// The scope of the current group of deltas, and the offset of the group's count byte in `body`.
    group: Option<(ScopeId, usize)>,
}

impl DeltaWriter {
    const LIMIT: usize = MAX_DATAGRAM - HEADER_LEN - SEAL_ROOM;
    const GROUP_HEADER: usize = 9;
    const AGE_LEN: usize = 2;

    /// Adds a delta whose first permit was admitted `age` ago. Deltas must be added in the order of their versions.
    pub fn push(&mut self, delta: &Delta, age: Duration) {
        let mut encoded = Vec::with_capacity(64);
        encoded.extend_from_slice(&delta.digest.to_bytes());
        let written = encode((delta.epoch.raw(), delta.to, delta.to - delta.from), &mut encoded);
        debug_assert!(written.is_ok(), "encoding integers cannot fail");
        let follows = self.last.checked_add(1) == Some(delta.version);
        let fits = self.body.len() + Self::GROUP_HEADER + encoded.len() <= Self::LIMIT;
        if self.body.is_empty() || !follows || !fits {
            self.end_body();
            self.body.extend_from_slice(&[0; Self::AGE_LEN]);
            let written = encode(delta.version.raw().saturating_sub(1), &mut self.body);
            debug_assert!(written.is_ok(), "encoding an integer cannot fail");
            (self.age, self.group) = (Duration::MAX, None);
        }
        match self.group {
            Some((scope, count_at)) if scope == delta.scope && self.body[count_at] < u8::MAX => {
                self.body[count_at] += 1;
            }
            _ => {
                self.body.extend_from_slice(&delta.scope.raw().to_le_bytes());
                self.group = Some((delta.scope, self.body.len()));
                self.body.push(1);
            }
        }
        self.body.extend_from_slice(&encoded);
        self.age = self.age.min(age);
        self.last = delta.version;
    }

    /// Returns all bodies, in the order of their versions.
    pub fn finish(mut self) -> Vec<Vec<u8>> {
        self.end_body();
        self.done
    }

    fn end_body(&mut self) {
        if let Some(age) = self.body.first_chunk_mut::<{ Self::AGE_LEN }>() {
            *age = u16::try_from(self.age.as_millis()).unwrap_or(u16::MAX).to_le_bytes();
            self.done.push(std::mem::take(&mut self.body));
        }
    }
}

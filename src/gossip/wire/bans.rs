//! Lists of bans, in datagrams and in anti-entropy.

use serde::{Deserialize, Serialize};

use crate::{
    crdt::{Digest, ScopeId, ScopedDigest},
    table::{Ban, Rules},
};

use super::{
    FrameError,
    codec::{decode, encode},
    frame::{HEADER_LEN, MAX_DATAGRAM, SEAL_ROOM},
    sync::bounded,
};

/// Maximum encoded length of a ban.
const BAN_LEN: usize = 8 + Digest::LEN + 2 * 9 + 3 * 5;
/// Maximum number of bans in a datagram.
pub const BANS_PER_DATAGRAM: usize = (MAX_DATAGRAM - HEADER_LEN - SEAL_ROOM - 1) / BAN_LEN;
/// Maximum number of bans in a message of anti-entropy.
pub const BANS_PER_MESSAGE: usize = 512;
/// Leaves room for a node to raise any stamp that it has accepted.
const MAX_STAMP: u64 = 1 << 62;

#[derive(Serialize, Deserialize)]
struct BanWire {
    scope: [u8; 8],
    digest: [u8; Digest::LEN],
    stamp: u64,
    lifted: u64,
    length: u32,
    left: u32,
    kept: u32,
}

/// Encodes a list of bans: their number, then the scope, the digest and the other fields of each [`Ban`] as varints.
pub fn encode_bans(bans: &[Ban]) -> Vec<u8> {
    let to_wire = |&Ban { key, stamp, lifted, length, left, kept }: &Ban| {
        let scope = key.scope.raw().to_le_bytes();
        let digest = key.digest.to_bytes();
        BanWire { scope, digest, stamp: stamp.min(MAX_STAMP), lifted: lifted.min(MAX_STAMP), length, left, kept }
    };
    let mut body = Vec::new();
    let written = encode(bans.iter().map(to_wire).collect::<Vec<_>>(), &mut body);
    debug_assert!(written.is_ok(), "encoding integers cannot fail");
    body
}

/// Decodes a list of bans.
///
/// # Errors
///
/// Returns an error if the list is malformed or too long, or a stamp or a time is out of range.
pub fn decode_bans(mut body: &[u8]) -> Result<Vec<Ban>, FrameError> {
    let most = Rules::MAX_BAN.as_millis() as u32;
    let from_wire = |BanWire { scope, digest, stamp, lifted, length, left, kept }| {
        let key =
            ScopedDigest { scope: ScopeId::from_raw(u64::from_le_bytes(scope)), digest: Digest::from_bytes(digest) };
        let is_valid = stamp.max(lifted) <= MAX_STAMP && left <= length && length <= most;
        is_valid.then_some(Ban { key, stamp, lifted, length, left, kept: kept.min(most) }).ok_or(FrameError::Malformed)
    };
    bounded(decode(&mut body)?, BANS_PER_MESSAGE)?.into_iter().map(from_wire).collect()
}

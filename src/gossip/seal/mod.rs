//! Seals: in a cluster with a secret, every frame is encrypted and authenticated.
//!
//! | part | choice |
//! |---|---|
//! | cipher | AES-256-GCM (RFC 5116), by `ring` |
//! | keys | HKDF-SHA256 (RFC 5869) of a secret, salted with the wire version and the cluster label |
//! | one key for | the datagrams of a run; the first frames of the streams that a run opens; each direction of each stream |
//! | nonce | a number that the sender raises by one with each frame under that key |
//! | associated data | everything that is sent in the clear: version, label, sender, tag, id of the secret, number |
//!
//! A nonce is never reused with the same key, even after a restart: keys depend on the run id, which is random and new
//! after each start. A stream is identified by the run ids of its two ends, plus a number chosen by each end.
//! Among a million runs, the probability that two run ids collide is 3 in 10^8.
//!
//! The formats of sealed frames are in [`wire`](super::wire). This module holds the [`Secrets`] of a node and derives
//! keys from them. It also records which frames were received, so that no frame is processed twice.
//!
//! # Replays
//!
//! A node accepts a recorded frame if it started after the recording, or has forgotten the sender. It also accepts a
//! recent datagram that was sent to another member. The effect depends on the frame:
//!
//! - The permits of an update, or of a current member's message of summing, count once, and overdraw a bucket by at
//!   most one burst.
//! - A request to an owner names no receiver. Each other member can perform it once more, which consumes or refunds its
//!   permits again.
//! - A ban holds on all nodes for the time that it had left, unless the receiver knows of a later unban.
//! - A request to join names no receiver, so its sender is a member until
//!   `suspicion_timeout`. <!-- test: replayed_announcement_adds_a_member_only_briefly --> Under `Conservative`, that
//!   reduces the quota for five minutes.
//! - Other messages of membership have no effect: they name their receiver's run, and an incarnation number.
//! - The first frame of a TCP connection has no effect: the attacker cannot decrypt the answer.

mod derive;
mod digest_secret;
mod inbound;
mod secrets;
mod stream;

#[cfg(test)]
mod tests;

use crate::{bucket::Timestamp, crdt::RunId};

use super::wire::{ClusterId, Frame, FrameError, KeyId, SealedHeader, Tag, encode_frame};

pub(crate) use digest_secret::{DIGEST_SECRET_LEN, DigestSecretError, digest_key};
pub use secrets::{MAX_SECRETS, SECRET_LEN, Sealing, SecretError, Secrets};

pub use stream::Channel;

use bytes::Bytes;
use derive::Root;
use inbound::Inbound;
use ring::aead::LessSafeKey;

/// A node's encryption state. It encrypts outgoing frames, and decrypts and authenticates incoming ones.
pub struct Seal {
    cluster: ClusterId,
    own: RunId,
    /// Whether the node seals its frames, and whether it accepts plain ones.
    sealing: Sealing,
    /// The root key of each secret, in the order of [`Secrets`]. Empty without a secret.
    roots: Vec<Root>,
    /// The key for the datagrams that this node seals.
    datagram_key: Option<LessSafeKey>,
    /// The number of the next datagram.
    next_datagram: u64,
    /// The number of the next stream that this run opens or accepts.
    next_stream: u64,
    inbound: Inbound,
}

impl Seal {
    /// Creates a node's encryption state. Without secrets, the node sends and accepts plaintext frames.
    pub fn new(cluster: ClusterId, own: RunId, secrets: Option<&Secrets>) -> Self {
        let mut seal = Self {
            cluster,
            own,
            sealing: Sealing::Prepared,
            roots: Vec::new(),
            datagram_key: None,
            next_datagram: 0,
            next_stream: 0,
            inbound: Inbound::default(),
        };
        if let Some(secrets) = secrets {
            seal.set_secrets(secrets);
        }
        seal
    }

    /// Replaces the secrets. Frame counters and replay windows are kept, because they do not depend on the secret.
    pub fn set_secrets(&mut self, secrets: &Secrets) {
        self.sealing = secrets.sealing();
        self.roots = secrets.keys().map(|secret| Root::new(self.cluster, secret)).collect();
        self.datagram_key = self.root().and_then(|root| root.datagrams(self.own));
        self.inbound.forget_keys();
    }

    /// Encodes a datagram, and encrypts it if encryption is on. Returns `None` if the frame counter is exhausted, which
    /// never happens in practice.
    pub fn datagram(&mut self, tag: Tag, body: &[u8]) -> Option<Bytes> {
        let Some(root) = self.root() else { return Some(encode_frame(self.cluster, self.own, tag, body)) };
        let key = root.id;
        let number = take_number(&mut self.next_datagram)?;
        let header = SealedHeader { sender: self.own, key, number };
        header.seal(self.cluster, self.datagram_key.as_ref()?, number, tag, body)
    }

    /// Reads a datagram. A sealed datagram is decrypted into `scratch`.
    ///
    /// # Errors
    ///
    /// Returns the reason why the datagram was rejected. [`FrameError::Duplicate`] is normal, because nodes send some
    /// datagrams several times. A forged datagram does not affect the detection of duplicates.
    pub fn open<'a>(
        &mut self,
        now: Timestamp,
        bytes: &'a [u8],
        scratch: &'a mut Vec<u8>,
    ) -> Result<Frame<'a>, FrameError> {
        let frame = Frame::decode(bytes, self.cluster)?;
        if frame.tag != Tag::Sealed {
            return if self.accepts_plain() { Ok(frame) } else { Err(FrameError::Unsealed) };
        }
        if frame.sender == self.own {
            return Err(FrameError::Replayed);
        }
        self.inbound.datagram(now, &self.roots, bytes, &frame, scratch)
    }

    /// Records whether a sender is a member. The replay windows of members are evicted last.
    pub(super) fn set_member(&mut self, run: RunId, is_member: bool) {
        self.inbound.set_member(run, is_member);
    }

    fn accepts_plain(&self) -> bool {
        self.sealing != Sealing::Required
    }

    /// Returns the root key for outgoing frames, or `None` if they are sent in plaintext.
    fn root(&self) -> Option<&Root> {
        self.roots.first().filter(|_| self.sealing != Sealing::Prepared)
    }

    fn root_of(&self, id: KeyId) -> Option<&Root> {
        self.roots.iter().find(|root| root.id == id)
    }
}

/// Returns the next unused frame or stream number, or `None` if all numbers are used up.
fn take_number(next: &mut u64) -> Option<u64> {
    // Frame and stream numbers stay far below `u64::MAX`, so that calculations with them cannot overflow.
    const LAST: u64 = 1 << 63;
    let number = *next;
    *next = number.checked_add(1).filter(|next| *next <= LAST)?;
    Some(number)
}

impl std::fmt::Debug for Seal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Seal").field("sealing", &self.sealing).field("secrets", &self.roots.len()).finish()
    }
}

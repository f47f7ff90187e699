//! Derivation of keys from a secret, by HKDF-SHA256 (RFC 5869).

use ring::{
    aead::{AES_256_GCM, LessSafeKey, UnboundKey},
    hkdf::{HKDF_SHA256, KeyType, Prk, Salt},
};

use crate::crdt::{DigestKey, RunId};

use super::{
    super::wire::{ClusterId, KeyId, VERSION},
    SECRET_LEN,
};

/// A secret of one cluster, from which keys are derived.
#[derive(Clone)]
pub(super) struct Root {
    prk: Prk,
    /// The id by which frames refer to this secret.
    pub(super) id: KeyId,
}

/// Identifies a stream, and is the same at both ends. Contains the run ids of both nodes, and the number that each node
/// gave to the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamName {
    pub(super) opener: (RunId, u64),
    pub(super) acceptor: (RunId, u64),
}

/// Key derivation labels for the two directions of a stream. Changing them breaks wire compatibility.
pub(super) const FROM_OPENER: &[u8] = b"from opener";
pub(super) const FROM_ACCEPTOR: &[u8] = b"from called";

impl Root {
    pub(super) fn new(cluster: ClusterId, secret: &[u8; SECRET_LEN]) -> Self {
        let mut salt = [0; 9];
        salt[0] = VERSION;
        salt[1..].copy_from_slice(&cluster.to_bytes());
        let prk = Salt::new(HKDF_SHA256, &salt).extract(secret);
        let mut id = KeyId::default();
        expand(&prk, &[b"key id"], &mut id);
        Self { prk, id }
    }

    /// Returns the key for datagrams. `run` identifies the node that sends them.
    pub(super) fn datagrams(&self, run: RunId) -> Option<LessSafeKey> {
        self.key(&[b"datagram", &run.raw().to_le_bytes()])
    }

    /// Returns the key for the first frame of a stream. `run` identifies the node that opens the stream.
    pub(super) fn hellos(&self, run: RunId) -> Option<LessSafeKey> {
        self.key(&[b"hello", &run.raw().to_le_bytes()])
    }

    /// Returns the key for one direction of a stream. The first frame of the stream is sealed with another key.
    pub(super) fn stream(&self, name: &StreamName, direction: &[u8]) -> Option<LessSafeKey> {
        let StreamName { opener, acceptor } = name;
        self.key(&[
            direction,
            &opener.0.raw().to_le_bytes(),
            &opener.1.to_le_bytes(),
            &acceptor.0.raw().to_le_bytes(),
            &acceptor.1.to_le_bytes(),
        ])
    }

    /// Derives a key. The result is never `None`, because HKDF fails only for much longer keys.
    fn key(&self, info: &[&[u8]]) -> Option<LessSafeKey> {
        let okm = self.prk.expand(info, &AES_256_GCM).ok()?;
        Some(LessSafeKey::new(UnboundKey::from(okm)))
    }
}

/// Derives the hash key for digests from the digest secret, or from the active encryption secret.
pub(super) fn digest_key(secret: &[u8]) -> DigestKey {
    let mut key = [0; DigestKey::LEN];
    let prk = Salt::new(HKDF_SHA256, b"peerlimit digest").extract(secret);
    expand(&prk, &[b"digest key"], &mut key);
    DigestKey::from_bytes(key)
}

fn expand(prk: &Prk, info: &[&[u8]], into: &mut [u8]) {
    struct Length(usize);
    impl KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let done = prk.expand(info, Length(into.len())).and_then(|okm| okm.fill(into));
    debug_assert!(done.is_ok(), "key is longer than HKDF allows");
}

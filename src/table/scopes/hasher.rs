//! The hash function that turns a scope's keys into digests.

use crate::{
    crdt::{Digest, DigestKey, KeyHasher},
    table::primitives::{
        SharedWords,
        sync::atomic::{
            AtomicBool,
            Ordering::{Acquire, Release},
        },
    },
};

/// The hasher of one scope. If the cluster has a secret, the digests depend on it. One thread may change the secret
/// while others are hashing.
pub(super) struct ScopeHasher {
    unsealed: KeyHasher,
    /// Whether the cluster has a secret.
    is_sealed: AtomicBool,
    secret: SharedWords<2>,
}

/// Omits the secret.
impl std::fmt::Debug for ScopeHasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ScopeHasher")
    }
}

impl ScopeHasher {
    pub(super) fn new(unsealed: KeyHasher, secret: Option<DigestKey>) -> Self {
        let hasher = Self { unsealed, is_sealed: AtomicBool::new(false), secret: SharedWords::new([0; 2]) };
        hasher.set_secret(secret);
        hasher
    }

    /// Replaces or removes the secret. The caller must ensure that no other thread changes the secret at the same time.
    pub(super) fn set_secret(&self, secret: Option<DigestKey>) {
        if let Some(secret) = secret {
            self.secret.write(secret.words());
        }
        // Release pairs with the Acquire in `digest`: a thread that sees the flag also sees the secret.
        self.is_sealed.store(secret.is_some(), Release);
    }

    #[inline(always)]
    pub(super) fn digest(&self, key: &[u8]) -> Digest {
        if self.is_sealed.load(Acquire) {
            DigestKey::new(self.secret.read()).digest(key)
        } else {
            self.unsealed.digest(key)
        }
    }
}

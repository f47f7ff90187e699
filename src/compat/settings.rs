//! Deprecated settings of a node: methods of [`Builder`], and constructors of its arguments.

use std::time::Duration;

use crate::{
    discovery::{DiscoverError, Discoverer as _, StaticDiscoverer},
    gossip::{EngineConfig, SecretError, Secrets},
    limiter::Builder,
};

impl Builder {
    #[deprecated(note = "use `max_memory`; this method sets it to a value that holds `max_keys` keys")]
    #[doc(hidden)]
    pub fn max_keys(self, max_keys: usize) -> Self {
        self.max_memory(memory_for_keys(max_keys))
    }

    #[deprecated(note = "use `key_ttl`; `sweep_interval` has no effect, because it is derived from `key_ttl`")]
    #[doc(hidden)]
    pub fn evict_idle(self, key_ttl: Duration, _sweep_interval: Duration) -> Self {
        self.key_ttl(key_ttl)
    }
}

/// Returns a `max_memory` that holds this many keys, within the bounds of that setting.
pub(super) fn memory_for_keys(keys: usize) -> usize {
    const BYTES_PER_KEY: usize = 80;
    let most = usize::try_from(64_u64 << 30).unwrap_or(usize::MAX);
    let mut bytes = keys.saturating_mul(BYTES_PER_KEY).clamp(1 << 20, most);
    // `BYTES_PER_KEY` is an estimate; the engine decides how many keys fit.
    while bytes < most && EngineConfig::limits_in(bytes).max_keys < keys {
        bytes = bytes.saturating_add(bytes / 16).min(most);
    }
    bytes
}

impl Secrets {
    #[deprecated(note = "use `parse`")]
    #[doc(hidden)]
    pub fn from_hex(secret: &str) -> Result<Self, SecretError> {
        Self::parse_one(secret.trim(), 64, |char| char.is_ascii_hexdigit())
    }

    #[deprecated(note = "use `parse`")]
    #[doc(hidden)]
    pub fn from_base64(secret: &str) -> Result<Self, SecretError> {
        let secret = secret.trim();
        let unpadded = secret.strip_suffix('=').unwrap_or(secret);
        Self::parse_one(unpadded, 43, |char| char.is_ascii_alphanumeric() || "+/-_".contains(char))
    }

    /// Parses one secret in one encoding. Unlike `parse`, it rejects the other encoding, comments and further lines.
    fn parse_one(text: &str, expected: usize, is_valid: fn(char) -> bool) -> Result<Self, SecretError> {
        let length = text.chars().count();
        if length != expected {
            return Err(SecretError::Length { line: 1, length });
        }
        match text.chars().position(|char| !is_valid(char)) {
            Some(index) => Err(SecretError::Character { line: 1, column: index + 1 }),
            None => Self::parse(text),
        }
    }
}

impl StaticDiscoverer {
    #[deprecated(note = "use `new`, then `Discoverer::validate`")]
    #[doc(hidden)]
    pub fn try_new(addrs: impl IntoIterator<Item = impl Into<String>>) -> Result<Self, DiscoverError> {
        let discoverer = Self::new(addrs);
        discoverer.validate()?;
        Ok(discoverer)
    }
}

//! The text form of keys on a server.

use std::fmt::Write as _;

use ring::digest;

use crate::setting::InvalidSetting;

/// Maximum length of a prefix or a limiter's name.
pub(super) const MAX_NAME: usize = 64;
/// Maximum length of a key that stays readable. Longer keys are replaced by a digest.
const MAX_PLAIN_LEN: usize = 64;
/// Number of digest bytes in the text form of a key. At 160 bits, it is infeasible to find two keys with the same
/// digest.
const DIGEST_BYTES: usize = 20;
/// Maximum length of the text that [`write`] appends.
pub(super) const MAX_LEN: usize = 1 + MAX_PLAIN_LEN;

/// Appends the text form of `key` to `out`: at most [`MAX_LEN`] [plain](is_plain) characters.
///
/// A short key of plain characters is written as `=` and the key. Any other key is written as `#` and the first 40
/// hexadecimal digits of its SHA-256 (FIPS 180-4). Different keys therefore have different texts, even if a client
/// chooses a key that looks like the digest of another key.
pub(super) fn write(key: &[u8], out: &mut String) {
    match std::str::from_utf8(key) {
        Ok(plain) if plain.len() <= MAX_PLAIN_LEN && plain.bytes().all(is_plain) => {
            out.push('=');
            out.push_str(plain);
        }
        _ => {
            out.push('#');
            for byte in &digest::digest(&digest::SHA256, key).as_ref()[..DIGEST_BYTES] {
                let _infallible = write!(out, "{byte:02x}");
            }
        }
    }
}

/// Returns whether a character can be written unchanged: graphic ASCII, but no braces. In a Redis cluster, the text in
/// braces selects the slot of a key. In memcached, white space ends a key.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'{' | b'}')
}

/// Returns an error unless `prefix` is valid; see [`is_name`].
pub(super) fn check_prefix(prefix: &str) -> Result<(), InvalidSetting> {
    InvalidSetting::check("prefix", prefix, is_name(prefix), "1 to 64 graphic ASCII characters without braces")
}

/// Returns whether `text` can be a key prefix: it has 1 to [`MAX_NAME`] characters, and all are [plain](is_plain).
pub(super) fn is_name(text: &str) -> bool {
    (1..=MAX_NAME).contains(&text.len()) && text.bytes().all(is_plain)
}

#[cfg(test)]
mod tests;

//! Secrets from a file, and the check that keeps a misplaced secret out of an error.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use zeroize::Zeroizing;

use crate::{
    gossip::{SecretError, Secrets},
    setting::decode_text,
};

/// Maximum length of a file with secrets, in bytes. This is enough for 8 secrets and for comments.
const MAX_FILE: usize = 16 * 1024;

impl Secrets {
    /// Reads secrets from a file with one secret per line, in the format of [`Secrets::parse`]. The node encrypts with
    /// the first secret. The file is UTF-8, or UTF-16 with a byte order mark.
    ///
    /// The file is read only once. If it changes later, pass its new secrets to
    /// [`Limiter::set_secrets`](crate::Limiter::set_secrets).
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be read, is longer than 16 KiB, or has an invalid line. The error names the
    /// line, or the unreadable file. It omits a path that may be a secret itself: one that looks random, or that starts
    /// with neither the root nor a dot.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, SecretError> {
        let path = path.as_ref();
        Self::from_file_unnamed(path).map_err(|error| match error {
            SecretError::Read(cause) if !may_be_secret(path) => SecretError::unreadable(&path.to_string_lossy(), cause),
            error => error,
        })
    }

    /// Like [`Secrets::from_file`], for a caller whose error names the file.
    pub(crate) fn from_file_unnamed(path: &Path) -> Result<Self, SecretError> {
        let bytes = Self::read_file(path).map_err(SecretError::Read)?;
        Self::parse(&decode_text(&bytes))
    }

    /// Reads a file of at most 16 KiB into a buffer that is overwritten when it is dropped.
    pub(crate) fn read_file(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
        // Allocate room for the whole file, because a growing buffer would leave copies of the secrets in memory.
        let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_FILE + 1));
        File::open(path)?.take(MAX_FILE as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() > MAX_FILE {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, "longer than 16 KiB"));
        }
        Ok(bytes)
    }
}

/// Returns whether a caller may have passed a secret or a passphrase instead of a path.
fn may_be_secret(path: &Path) -> bool {
    may_be_passphrase(path) || path.to_string_lossy().split(|char| !is_in_word(char)).any(looks_like_secret)
}

/// Returns whether the path of an unreadable file could be any text.
pub(crate) fn may_be_passphrase(path: &Path) -> bool {
    !path.has_root() && !path.to_string_lossy().starts_with('.')
}

/// Returns whether a character belongs to an alphabet of base64, which include the hexadecimal digits.
pub(crate) fn is_in_word(char: char) -> bool {
    char.is_ascii_alphanumeric() || "+/-_".contains(char)
}

/// Returns whether a word could be half of a secret or more, in hexadecimal or base64.
pub(crate) fn looks_like_secret(word: &str) -> bool {
    let count = |belongs: fn(&u8) -> bool| word.bytes().filter(belongs).count();
    // Paths use the alphabet of base64 too, but have few capitals.
    let rarer_case = count(u8::is_ascii_uppercase).min(count(u8::is_ascii_lowercase));
    word.split(|char: char| !char.is_ascii_hexdigit()).any(|digits| digits.len() >= 32)
        || (word.len() >= 22 && rarer_case * 5 >= word.len())
        || (rarer_case > 0 && Secrets::parse(word).is_ok())
}

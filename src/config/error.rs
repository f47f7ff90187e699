//! The error for invalid settings.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use crate::{
    gossip::SecretError,
    limiter::{StartError, is_in_word, looks_like_secret, may_be_passphrase, write_with_sources},
    table::RulesError,
};

/// The longest part of a message, in characters.
const MAX_MESSAGE: usize = 1_000;

/// The error for invalid settings, and for a limiter that cannot start.
///
/// The error never shows the value of a secret's setting, or a key of a rule. It quotes no line of a file. In the values
/// of other settings, it hides what looks like a secret in hexadecimal or base64.
///
/// The [`Debug`](fmt::Debug) output is a readable sentence, because Rust prints it when `main` returns this error.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The text is not valid TOML or YAML, or the file cannot be read.
    #[error("settings cannot be read: {reason}")]
    Source {
        /// What is wrong, and where.
        reason: String,
    },
    /// A field is unknown or missing, or its value is invalid.
    #[error("{path}: {reason}")]
    Field {
        /// The path of the field, such as `secret.file`, or the name of its environment variable.
        path: String,
        /// What is wrong with the field.
        reason: String,
    },
    /// A value is out of bounds, or the limiter cannot start. The message names the invalid field.
    #[error(transparent)]
    Bounds(StartError),
    /// The limiter has no room for the scopes or their plans, or their rules contradict those of the program.
    #[error(transparent)]
    Rules(RulesError),
    /// The secrets file cannot be read, or its content is invalid.
    #[error("secret.file: {}", shown_path(file, matches!(source, SecretError::Read(_))))]
    Secret {
        /// The path of the file.
        file: PathBuf,
        /// What is wrong with the file. The error never contains the file's content.
        source: SecretError,
    },
    /// The file with the digest secret cannot be read, or its content is invalid.
    #[error("digest_secret_file: {}", shown_path(file, source.kind() != io::ErrorKind::InvalidData))]
    DigestSecret {
        /// The path of the file.
        file: PathBuf,
        /// What is wrong with the file. The error never contains the file's content.
        source: io::Error,
    },
}

impl ConfigError {
    pub(super) fn unreadable(reason: String) -> Self {
        Self::Source { reason: printable(&reason) }
    }

    pub(super) fn field(path: &str, reason: &str) -> Self {
        Self::Field { path: printable(path), reason: printable(reason) }
    }

    /// Wraps an error of the builder. If it quotes a value that must not be shown, only its edited message is kept.
    pub(super) fn bounds(error: StartError) -> Self {
        if let StartError::Rules(error) = error {
            return Self::Rules(error);
        }
        let message = format!("{error:?}");
        if printable(&message) == message { Self::Bounds(error) } else { Self::unreadable(message) }
    }
}

impl fmt::Debug for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_with_sources(self, f)
    }
}

/// Returns text that is fit for a log: of bounded length, on one line, and without words that look like secrets.
///
/// A secret can end up in any field, for example as the value of `secret.file`.
pub(super) fn printable(text: &str) -> String {
    let mut shown = String::new();
    for part in text.split_inclusive(|char| !is_in_word(char)) {
        let word = part.trim_end_matches(|char| !is_in_word(char));
        shown += if looks_like_secret(word) { "<hidden>" } else { word };
        for char in part[word.len()..].chars() {
            if char.is_control() { shown.extend(char.escape_debug()) } else { shown.push(char) }
        }
    }
    let excess = shown.chars().count().saturating_sub(MAX_MESSAGE);
    if excess == 0 {
        return shown;
    }
    // Cut the middle, because the reason follows the value.
    let start = shown.chars().take(MAX_MESSAGE / 2);
    let end = shown.chars().skip(MAX_MESSAGE / 2 + excess);
    start.chain("...".chars()).chain(end).collect()
}

/// Returns the path of a file with secrets for a message. If it cannot be read, it may be a passphrase instead of a path.
fn shown_path(path: &Path, is_unreadable: bool) -> String {
    let text = path.to_string_lossy();
    if is_unreadable && may_be_passphrase(path) { abbreviated(&text) } else { printable(&text) }
}

/// Returns the name of a scope or a plan for a message. A client's token in the wrong table is such a name too.
pub(super) fn shown_name(name: &str) -> String {
    let is_irregular = |char: char| char.is_ascii_digit() || char.is_ascii_uppercase();
    if name.len() >= 16 && name.contains(is_irregular) { abbreviated(name) } else { name.to_owned() }
}

/// Returns enough of a name to search a file for it, but too little to use it as a token.
pub(super) fn abbreviated(name: &str) -> String {
    name.chars().take(4).chain("...".chars()).collect()
}

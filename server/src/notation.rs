//! Descriptors as text: in the paths of the admin port and in the log, and as arguments of a command.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::proto::Entry;

/// The bytes that are percent-encoded in a key or a value.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':').remove(b'/').remove(b'@');

/// Returns a descriptor as it stands in a path, such as `plan=free,user=a%20b`. The text has only visible ASCII.
pub(crate) fn encode(entries: &[Entry]) -> String {
    let entry = |it: &Entry| format!("{}={}", percent_encode(&it.key, ESCAPED), percent_encode(&it.value, ESCAPED));
    entries.iter().map(entry).collect::<Vec<_>>().join(",")
}

/// Parses the text of [`encode`]. Returns `None` if an entry has no `=`.
pub(crate) fn decode(text: &str) -> Option<Vec<Entry>> {
    let bytes = |text| percent_decode_str(text).collect::<Vec<u8>>();
    text.split(',')
        .map(|entry| entry.split_once('=').map(|(key, value)| Entry::new(bytes(key), bytes(value))))
        .collect()
}

/// Returns a descriptor as arguments of a command, such as `plan=free $'user=a\x20b'`. A shell expands nothing in them.
pub(crate) fn arguments(entries: &[Entry]) -> String {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "-._:/@=+%".contains(char);
    let argument = |entry: &Entry| {
        let bytes = [&entry.key[..], b"=", &entry.value].concat();
        let show =
            |byte: &u8| if is_plain(char::from(*byte)) { char::from(*byte).into() } else { format!("\\x{byte:02x}") };
        let text: String = bytes.iter().map(show).collect();
        if text.len() == bytes.len() { text } else { format!("$'{text}'") }
    };
    entries.iter().map(argument).collect::<Vec<_>>().join(" ")
}

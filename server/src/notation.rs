//! Descriptors as text: in the paths of the admin port and in the log, and as arguments of a command.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::proto::Entry;

/// The bytes that are percent-encoded in a key or a value.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':').remove(b'/').remove(b'@');

/// Returns a descriptor as it stands in a path, such as `plan=free,user=a%20b`. The text has only visible ASCII.
pub(crate) fn encode(entries: &[Entry]) -> String {
    let entry = |it: &Entry| format!("{}={}", percent_encode(&it.key, ESCAPED), percent_encode(&it.value, ESCAPED));
    entries.iter().map(entry).collect::<Vec<_>>().join(",")
}

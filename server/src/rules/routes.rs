//! Recognises a value that is written like the route of a web framework, or like a regular expression.

/// Envoy and mappings send constants under these keys, and a constant may well be the pattern of a route.
pub(super) const KEYS_OF_CONSTANTS: [&str; 2] = ["generic_key", "header_match"];
/// Text that marks a segment of a path as a regular expression. `.*` is absent, because `/index.*` is a good wildcard.
const REGEX_MARKS: [&str; 7] = ["]+", "]*", "]{", ".+", "(.*", r"\d", r"\w"];

/// Returns the wildcard that a value such as `/orders/{id}/pay` probably means, or `None` for an ordinary value.
pub(super) fn intended_wildcard(key: &str, value: &str) -> Option<String> {
    if KEYS_OF_CONSTANTS.contains(&key) {
        return None;
    } else if value == ".*" {
        return Some("*".to_owned());
    }
    let (start, path) = value.split_once('/')?;
    // A path has no spaces, but a `User-Agent` has slashes and brackets.
    if path.contains(' ') {
        return None;
    }
    // The slash in this class does not end a segment.
    let path = path.trim_end_matches('$').replace("[^/]", "[^]");
    let wildcard = path.split('/').map(with_wildcard).collect::<Vec<_>>().join("/");
    (wildcard != path || start == "^").then(|| format!("{}/{wildcard}", start.trim_start_matches('^')))
}

/// Replaces the placeholder in one segment of a path.
fn with_wildcard(segment: &str) -> String {
    let is_named = segment.strip_prefix(':').is_some_and(|name| name.starts_with(char::is_alphabetic));
    let has_ipv6_address = segment.contains("::");
    let is_regex = segment == ".*" || (!has_ipv6_address && REGEX_MARKS.iter().any(|mark| segment.contains(mark)));
    if is_named || is_regex {
        return "*".to_owned();
    }
    for (open, close) in [('{', '}'), ('<', '>')] {
        if let Some((before, rest)) = segment.split_once(open)
            && let Some((_, after)) = rest.rsplit_once(close)
        {
            return format!("{before}*{after}");
        }
    }
    segment.to_owned()
}

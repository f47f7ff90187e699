//! Recognises a value that is written like the route of a web framework, or like a regular expression.

/// Envoy and mappings send constants under these keys, and a constant may well be the pattern of a route.
pub(super) const KEYS_OF_CONSTANTS: [&str; 2] = ["generic_key", "header_match"];
/// Text that marks a segment of a path as a regular expression. `.*` is absent, because `/index.*` is a good wildcard.
const REGEX_MARKS: [&str; 7] = ["]+", "]*", "]{", ".+", "(.*", r"\d", r"\w"];

/// Returns whether a value such as `/orders/{id}/pay` probably means a wildcard.
pub(super) fn is_route_or_regex(key: &str, value: &str) -> bool {
    if KEYS_OF_CONSTANTS.contains(&key) {
        return false;
    }
    let Some((start, path)) = value.split_once('/') else { return value == ".*" };
    // The slash in this class does not end a segment.
    let path = path.trim_end_matches('$').replace("[^/]", "[^]");
    // A path has no spaces, but a `User-Agent` has slashes and brackets.
    !path.contains(' ') && (start == "^" || path.split('/').any(has_placeholder))
}

fn has_placeholder(segment: &str) -> bool {
    let is_named = segment.strip_prefix(':').is_some_and(|name| name.starts_with(char::is_alphabetic));
    let has_ipv6_address = segment.contains("::");
    let is_regex = segment == ".*" || (!has_ipv6_address && REGEX_MARKS.iter().any(|mark| segment.contains(mark)));
    let encloses = |open, close| segment.split_once(open).is_some_and(|(_, rest)| rest.contains(close));
    is_named || is_regex || encloses('{', '}') || encloses('<', '>')
}

//! Recognises a value that is written as a list of values, such as `POST|PUT` or `/{login,signup}`.
//!
//! A separator alone means nothing, because ids such as `auth0|7` and `acme|/orders` contain one too.

use super::routes::KEYS_OF_CONSTANTS;

const METHODS: [&str; 9] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE"];

/// Returns whether a value probably stands for several values.
pub(super) fn has_alternatives(key: &str, value: &str) -> bool {
    match key {
        _ if KEYS_OF_CONSTANTS.contains(&key) => false,
        "method" => value.contains(['|', ',', ' ', '/']),
        "host" | ":authority" => value.contains(['|', ',', ' ']),
        _ if key.replace('_', "-").eq_ignore_ascii_case("user-agent") && value.contains('|') => true,
        _ => has_group(value) || is_list(value),
    }
}

/// Returns whether a value has `(a|b)` as in a regular expression, or `{a,b}` as in a shell.
fn has_group(value: &str) -> bool {
    // The part of a value that a group encloses, and the text before it.
    let groups = |open: char, close: char| {
        let pieces = value.split(open);
        pieces.clone().zip(pieces.skip(1)).filter_map(move |(before, rest)| Some((before, rest.split_once(close)?.0)))
    };
    let is_shell_list = |(before, inside): (&str, &str)| {
        let is_repetition = ["]", ")", r"\d", r"\w"].iter().any(|end| before.ends_with(end));
        // These characters belong to JSON, to labels and to the templates of URIs.
        inside.contains(',') && !inside.contains(['"', ':', '=', '?']) && !is_repetition
    };
    groups('(', ')').chain(groups('{', '}')).any(|(_, inside)| inside.contains('|'))
        || groups('{', '}').any(is_shell_list)
}

/// Returns whether a value consists of several methods, of several paths, or of several wildcards.
fn is_list(value: &str) -> bool {
    let consists_of = |separators: &[char], is_item: fn(&str) -> bool| {
        let mut items = value.split(separators).map(str::trim).filter(|item| !item.is_empty());
        items.clone().count() > 1 && items.all(is_item)
    };
    let is_path = |item: &str| item.starts_with('/') || item.starts_with("^/");
    let is_wildcard = |item: &str| item.starts_with('*') && item.contains(char::is_alphabetic);
    consists_of(&['|', ','], starts_with_method)
        || consists_of(&[' '], starts_with_method)
        || consists_of(&['|', ','], is_wildcard)
        || consists_of(&['|'], is_path)
        || (consists_of(&[',', ' '], is_path) && !has_image_size(value))
}

fn starts_with_method(item: &str) -> bool {
    let word = item.split_once(' ').map_or(item, |(word, _)| word);
    METHODS.iter().any(|method| method.eq_ignore_ascii_case(word))
}

/// Returns whether a path has a segment such as `200,`, with which IIIF asks for the width of an image.
fn has_image_size(path: &str) -> bool {
    path.split('/').any(|segment| segment.strip_suffix(',').is_some_and(|width| width.parse::<u32>().is_ok()))
}

//! The warning about a digest secret that only names the place of the real secret.

use crate::gossip::Secrets;

pub(super) fn warn_if_guessable(secret: &[u8]) {
    let Ok(text) = str::from_utf8(secret) else { return };
    let text = text.trim_start_matches('\u{feff}').trim();
    let looks_like = if is_placeholder(text) {
        "a placeholder"
    } else if is_path(text) {
        "a path"
    } else {
        return;
    };
    tracing::warn!(
        looks_like,
        remedy = "pass the secret itself, or name its file in `digest_secret_file`",
        "the digest secret is easy to guess; hashing keys with its text as written; a change of it loses all counts"
    );
}

/// Returns whether the text has what a template should have replaced: `${NAME}`, `$(NAME)`, `$NAME` or `{{ name }}`.
fn is_placeholder(text: &str) -> bool {
    let is_name = |name: &str| name.bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_'));
    let brackets = [("${", "}"), ("$(", ")"), ("{{", "}}")];
    brackets.iter().any(|(start, end)| text.starts_with(start) && text.ends_with(end))
        || text.strip_prefix('$').is_some_and(is_name)
        || text
            .split_once("${")
            .and_then(|(_, rest)| rest.split_once('}'))
            .is_some_and(|(name, _)| name.len() > 2 && is_name(name))
}

fn is_path(text: &str) -> bool {
    // These names are too long to occur in a random secret.
    if ["secrets/", "credentials/", "$CREDENTIALS_DIRECTORY/"].iter().any(|folder| text.contains(folder)) {
        return true;
    }
    let has_only = |others: &str| text.chars().all(|char| char.is_ascii_alphanumeric() || others.contains(char));
    // One base64 secret in 64 begins with a slash. But two fifths of its characters are capitals, and a path has few.
    let capitals = text.bytes().filter(u8::is_ascii_uppercase).count();
    let has_usual_folder = ["/run/", "/etc/", "/var/"].iter().any(|folder| text.starts_with(folder));
    let is_base64 = (!has_usual_folder && has_only("/") && capitals * 8 >= text.len()) || Secrets::parse(text).is_ok();
    let has_root = text.starts_with('/') || text.starts_with("~/") || text.get(1..3) == Some(":\\");
    has_only("/\\:~._-")
        && !is_base64
        && (has_root
            || text.starts_with("./")
            || text.starts_with("../")
            || [".txt", ".key"].iter().any(|end| text.ends_with(end)))
}

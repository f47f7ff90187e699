//! Slips in YAML that its parser reports at another place, or not at all.

/// Returns the line and the column of the first `//` or `/*` comment in a text that begins like JSON.
pub(super) fn comment_in_json(text: &str) -> Option<(usize, usize)> {
    let text = text.trim_start_matches('\u{feff}');
    let content = text.lines().map(str::trim).filter(|line| !line.starts_with('#') && *line != "---");
    let mut chars = content.flat_map(str::chars).filter(|char| !char.is_whitespace());
    // With an unquoted name, the text is YAML, in which a value can begin with `//`.
    if !matches!((chars.next()?, chars.next()?), ('{', '"' | '/') | ('/', '/' | '*')) {
        return None;
    }
    (1..).zip(text.lines()).filter(|(_, line)| line.contains('/')).find_map(|(number, line)| {
        let is_comment =
            |at: &usize| line[*at + 1..].starts_with(['/', '*']) && (*at == 0 || line[..*at].ends_with(BEFORE_COMMENT));
        let at = outside_quotes(line).0.into_iter().find(is_comment)?;
        Some((number, line[..at].chars().count() + 1))
    })
}

/// Returns the first line, up to `last`, that begins a quoted text and does not end it.
pub(super) fn open_quote(text: &str, last: usize) -> Option<usize> {
    (1..=last).zip(text.lines()).find(|(_, line)| outside_quotes(line).1).map(|(number, _)| number)
}

const BEFORE_COMMENT: [char; 8] = [' ', '\t', ',', '"', '[', ']', '{', '}'];

/// Returns the offsets of the slashes outside of quotes and `#` comments, and whether the line ends inside of quotes.
fn outside_quotes(line: &str) -> (Vec<usize>, bool) {
    let (mut slashes, mut quote, mut previous) = (Vec::new(), None, ':');
    let mut chars = line.char_indices();
    while let Some((at, char)) = chars.next() {
        match (quote, char) {
            (Some('"'), '\\') => _ = chars.next(),
            (Some(open), _) if char == open => quote = None,
            // A quote within a value is text. Two single quotes stand for one.
            (None, '"' | '\'') if "-:,[{'".contains(previous) => quote = Some(char),
            (None, '#') if at == 0 || line[..at].ends_with([' ', '\t']) => break,
            (None, '/') => slashes.push(at),
            _ => {}
        }
        if !char.is_whitespace() {
            previous = char;
        }
    }
    (slashes, quote.is_some())
}

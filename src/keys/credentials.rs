//! The usual spelling of credentials.

use std::borrow::Cow;

/// The schemes that usually have further capitals. Counts are stored under these spellings.
const SCHEMES: [&str; 6] = ["ApiKey", "AWS4-HMAC-SHA256", "DPoP", "JWT", "NTLM", "OAuth"];

/// Returns the key of a value of `Authorization`: its scheme in the usual spelling, one space, and the rest.
///
/// Services accept a scheme in any case (RFC 9110, section 11.1), so a client could otherwise get a count for each
/// spelling. Most schemes have one capital. The others are `ApiKey`, `AWS4-HMAC-SHA256`, `DPoP`, `JWT`, `NTLM` and
/// `OAuth`. A value of one word stays as it is.
///
/// ```
/// assert_eq!(*peerlimit::keys::credentials(b"bASIC  YW5uOnB3"), *b"Basic YW5uOnB3");
/// ```
#[must_use]
pub fn credentials(value: &[u8]) -> Cow<'_, [u8]> {
    let Some(length @ 1..) = value.iter().position(|byte| b" \t".contains(byte)) else { return value.into() };
    let (scheme, rest) = value.split_at(length);
    let known = SCHEMES.iter().find(|known| scheme.eq_ignore_ascii_case(known.as_bytes()));
    let letter = |at: usize| match known {
        Some(known) => known.as_bytes()[at],
        None if at == 0 => scheme[at].to_ascii_uppercase(),
        None => scheme[at].to_ascii_lowercase(),
    };
    let (usual, trimmed) = ((0..length).map(letter), rest.trim_ascii());
    if usual.clone().eq(scheme.iter().copied()) && rest.strip_prefix(b" ") == Some(trimmed) {
        return value.into();
    }
    usual.chain(*b" ").chain(trimmed.iter().copied()).collect()
}

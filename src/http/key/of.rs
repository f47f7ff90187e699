//! The keys that the built-in extractors produce, for methods that take a key.
//!
//! If your own closure in [`from_fn`](super::from_fn) writes the key, pass the same bytes to these methods.
//!
//! A limiter sees only bytes. The key of a bearer token is its digest, and the key of an address is binary. Rules
//! find such a key by its text, but a call such as `block("sk-abc")` does so only if the rules name the
//! [kind of keys](crate::Rules::keys). Each function here returns the key that the extractor of the same name writes:
//!
//! ```
//! use peerlimit::{Limiter, Quota, http::key};
//!
//! let limiter = Limiter::local(Quota::per_second(1_000));
//! let users = limiter.scope("users", Quota::per_minute(60));
//! let addresses = limiter.scope("addresses", Quota::per_minute(600));
//!
//! users.block(key::of::bearer_token("sk-abc"));
//! addresses.exempt(key::of::addr("127.0.0.1".parse()?));
//! users.reset(key::of::bearer_token("sk-def"));
//! assert_eq!(addresses.peek(key::of::addr("192.0.2.7".parse()?)).remaining, 600);
//! # Ok::<(), std::net::AddrParseError>(())
//! ```

// Keys are stored formats, so the tests of this module pin their bytes.

use std::net::IpAddr;

use http::Method;

use super::{
    KeyWriter,
    path::{write_method, write_path},
};

/// Returns the key of [`peer_addr`](super::peer_addr) and [`peer_addr_from`](super::peer_addr_from) for a client.
///
/// The key of an IPv6 address stands for its whole /64 network. If you have changed a prefix of the extractor, use
/// [`ClientAddr::key_of`](super::ClientAddr::key_of) instead.
#[must_use]
pub fn addr(client: IpAddr) -> Vec<u8> {
    crate::keys::addr(client)
}

/// Returns the key of [`bearer_token`](super::bearer_token). Pass the token without the word `Bearer`.
#[must_use]
pub fn bearer_token(token: impl AsRef<[u8]>) -> Vec<u8> {
    crate::keys::bearer_token(token)
}

/// Returns the key of [`header`](super::header), which is the value itself. For `Authorization`, call
/// [`credentials`](crate::keys::credentials) instead.
#[must_use]
pub fn header(value: impl AsRef<[u8]>) -> Vec<u8> {
    value.as_ref().to_vec()
}

/// Returns the key of [`query`](super::query), which is the value itself. Pass the decoded value: `a b`, not `a+b`.
#[must_use]
pub fn query(value: impl AsRef<[u8]>) -> Vec<u8> {
    value.as_ref().to_vec()
}

/// Returns the key of [`path`](super::path()) and [`path_from`](super::path_from). Pass the path without a query.
#[must_use]
pub fn path(path: &str) -> Vec<u8> {
    written(|key| write_path(path, key))
}

/// Returns the key of [`method_and_path`](super::method_and_path) and
/// [`method_and_path_from`](super::method_and_path_from).
#[must_use]
pub fn method_and_path(method: &Method, path: &str) -> Vec<u8> {
    written(|key| {
        write_method(method, key);
        write_path(path, key);
    })
}

/// Returns the key of [`same`](super::same), which is empty.
#[must_use]
pub fn same() -> Vec<u8> {
    Vec::new()
}

/// Returns the key that requests without a key share under [`MissingKey::Share`](crate::http::MissingKey::Share).
#[must_use]
pub fn missing() -> Vec<u8> {
    super::MISSING.to_vec()
}

/// Returns the key of a tuple of extractors, given the key of each.
///
/// ```
/// use peerlimit::http::key;
///
/// // An outer layer has verified the token.
/// let by_user_and_path = (key::bearer_token(), key::path());
/// let exports_of_one_user =
///     key::of::parts([key::of::bearer_token("sk-abc"), key::of::path("/export")]);
/// ```
#[must_use]
pub fn parts<P: AsRef<[u8]>>(parts: impl IntoIterator<Item = P>) -> Vec<u8> {
    crate::keys::parts(parts)
}

pub(super) fn written(write: impl FnOnce(&mut KeyWriter)) -> Vec<u8> {
    let mut key = KeyWriter::new();
    write(&mut key);
    key.as_bytes().to_vec()
}

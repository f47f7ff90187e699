//! Keys from the method and the path of a request.

use http::{Method, Uri};
use percent_encoding::{percent_decode, percent_encode_byte};

use super::{KeyExtractor, KeyWriter, from_fn};
use crate::http::head::RequestHead;

/// Counts requests by path, without the query.
///
/// Percent-encoding is normalized, so `/u/a%40b` has the same key as `/u/a@b`. The exception is `%2F`, which routers
/// distinguish from `/`. The segments `.` and `..` are not resolved.
///
/// Paths with different ids, such as `/users/1` and `/users/2`, have separate buckets. To count by route instead, use
/// the router's pattern, as in the [example of this module](crate::http::key).
///
/// A nested router removes its prefix from the path, so `/users/list` and `/orders/list` both become `/list`. For a
/// layer inside such a router, use [`path_from`].
pub fn path() -> impl KeyExtractor + Clone {
    from_fn(|head, key| {
        write_path(head.uri().path(), key);
        Ok(())
    })
}

/// Counts requests by method and [`path`]. `HEAD` counts as `GET`, because servers answer both with the same handler.
pub fn method_and_path() -> impl KeyExtractor + Clone {
    from_fn(|head, key| {
        write_method(head.method(), key);
        write_path(head.uri().path(), key);
        Ok(())
    })
}

/// Counts requests by [`path`], using a closure to read the URI from a request extension. Use it inside nested routers,
/// which remove their prefix from the request's own URI.
///
/// ```
/// use axum::extract::OriginalUri;
/// use peerlimit::http::key;
///
/// let by_whole_path = key::path_from(|OriginalUri(uri): &OriginalUri| uri);
/// ```
///
/// A request without the extension has not reached a router yet, so its own URI is used.
pub fn path_from<T, F>(read: F) -> impl KeyExtractor + Clone
where
    T: Send + Sync + 'static,
    F: Fn(&T) -> &Uri + Clone,
{
    from_fn(move |head, key| {
        write_path(whole_path(head, &read), key);
        Ok(())
    })
}

/// Counts requests by [method and path](method_and_path), and reads the URI as [`path_from`] does.
pub fn method_and_path_from<T, F>(read: F) -> impl KeyExtractor + Clone
where
    T: Send + Sync + 'static,
    F: Fn(&T) -> &Uri + Clone,
{
    from_fn(move |head, key| {
        write_method(head.method(), key);
        write_path(whole_path(head, &read), key);
        Ok(())
    })
}

fn whole_path<'a, T: Send + Sync + 'static>(head: &RequestHead<'a>, read: impl Fn(&T) -> &Uri) -> &'a str {
    head.extensions().get().map_or(head.uri(), read).path()
}

/// Writes a method, and a space that separates it from the path. A method never contains a space.
#[inline]
pub(super) fn write_method(method: &Method, key: &mut KeyWriter) {
    if matches!(*method, Method::GET | Method::HEAD) {
        key.write("GET ");
    } else {
        key.write(method.as_str());
        key.write(" ");
    }
}

/// For each byte, whether a path may contain it without an escape (RFC 3986, section 3.3).
static IS_PLAIN: [bool; 256] = {
    let allowed = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~!$&'()*+,;=:@/";
    let mut table = [false; 256];
    let mut at = 0;
    while at < allowed.len() {
        table[allowed[at] as usize] = true;
        at += 1;
    }
    table
};

/// Writes the one spelling of a path that escapes exactly the bytes that need it, in upper case.
pub(super) fn write_path(path: &str, key: &mut KeyWriter) {
    let is_plain = |byte: u8| IS_PLAIN[usize::from(byte)];
    // Most paths are plain. Without an early exit, the compiler unrolls this loop.
    if path.bytes().fold(true, |all, byte| all & is_plain(byte)) {
        return key.write(path);
    }
    let mut rest = path.as_bytes();
    loop {
        // A slash that is not escaped is plain, so `%2F` remains distinct.
        let (plain, odd) = rest.split_at(rest.iter().position(|byte| !is_plain(*byte)).unwrap_or(rest.len()));
        key.write(plain);
        let Some(byte) = percent_decode(odd).next() else { return };
        if is_plain(byte) && byte != b'/' {
            key.write([byte]);
        } else {
            key.write(percent_encode_byte(byte));
        }
        let is_escape = matches!(odd, [b'%', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit());
        rest = &odd[if is_escape { 3 } else { 1 }..];
    }
}

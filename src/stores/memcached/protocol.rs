//! Memcached's meta protocol: the commands that the limiter uses, and their answers.

use std::io;

use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

/// The longest relative expiry, in seconds. Memcached reads larger numbers as Unix timestamps.
const MAX_SPAN: u64 = 30 * 24 * 60 * 60;
/// The largest Unix timestamp that memcached can store. Later ones overflow, so the key expires immediately or never.
const LAST_SECOND: u64 = i32::MAX as u64;
/// Maximum length of a response line, including CRLF. Long enough for any memcached error message.
const MAX_LINE: usize = 512;
/// Maximum length of a counter: the digits of `u64::MAX`.
const MAX_DIGITS: u64 = 20;

/// Returns the command that increments a counter. A missing counter is created atomically, together with its expiry.
pub(super) fn add(key: &str, permits: u64, expiry: u64) -> String {
    // The flag `v` requests the value of the counter, and `t` the seconds until the counter expires.
    format!("ma {key} N{expiry} J{permits} D{permits} v t")
}

/// Returns the command that subtracts from a counter, but not below 0. The command does not create a counter.
///
/// The limiter also reads counters this way, by subtracting 0. If another program has stored a large value under the
/// key, the subtraction fails with a short error, whereas a `get` would download the whole value.
pub(super) fn subtract(key: &str, permits: u64) -> String {
    format!("ma {key} MD D{permits} v t")
}

pub(super) fn expire(key: &str, expiry: u64) -> String {
    format!("mg {key} T{expiry}")
}

pub(super) fn delete(key: &str) -> String {
    format!("md {key}")
}

/// Returns memcached's expiry value for a window that begins now. `wall_seconds` is the current Unix time. The window's
/// length is capped at [`max_window`].
pub(super) fn expiry(seconds: u64, wall_seconds: u64) -> u64 {
    let seconds = seconds.min(max_window(wall_seconds));
    if seconds <= MAX_SPAN { seconds } else { wall_seconds + seconds }
}

/// Returns whether a counter with `seconds` to live was created for a longer window than `length`.
pub(super) fn is_too_long(seconds: u64, length: u64) -> bool {
    // A long window ends at a Unix time. If the server's clock is behind, each such window seems too long, and setting
    // its expiry again and again would keep it from ending.
    let tolerance = if length > MAX_SPAN { 24 * 60 * 60 } else { 0 };
    seconds > length + tolerance
}

/// Returns the longest supported window, in seconds. This limit shrinks over time, because memcached cannot store dates
/// after January 2038.
pub(super) fn max_window(wall_seconds: u64) -> u64 {
    LAST_SECOND.saturating_sub(wall_seconds).max(MAX_SPAN)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CommandReply {
    /// A counter's value and its remaining time to live. `seconds` is `None` if the counter never expires.
    Counter { value: u64, seconds: Option<u64> },
    /// The command succeeded and returned no value.
    Done,
    /// The counter does not exist.
    Missing,
    /// The server returned this error message, which consists of graphic ASCII characters and spaces.
    Refused(String),
}

/// Reads the answer to one command. `opaque` is the command's sequence number, which the server must echo.
///
/// # Errors
///
/// Returns an error of the kind `InvalidData` if the answer is malformed or belongs to another command. After any
/// error, the connection must be closed.
pub(super) async fn read_reply(reader: &mut (impl AsyncBufRead + Unpin), opaque: u64) -> io::Result<CommandReply> {
    let mut line = Vec::new();
    (&mut *reader).take(MAX_LINE as u64).read_until(b'\n', &mut line).await?;
    let Some(text) = line.strip_suffix(b"\r\n") else {
        let is_cut_off = line.len() < MAX_LINE && !line.ends_with(b"\n");
        return Err(if is_cut_off { io::ErrorKind::UnexpectedEof.into() } else { malformed("line has no CRLF") });
    };
    // Replace all characters except graphic ASCII and spaces, so that the text is safe to log.
    let shown = |&byte: &u8| if byte == b' ' || byte.is_ascii_graphic() { char::from(byte) } else { '.' };
    let line: String = text.iter().map(shown).collect();
    let mut words = line.split_ascii_whitespace();
    let kind = words.next().unwrap_or_default();
    let size = if kind == "VA" { words.next().and_then(number) } else { None };
    // Ignore unknown flags, because later versions of memcached may add some.
    let flag = |name: char| words.clone().find_map(|word| word.strip_prefix(name));
    let reply = match kind {
        "VA" => {
            let no_counter = || malformed("a value is not a counter");
            let size = size.filter(|size| *size <= MAX_DIGITS).ok_or_else(no_counter)?;
            let mut data = vec![0; size as usize + 2];
            reader.read_exact(&mut data).await?;
            let digits = data.strip_suffix(b"\r\n").and_then(|data| std::str::from_utf8(data).ok());
            // After a refund, a counter may have fewer digits than before. The server then pads it with spaces.
            let value = digits.and_then(|digits| number(digits.trim_end_matches(' '))).ok_or_else(no_counter)?;
            let seconds = match flag('t') {
                Some("-1") => None,
                left => Some(left.and_then(number).ok_or_else(|| malformed("a counter has no valid expiry"))?),
            };
            CommandReply::Counter { value, seconds }
        }
        // Before 1.6.10, the code was `OK`.
        "HD" | "OK" => CommandReply::Done,
        "NF" | "EN" => CommandReply::Missing,
        // "Not stored": the counter was missing, and the server could not create it.
        "NS" => CommandReply::Refused(kind.to_owned()),
        // Error replies do not echo the command's sequence number, so skip that check.
        "ERROR" | "CLIENT_ERROR" | "SERVER_ERROR" => return Ok(CommandReply::Refused(line)),
        _ => return Err(malformed("unknown response type")),
    };
    if flag('O').and_then(number) == Some(opaque) {
        Ok(reply)
    } else {
        Err(malformed("an answer belongs to another command"))
    }
}

fn malformed(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Parses a number that consists only of digits.
fn number(digits: &str) -> Option<u64> {
    // `parse` accepts a leading plus sign, but the protocol has none.
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use proptest::prelude::*;

    use super::*;

    const NOW: u64 = 1_800_000_000;

    /// Parses `bytes` as the answer to command number 6. Returns the result and the unread bytes.
    fn read(mut bytes: &[u8]) -> (Result<CommandReply, io::ErrorKind>, &[u8]) {
        let reply = std::pin::pin!(read_reply(&mut bytes, 6)).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(reply) = reply else { panic!("a slice is always ready") };
        (reply.map_err(|error| error.kind()), bytes)
    }

    #[test]
    fn expiry_after_more_than_30_days_is_sent_as_unix_time() {
        assert_eq!(expiry(1, NOW), 1);
        assert_eq!(expiry(2_592_000, NOW), 2_592_000);
        assert_eq!(expiry(2_592_001, NOW), NOW + 2_592_001);
        assert_eq!(expiry(2_592_001, 0), 2_592_001);
    }

    #[test]
    fn expiry_is_capped_at_the_largest_memcached_timestamp() {
        let most = max_window(NOW);
        for seconds in [most, most + 1, u64::MAX] {
            assert_eq!(expiry(seconds, NOW), 2_147_483_647);
        }
        // From 2038 on, every expiry is sent as a duration, because servers cannot store later dates.
        for wall_seconds in [LAST_SECOND - 1, LAST_SECOND, u64::MAX] {
            assert_eq!(expiry(u64::MAX, wall_seconds), 2_592_000);
        }
    }

    #[test]
    fn each_kind_of_answer_is_parsed() {
        let counter = |value, seconds| CommandReply::Counter { value, seconds };
        let refused = |message: &str| CommandReply::Refused(message.into());
        for (bytes, reply) in [
            ("VA 1 t60 O6\r\n1\r\n", counter(1, Some(60))),
            ("VA 3 O6 t-1\r\n99 \r\n", counter(99, None)),
            ("VA 20 t0 O6\r\n18446744073709551615\r\n", counter(u64::MAX, Some(0))),
            ("VA 1 c5 s1 f0 kkey t4294967235 W O6\r\n0\r\n", counter(0, Some(4_294_967_235))),
            ("HD O6\r\n", CommandReply::Done),
            ("OK  O6\r\n", CommandReply::Done),
            ("NF O6\r\n", CommandReply::Missing),
            ("EN O6\r\n", CommandReply::Missing),
            ("NS O6\r\n", refused("NS")),
            ("ERROR\r\n", refused("ERROR")),
            ("SERVER_ERROR out of memory\r\n", refused("SERVER_ERROR out of memory")),
            ("CLIENT_ERROR \x1b[2Jbad\u{e4}\r\n", refused("CLIENT_ERROR .[2Jbad..")),
        ] {
            assert_eq!(read(bytes.as_bytes()), (Ok(reply.clone()), &b""[..]), "{bytes:?}");
            // The bytes of the next answer are not consumed.
            assert_eq!(read(format!("{bytes}HD O7\r\n").as_bytes()), (Ok(reply), &b"HD O7\r\n"[..]), "{bytes:?}");
            for end in 0..bytes.len() {
                assert_eq!(read(&bytes.as_bytes()[..end]).0, Err(io::ErrorKind::UnexpectedEof), "{bytes:?}, {end}");
            }
        }
    }

    #[test]
    fn malformed_answers_are_rejected() {
        for bytes in [
            "\r\n",
            "STORED\r\n",
            "va 1 t1 O6\r\n1\r\n",
            "HD O6\n",
            "HTTP/1.1 400 Bad Request\r\n",
            "-ERR unknown command\r\n",
            "VA\r\n",
            "VA x t1 O6\r\n1\r\n",
            "VA -1 t1 O6\r\n",
            "VA +1 t1 O6\r\n1\r\n",
            "VA 21 t1 O6\r\n111111111111111111111\r\n",
            "VA 18446744073709551616 t1 O6\r\n",
            "VA 1048576 t1 O6\r\n",
            "VA 0 t1 O6\r\n\r\n",
            "VA 3 t1 O6\r\nabc\r\n",
            "VA 2 t1 O6\r\n-1\r\n",
            "VA 2 t1 O6\r\n+1\r\n",
            "VA 1 t1 O6\r\n12\r\n",
            "VA 20 t1 O6\r\n99999999999999999999\r\n",
            "VA 1 O6\r\n1\r\n",
            "VA 1 tx O6\r\n1\r\n",
            "VA 1 t-2 O6\r\n1\r\n",
            // These answers do not echo the command's number (`O6`).
            "VA 1 t1 O5\r\n1\r\n",
            "VA 1 t1\r\n1\r\n",
            "HD O7\r\n",
            "HD O\r\n",
            "HD O-6\r\n",
            "HD\r\n",
            "NF\r\n",
        ] {
            assert_eq!(read(bytes.as_bytes()).0, Err(io::ErrorKind::InvalidData), "{bytes:?}");
        }
    }

    #[test]
    fn endless_line_is_rejected() {
        let mut longest = b"ERROR ".to_vec();
        longest.resize(MAX_LINE - 2, b'e');
        longest.extend(b"\r\n");
        assert!(matches!(read(&longest), (Ok(CommandReply::Refused(_)), b"")));
        let (reply, left) = read(&[b'x'; 2 * MAX_LINE]);
        assert_eq!((reply, left.len()), (Err(io::ErrorKind::InvalidData), MAX_LINE));
    }

    proptest! {
        #[test]
        fn any_bytes_are_parsed_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..700)) {
            let (_, left) = read(&bytes);
            prop_assert!(bytes.len() - left.len() <= MAX_LINE + MAX_DIGITS as usize + 2);
        }

        #[test]
        fn almost_valid_answers_are_parsed_without_panic(text in "(VA|HD|NF|EN|ERROR|O6|O|t|[0-9]{0,3}| |\r\n){0,12}") {
            if let (Ok(_), left) = read(text.as_bytes()) {
                prop_assert!(left.len() < text.len());
            }
        }
    }
}

//! The encoder of the wire format. No other module uses bincode. Integers are little-endian and of variable length. The
//! decoder rejects values that are larger than a frame.
//!
//! bincode is no longer developed. The tests compare its output with golden bytes, so another encoder can replace it
//! without a change of the wire format.

use std::{borrow::Cow, io};

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
pub(super) use bincode::error::EncodeError;
use bytes::{Buf, BufMut};
use serde::{Serialize, de::DeserializeOwned};

use super::{FrameError, Identity, frame::MAX_STREAM_FRAME};

const CONFIG: Configuration<LittleEndian, Varint, Limit<MAX_STREAM_FRAME>> =
    bincode::config::standard().with_limit::<MAX_STREAM_FRAME>();

/// Appends the encoding of `value` to `into`.
///
/// # Errors
///
/// Returns an error if `value` cannot be serialized. The length is not checked: bincode limits it only when decoding.
pub(super) fn encode(value: impl Serialize, into: &mut Vec<u8>) -> Result<(), EncodeError> {
    bincode::serde::encode_into_std_write(value, into, CONFIG)?;
    Ok(())
}

/// Decodes one value and removes it from the front of `bytes`.
///
/// # Errors
///
/// Returns an error if `bytes` does not begin with a value of the type `T`. In this case, `bytes` is unchanged.
pub(super) fn decode<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, FrameError> {
    let (value, length) = bincode::serde::decode_from_slice(bytes, CONFIG).map_err(|_| FrameError::Malformed)?;
    *bytes = bytes.get(length..).ok_or(FrameError::Malformed)?;
    Ok(value)
}

/// Removes `N` bytes from the front of `bytes` and returns them.
///
/// # Errors
///
/// Returns an error if `bytes` is shorter than `N`. In this case, `bytes` is unchanged.
pub(super) fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], FrameError> {
    let (taken, rest) = bytes.split_first_chunk::<N>().ok_or(FrameError::Malformed)?;
    *bytes = rest;
    Ok(*taken)
}

/// Lower bound for the length of an update about a member, in bytes. The shortest possible update takes 19.
pub const MIN_UPDATE_LEN: usize = 15;

/// Filters the member updates in a SWIM message, like `Vec::retain`.
///
/// A message that cannot be decoded is returned unchanged. foca then rejects the message.
pub fn retain_updates(body: &[u8], mut keep: impl FnMut(&foca::Member<Identity>) -> bool) -> Cow<'_, [u8]> {
    let mut kept = Vec::new();
    let mut rest = body;
    let mut dropped = 0;
    let decoded = decode::<foca::Header<Identity>>(&mut rest).and_then(|_| {
        kept.extend_from_slice(&body[..body.len() - rest.len()]);
        let count_at = kept.len();
        let count = u16::from_be_bytes(take(&mut rest)?);
        kept.extend_from_slice(&count.to_be_bytes());
        for _ in 0..count {
            let before = rest;
            if keep(&decode(&mut rest)?) {
                kept.extend_from_slice(&before[..before.len() - rest.len()]);
            } else {
                dropped += 1;
            }
        }
        kept[count_at..count_at + 2].copy_from_slice(&(count - dropped).to_be_bytes());
        kept.extend_from_slice(rest);
        Ok(())
    });
    if decoded.is_ok() && dropped != 0 { Cow::Owned(kept) } else { Cow::Borrowed(body) }
}

/// Returns the header of a SWIM message, or `None` if `body` is not one.
pub fn read_swim_header(body: &[u8]) -> Option<foca::Header<Identity>> {
    SwimCodec::read(body).ok()
}

/// The codec for foca's messages. It uses the encoder of this module.
#[derive(Debug)]
pub struct SwimCodec;

impl SwimCodec {
    fn write(value: impl Serialize, mut buf: impl BufMut) -> io::Result<()> {
        // If the value does not fit, `buf` must remain unchanged. foca relies on this.
        let mut bytes = Vec::new();
        encode(value, &mut bytes).map_err(io::Error::other)?;
        if bytes.len() > buf.remaining_mut() {
            return Err(io::ErrorKind::WriteZero.into());
        }
        buf.put_slice(&bytes);
        Ok(())
    }

    fn read<T: DeserializeOwned>(mut buf: impl Buf) -> io::Result<T> {
        let mut bytes = buf.chunk();
        let before = bytes.len();
        let value = decode(&mut bytes).map_err(|_| io::ErrorKind::InvalidData)?;
        let read = before - bytes.len();
        buf.advance(read);
        Ok(value)
    }
}

impl foca::Codec<Identity> for SwimCodec {
    type Error = io::Error;

    fn encode_header(&mut self, header: &foca::Header<Identity>, buf: impl BufMut) -> io::Result<()> {
        Self::write(header, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> io::Result<foca::Header<Identity>> {
        Self::read(buf)
    }

    fn encode_member(&mut self, member: &foca::Member<Identity>, buf: impl BufMut) -> io::Result<()> {
        Self::write(member, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> io::Result<foca::Member<Identity>> {
        Self::read(buf)
    }
}

//! The format of sealed frames.

use bytes::{BufMut, Bytes, BytesMut};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};

use crate::crdt::RunId;

use super::{
    Frame, FrameError, HEADER_LEN, Tag,
    frame::{ClusterId, SEAL_ROOM, put_header},
};

/// The id of the secret that a frame is sealed under: 32 bits derived from the secret and the cluster's label.
///
/// With this id, a receiver does not have to try all of its secrets, and can distinguish an unknown secret from a
/// forged frame. An outsider sees which frames are sealed under the same secret, but learns nothing about the secret.
pub type KeyId = [u8; KEY_ID_LEN];
const KEY_ID_LEN: usize = 4;

/// The part of a sealed frame that is sent in the clear. All of it is authenticated.
///
/// | offset | length | field |
/// |--:|--:|---|
/// | 0 | 18 | the header of a frame, with tag 5 |
/// | 18 | 4 | id of the secret |
/// | 22 | 8 | number, little-endian |
/// | 30 | | encrypted by AES-256-GCM: the actual tag and body; then 16 bytes that authenticate the frame |
///
/// | frame | content of the number field | nonce |
/// |---|---|---|
/// | datagram | count of datagrams that the sender sealed before | 4 zero bytes, then the number field |
/// | first frame of a stream | the connecting node's number for the stream | 4 zero bytes, then the number field |
/// | answer to the first frame | the answering node's number for the stream | 12 zero bytes |
/// | later frame of a stream | count of earlier frames in the same direction | 4 zero bytes, then the number field |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealedHeader {
    /// The run id of the node that sealed the frame.
    pub sender: RunId,
    /// The id of the secret under which the frame is sealed.
    pub key: KeyId,
    /// A frame counter, or the stream number during a stream's handshake.
    pub number: u64,
}

/// Length of the part that is not encrypted.
pub const SEALED_HEADER_LEN: usize = HEADER_LEN + KEY_ID_LEN + 8;
/// Encryption overhead per frame, in bytes.
pub const SEAL_LEN: usize = KEY_ID_LEN + 8 + 1 + 16;
const _: () = assert!(SEAL_LEN <= SEAL_ROOM);

impl SealedHeader {
    /// Reads the part of a [`Tag::Sealed`] frame that is in the clear.
    ///
    /// # Errors
    ///
    /// Returns an error if the body is too short to contain a frame.
    pub fn decode(frame: &Frame<'_>) -> Result<Self, FrameError> {
        let (key, rest) = frame.body.split_first_chunk::<KEY_ID_LEN>().ok_or(FrameError::Malformed)?;
        let (number, text) = rest.split_first_chunk::<8>().ok_or(FrameError::Malformed)?;
        if text.len() < 1 + AES_256_GCM.tag_len() {
            return Err(FrameError::Malformed);
        }
        Ok(Self { sender: frame.sender, key: *key, number: u64::from_le_bytes(*number) })
    }

    /// Encodes and seals a whole frame. Never returns `None`, since a frame is shorter than the limit of the cipher.
    pub fn seal(&self, cluster: ClusterId, key: &LessSafeKey, nonce: u64, tag: Tag, body: &[u8]) -> Option<Bytes> {
        let mut bytes = BytesMut::with_capacity(HEADER_LEN + body.len() + SEAL_LEN);
        put_header(&mut bytes, cluster, self.sender, Tag::Sealed);
        bytes.put_slice(&self.key);
        bytes.put_u64_le(self.number);
        bytes.put_u8(tag as u8);
        bytes.put_slice(body);
        let (clear, text) = bytes.split_at_mut(SEALED_HEADER_LEN);
        let authenticator = key.seal_in_place_separate_tag(as_nonce(nonce), Aad::from(clear), text).ok()?;
        bytes.put_slice(authenticator.as_ref());
        Some(bytes.freeze())
    }

    /// Decrypts the frame `bytes` into `scratch`, whose contents are overwritten. Returns the decrypted tag and body,
    /// which [`frame`](Self::frame) decodes.
    ///
    /// # Errors
    ///
    /// Returns [`FrameError::NotAuthentic`] if the frame cannot be decrypted, whatever the reason.
    pub fn open<'a>(
        &self,
        key: &LessSafeKey,
        nonce: u64,
        bytes: &[u8],
        scratch: &'a mut Vec<u8>,
    ) -> Result<&'a [u8], FrameError> {
        let (clear, text) = bytes.split_at_checked(SEALED_HEADER_LEN).ok_or(FrameError::NotAuthentic)?;
        scratch.clear();
        scratch.extend_from_slice(text);
        let opened = key.open_in_place(as_nonce(nonce), Aad::from(clear), scratch);
        opened.map(|text| &*text).map_err(|_| FrameError::NotAuthentic)
    }

    /// Reads a frame from `text`, the decrypted content of a sealed frame.
    ///
    /// # Errors
    ///
    /// Returns an error if the frame has an unknown type, or is itself sealed.
    pub fn frame<'a>(&self, text: &'a [u8]) -> Result<Frame<'a>, FrameError> {
        let (tag, body) = text.split_first().ok_or(FrameError::Malformed)?;
        match Tag::from_raw(*tag) {
            Some(tag) if tag != Tag::Sealed => Ok(Frame { sender: self.sender, tag, body }),
            _ => Err(FrameError::UnknownTag(*tag)),
        }
    }
}

fn as_nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[4..].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

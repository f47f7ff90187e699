//! The calls that h2 rejects on its own.
//!
//! h2 resets a call whose header fields are too large or malformed, or that exceeds the bound on open calls. Its API
//! never yields such a call, so the server finds the resets among the frames that h2 writes.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use h2::Reason;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::listener::Stream;

use super::{Limits, MAX_FIELDS_LEN, MAX_STREAMS};

/// The bytes before the data of an HTTP/2 frame: its length, type, flags and stream (RFC 9113, section 4.1).
const HEAD: usize = 9;
/// The type of the frame `RST_STREAM`, whose data is an error code of 4 bytes.
const RESET: u8 = 3;

pub(super) struct Watched<L> {
    stream: Stream,
    limits: Arc<L>,
    frames: Frames,
}

impl<L: Limits> Watched<L> {
    pub(super) fn new(stream: Stream, limits: Arc<L>) -> Self {
        Self { stream, limits, frames: Frames::default() }
    }

    fn note_written(&mut self, bytes: &[u8]) {
        self.frames.find_resets(bytes, |reason| match reason {
            Reason::PROTOCOL_ERROR => self.limits.note_invalid(&format_args!(
                "the header fields of a gRPC call must be valid, and have less than {MAX_FIELDS_LEN} bytes; lower \
                 Envoy's `max_request_headers_kb` to 60"
            )),
            Reason::REFUSED_STREAM => {
                self.limits.note_invalid(&format_args!("a connection must have at most {MAX_STREAMS} open calls"));
            }
            // The call has had its answer, or the client has cancelled it.
            _ => {}
        });
    }
}

#[derive(Default)]
struct Frames {
    /// The head of the current frame, followed by the error code if it is a reset.
    start: [u8; HEAD + 4],
    /// How many bytes of `start` are filled.
    filled: usize,
    /// The bytes until the next frame begins.
    skipped: usize,
}

impl Frames {
    /// Advances by `bytes`, which may end anywhere in a frame.
    fn find_resets(&mut self, mut bytes: &[u8], found: impl Fn(Reason)) {
        while let Some(rest) = bytes.get(self.skipped..).filter(|rest| !rest.is_empty()) {
            let end = if self.filled < HEAD { HEAD } else { self.start.len() };
            let part;
            (part, bytes) = rest.split_at(rest.len().min(end - self.filled));
            self.start[self.filled..][..part.len()].copy_from_slice(part);
            (self.filled, self.skipped) = (self.filled + part.len(), 0);
            let [high, middle, low, kind, _, _, _, _, _, code @ ..] = self.start;
            if self.filled == self.start.len() {
                found(u32::from_be_bytes(code).into());
                self.filled = 0;
            } else if self.filled == HEAD && kind != RESET {
                (self.filled, self.skipped) = (0, u32::from_be_bytes([0, high, middle, low]) as usize);
            }
        }
        self.skipped -= bytes.len();
    }
}

impl<L> AsyncRead for Watched<L> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl<L: Limits> AsyncWrite for Watched<L> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.note_written(&bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, parts))?;
        let mut left = written;
        for part in parts {
            let length = part.len().min(left);
            self.note_written(&part[..length]);
            left -= length;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

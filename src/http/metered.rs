//! The layer's view of a metered request: whether its answer has succeeded, and whether it may go on.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Buf as _;
use http::{
    Method,
    header::{CONTENT_ENCODING, CONTENT_LENGTH},
};
use http_body::Body;

use crate::reservation::Reservation;

use super::{body::NextFrame, grpc, head::ResponseHead};

/// The length of an empty body in gzip. Other encodings need fewer bytes.
const EMPTY_IF_ENCODED: usize = 20;

/// The layer's clone of a metered reservation.
pub(super) struct Metered {
    reservation: Reservation,
    /// Whether the request would be served for free if its handler forgot to add a cost.
    expects_cost: bool,
    is_for_preflight: bool,
    /// How many more bytes the body needs to have any content.
    lacking_bytes: usize,
    /// What remains of `Content-Length`. hyper drops a body of that length without polling its end.
    unsent_bytes: Option<u64>,
}

impl Metered {
    pub(super) fn new(reservation: Reservation, method: &Method, is_for_preflight: bool) -> Self {
        Self {
            reservation,
            expects_cost: method != Method::HEAD,
            is_for_preflight,
            lacking_bytes: 1,
            unsent_bytes: None,
        }
    }

    /// Judges the head of the response. Returns `None` if the body needs no watching.
    pub(super) fn on_head(mut self, head: ResponseHead<'_>) -> Option<Self> {
        let is_preflight = self.is_for_preflight && head.answers_preflight();
        self.expects_cost &= !is_preflight && (head.is_success() || head.status().is_informational());
        // A handler that has added its cost after the last close must not deliver its answer either.
        if self.reservation.is_last_clone() && !self.reservation.has_uncharged_cost() {
            self.on_success();
            return None;
        }
        if head.headers().contains_key(CONTENT_ENCODING) {
            self.lacking_bytes += EMPTY_IF_ENCODED;
        }
        self.unsent_bytes = head.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        Some(self)
    }

    /// Returns the next frame of `body`. Once the process is ending, it stays pending, because an end would make the
    /// answer look complete. The exit then breaks the connection.
    pub(super) fn poll_frame<B: Body>(&mut self, mut body: Pin<&mut B>, cx: &mut Context<'_>) -> Poll<NextFrame<B>> {
        if self.reservation.is_cut_off() {
            self.reservation.settle_as_cut_off();
            return Poll::Pending;
        }
        let frame = body.as_mut().poll_frame(cx);
        // Another thread has begun to close during the poll, and has charged the cost without this frame.
        if self.reservation.has_uncharged_cost() {
            self.reservation.settle_as_cut_off();
            return Poll::Pending;
        }
        let frame = ready!(frame);
        let is_complete = match &frame {
            Some(Ok(frame)) if let Some(data) = frame.data_ref() => {
                self.lacking_bytes = self.lacking_bytes.saturating_sub(data.remaining());
                self.unsent_bytes = self.unsent_bytes.map(|bytes| bytes.saturating_sub(data.remaining() as u64));
                body.is_end_stream() || self.unsent_bytes == Some(0)
            }
            Some(Ok(frame)) => frame.trailers_ref().and_then(grpc::status).is_none_or(|code| code == 0),
            Some(Err(_)) => false,
            None => true,
        };
        // A stream without content has delivered nothing, so its handler had nothing to add.
        if is_complete && self.lacking_bytes == 0 {
            self.on_success();
        }
        Poll::Ready(frame)
    }

    fn on_success(&self) {
        if self.expects_cost {
            self.reservation.expect_cost();
        }
    }
}

//! Responses to refused gRPC calls. They consist of headers only; the gRPC protocol calls this "Trailers-Only".

use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64_NOPAD;
use http::{HeaderName, HeaderValue, Response, StatusCode, header::CONTENT_TYPE};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::Refusal;
use crate::http::grpc::{STATUS, closest_code};

const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");
/// Time to wait before a retry, in milliseconds. A negative value means: do not retry (gRFC A6).
const PUSHBACK: HeaderName = HeaderName::from_static("grpc-retry-pushback-ms");
/// The ASCII bytes that are percent-encoded in a `grpc-message`.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

pub(super) fn response(refusal: &Refusal<'_>, status: StatusCode, content_type: HeaderValue) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    let code = closest_code(status);
    let message = refusal.detail();
    headers.insert(&STATUS, HeaderValue::from(u16::from(code)));
    if let Ok(message) = HeaderValue::try_from(utf8_percent_encode(&message, ESCAPED).to_string()) {
        headers.insert(MESSAGE, message);
    }
    if let Some(decision) = refusal.decision() {
        let pushback = decision.retry_after.map(|wait| wait.as_nanos().div_ceil(1_000_000));
        let pushback = pushback.map_or(-1, |millis| i64::try_from(millis).unwrap_or(i64::MAX));
        headers.insert(PUSHBACK, HeaderValue::from(pushback));
        let details = decision.retry_after.map(|wait| BASE64_NOPAD.encode(&status_with_retry(code, &message, wait)));
        if let Some(Ok(details)) = details.map(HeaderValue::try_from) {
            headers.insert(DETAILS, details);
        }
    }
    response
}

/// Encodes a `google.rpc.Status` with one detail, a `google.rpc.RetryInfo`.
///
/// This function encodes the Protobuf messages by hand, because their wire format does not change. A code generator
/// would be a larger dependency than this whole module.
fn status_with_retry(code: u8, message: &str, wait: Duration) -> Vec<u8> {
    let mut delay = Vec::new();
    // google.protobuf.Duration { int64 seconds = 1; int32 nanos = 2; }
    number(&mut delay, 1, wait.as_secs());
    number(&mut delay, 2, wait.subsec_nanos().into());
    // google.rpc.RetryInfo { google.protobuf.Duration retry_delay = 1; }
    let mut retry = Vec::new();
    bytes(&mut retry, 1, &delay);
    // google.protobuf.Any { string type_url = 1; bytes value = 2; }
    let mut any = Vec::new();
    bytes(&mut any, 1, b"type.googleapis.com/google.rpc.RetryInfo");
    bytes(&mut any, 2, &retry);
    // google.rpc.Status { int32 code = 1; string message = 2; repeated google.protobuf.Any details = 3; }
    let mut status = Vec::new();
    number(&mut status, 1, code.into());
    bytes(&mut status, 2, message.as_bytes());
    bytes(&mut status, 3, &any);
    status
}

/// Appends a field of type varint. A field with the value zero is omitted, because zero is the default.
fn number(message: &mut Vec<u8>, field: u8, value: u64) {
    if value > 0 {
        message.push(field << 3);
        varint(message, value);
    }
}

/// Appends a length-delimited field.
fn bytes(message: &mut Vec<u8>, field: u8, value: &[u8]) {
    message.push(field << 3 | 2);
    varint(message, value.len() as u64);
    message.extend_from_slice(value);
}

fn varint(message: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        message.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    message.push(value as u8);
}

//! The content type and the status codes of gRPC.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header::CONTENT_TYPE};

const GRPC: &[u8] = b"application/grpc";
pub(super) static STATUS: HeaderName = HeaderName::from_static("grpc-status");

// gRPC status codes.
const UNKNOWN: u8 = 2;
const INVALID_ARGUMENT: u8 = 3;
const DEADLINE_EXCEEDED: u8 = 4;
const PERMISSION_DENIED: u8 = 7;
const RESOURCE_EXHAUSTED: u8 = 8;
const UNIMPLEMENTED: u8 = 12;
const INTERNAL: u8 = 13;
const UNAVAILABLE: u8 = 14;
const DATA_LOSS: u8 = 15;
const UNAUTHENTICATED: u8 = 16;

/// Returns the content type of a gRPC request, or `None` for other requests. A suffix such as `+proto` or `-web` may
/// follow `application/grpc`.
pub(super) fn content_type(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(CONTENT_TYPE).filter(|value| starts_with_grpc(value, b"+-; "))
}

/// Returns whether a content type is `application/grpc`, alone or followed by one of `separators`.
fn starts_with_grpc(content_type: &HeaderValue, separators: &[u8]) -> bool {
    content_type.as_bytes().split_at_checked(GRPC.len()).is_some_and(|(kind, rest)| {
        kind.eq_ignore_ascii_case(GRPC) && rest.first().is_none_or(|next| separators.contains(next))
    })
}

/// Returns the code in `grpc-status`.
pub(super) fn status(headers: &HeaderMap) -> Option<u32> {
    let code = headers.get(&STATUS)?.to_str().ok().and_then(|code| code.parse().ok());
    Some(code.unwrap_or(UNKNOWN.into()))
}

/// Returns whether a gRPC status corresponds to an HTTP status of 500 or above, as `google.rpc.Code` maps them.
pub(super) fn is_server_error(code: u32) -> bool {
    matches!(u8::try_from(code), Ok(UNKNOWN | DEADLINE_EXCEEDED | UNIMPLEMENTED | INTERNAL | UNAVAILABLE | DATA_LOSS))
}

/// Returns whether this is a gRPC response whose status follows in trailers. gRPC-Web has no trailers.
pub(super) fn has_status_in_trailers(status: StatusCode, headers: &HeaderMap) -> bool {
    let is_grpc = |value: &HeaderValue| starts_with_grpc(value, b"+; ");
    headers.get(CONTENT_TYPE).is_some_and(is_grpc) && status == StatusCode::OK && !headers.contains_key(&STATUS)
}

/// Returns the gRPC status that is closest to an HTTP status.
pub(super) fn closest_code(status: StatusCode) -> u8 {
    match status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::PAYLOAD_TOO_LARGE => RESOURCE_EXHAUSTED,
        StatusCode::SERVICE_UNAVAILABLE => UNAVAILABLE,
        StatusCode::UNAUTHORIZED => UNAUTHENTICATED,
        StatusCode::FORBIDDEN => PERMISSION_DENIED,
        status if status.is_client_error() => INVALID_ARGUMENT,
        status if status.is_server_error() => INTERNAL,
        _ => UNKNOWN,
    }
}

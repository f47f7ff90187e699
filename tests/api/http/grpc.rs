//! Tests costs that depend on the status of a gRPC call.

use std::{convert::Infallible, fmt, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use peerlimit::{
    DynRateLimiter, Limiter, Quota,
    http::{ByResponse, RateLimitLayer, key},
};
use peerlimit_testkit::http::{Store, request};
use tonic::{
    Code,
    codegen::tokio_stream,
    transport::{Endpoint, Server, server::TcpIncoming},
};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tower::{Layer as _, ServiceExt as _, service_fn};

/// How a call ends.
#[derive(Clone, Copy, Debug)]
enum End {
    Head(Code),
    Trailers(Code),
    NoTrailers,
    BodyError,
    /// The client drops the response after the first message.
    Cancelled,
}

/// Makes one call with an initial cost of 1, and returns its final cost.
async fn cost(by_response: &ByResponse, end: End, is_remote: bool) -> u64 {
    let service = service_fn(move |_| async move {
        let status = |code: Code| {
            HeaderMap::from_iter(
                [("grpc-status", code as i32), ("x-cost", 7)]
                    .map(|(name, value)| (HeaderName::from_static(name), value.into())),
            )
        };
        let message = Ok(Frame::data(Bytes::from("message")));
        let (mut headers, frames) = match end {
            End::Head(code) => (status(code), vec![]),
            End::Trailers(code) => (HeaderMap::new(), vec![message, Ok(Frame::trailers(status(code)))]),
            End::NoTrailers | End::Cancelled => (HeaderMap::new(), vec![message]),
            End::BodyError => (HeaderMap::new(), vec![message, Err(fmt::Error)]),
        };
        headers.insert("content-type", "application/grpc+proto".parse().unwrap());
        let mut response = Response::new(http_body_util::StreamBody::new(tokio_stream::iter(frames)));
        *response.headers_mut() = headers;
        Ok::<_, Infallible>(response)
    });
    let limiter = Limiter::local(Quota::per_day(10));
    let asked =
        if is_remote { DynRateLimiter::new(Store::new(limiter.clone())) } else { DynRateLimiter::new(limiter.clone()) };
    let layer = RateLimitLayer::new(asked, key::same()).by_response(by_response.clone());
    let response = layer.layer(service).oneshot(request(&[])).await.unwrap();
    assert!(response.headers().contains_key("ratelimit"));
    let mut body = response.into_body();
    match end {
        End::Cancelled => {
            assert!(body.frame().await.is_some());
            drop(body);
        }
        End::Trailers(_) => assert!(body.collect().await.unwrap().trailers().is_some(), "the trailers were lost"),
        _ => assert_eq!(body.collect().await.is_err(), matches!(end, End::BodyError)),
    }
    // A client that has received the status must find the cost settled. In the other cases, a task settles it.
    if !matches!(end, End::Head(_) | End::Trailers(_)) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    10 - limiter.peek("").remaining
}

#[tokio::test(start_paused = true)]
async fn presets_read_the_status_in_head_and_trailers() {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    let (count, refund) = (ByResponse::count_failures(), ByResponse::refund_server_errors());
    for is_remote in [false, true] {
        for code in (0..=16).map(Code::from_i32) {
            let is_server_error =
                [Unknown, DeadlineExceeded, Unimplemented, Internal, Unavailable, DataLoss].contains(&code);
            for end in [End::Head(code), End::Trailers(code)] {
                assert_eq!(cost(&count, end, is_remote).await, u64::from(code != Code::Ok), "{end:?}");
                assert_eq!(cost(&refund, end, is_remote).await, u64::from(!is_server_error), "{end:?}");
            }
        }
        for (end, costs) in [(End::NoTrailers, (1, 0)), (End::BodyError, (1, 0)), (End::Cancelled, (1, 1))] {
            assert_eq!((cost(&count, end, is_remote).await, cost(&refund, end, is_remote).await), costs, "{end:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn own_functions_read_trailers_only_on_request() {
    let in_field = ByResponse::cost_in(HeaderName::from_static("x-cost"));
    assert_eq!(cost(&in_field, End::Trailers(Code::Ok), false).await, 1);
    assert_eq!(cost(&in_field.after_trailers(), End::Trailers(Code::Ok), false).await, 7);
}

#[tokio::test]
async fn keep_body_does_not_count_calls_whose_status_it_hides() {
    let limiter = Limiter::local(Quota::per_day(10));
    let layer = RateLimitLayer::new(limiter.clone(), key::same()).by_response(ByResponse::count_failures()).keep_body();
    let service = service_fn(async |_: Request<_>| {
        Response::builder().header("content-type", "application/grpc").body(Bytes::new())
    });
    drop(layer.layer(service).oneshot(request(&[])).await.unwrap());
    assert_eq!(limiter.peek("").remaining, 10);
}

#[tokio::test]
async fn tonic_serves_only_two_failing_calls() {
    let layer =
        RateLimitLayer::new(Limiter::local(Quota::per_day(2)), key::same()).by_response(ByResponse::count_failures());
    let (_reporter, health) = tonic_health::server::health_reporter();
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).expect("a port");
    let endpoint = Endpoint::from_shared(format!("http://{}", incoming.local_addr().unwrap())).unwrap();
    tokio::spawn(Server::builder().layer(layer).add_service(health).serve_with_incoming(incoming));
    let mut client = HealthClient::new(endpoint.connect().await.expect("connects"));
    for _ in 0..10 {
        client.check(HealthCheckRequest { service: String::new() }).await.expect("successful calls are free");
    }
    for call in 0..10 {
        let status = client.check(HealthCheckRequest { service: "absent".into() }).await.unwrap_err();
        assert_eq!(status.code(), if call < 2 { Code::NotFound } else { Code::ResourceExhausted }, "call {call}");
    }
}

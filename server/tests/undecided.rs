//! Requests to the gRPC port that get no decision. Envoy admits them by default, so each is counted and logged.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, TcpStream},
};

use bytes::Bytes;
use peerlimit_server::proto;
use prost::Message as _;
use tonic::Code;

use crate::{
    envoy_api::request,
    grpc::{Client, PREFACE, code, frame, framed},
    support::{Folder, PATIENCE, Server, descriptor, eventually, yearly},
};

fn start() -> (Folder, Server) {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", yearly(5)), &[]);
    (folder, server)
}

fn invalid(server: &Server) -> f64 {
    server.metric(r#"peerlimit_server_requests_total{outcome="invalid"}"#).unwrap()
}

#[track_caller]
fn assert_reported(server: &Server, count: u32, cause: &str) {
    eventually(cause, || invalid(server) == f64::from(count));
    server.wait_for_log(cause, 1);
}

/// Sends bytes to the gRPC port, and waits until the server has closed the connection.
fn send(server: &Server, bytes: &[u8]) {
    let mut stream = TcpStream::connect(server.address("grpc")).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    // The server may close the connection at any of these steps.
    let _closed = stream.write_all(bytes).and_then(|()| stream.shutdown(Shutdown::Write));
    let _closed = stream.read_to_end(&mut Vec::new());
}

fn message() -> Bytes {
    framed(&request(vec![descriptor("user=ann")], 1).encode_to_vec())
}

#[tokio::test]
async fn header_fields_have_room_for_those_of_envoys_client() {
    let (_folder, server) = start();
    let mut client = Client::connect(server.address("grpc")).await;
    for _ in 0..2 {
        let (response, _stream) = client.send(&[("tracestate", &"a".repeat(70_000))], Bytes::new(), false).await;
        assert!(response.await.map_or(true, |response| response.status() == 431));
        assert_eq!(client.call(&[("tracestate", &"a".repeat(60 << 10))], message()).await, Code::Ok);
    }
    assert_eq!(server.ask("user", "ann", 0), (200, 3));
    assert_reported(&server, 2, "less than 65536 bytes");
}

#[test]
fn header_fields_that_close_the_connection_are_reported() {
    let (_folder, server) = start();
    // In HPACK: POST, http, and the start of a path of 256 KiB.
    let start = frame(1, 0, 1, b"\x83\x86\x04\x7f\x81\xff\x0f");
    send(&server, &[PREFACE, &start, &frame(9, 0, 1, &[b'a'; 100]).repeat(8)].concat());
    assert_reported(&server, 1, "closing a gRPC connection with all its calls");
}

#[test]
fn other_protocols_are_reported_but_no_tcp_probe() {
    for start_of_protocol in [&b"POST / HTTP/1.1\r\n\r\n"[..], b"\x16\x03\x01\x02\x00\x01"] {
        let (_folder, server) = start();
        drop(TcpStream::connect(server.address("grpc")).unwrap());
        for probe in [&[], PREFACE] {
            send(&server, probe);
        }
        assert_eq!(invalid(&server), 0.0);
        send(&server, start_of_protocol);
        assert_reported(&server, 1, "`http2_protocol_options`, and TLS only if the port has --grpc-tls-cert");
    }
}

#[tokio::test]
async fn other_methods_are_reported_but_no_reflection() {
    let (_folder, server) = start();
    let mut client = Client::connect(server.address("grpc")).await;
    for path in ["/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &proto::METHOD.replace("v3", "v2")] {
        assert_eq!(invalid(&server), 0.0);
        assert_eq!(code(client.send_to(path, &[], message(), true).await.0).await, Code::Unimplemented);
    }
    assert_reported(&server, 1, "transport_api_version: V3");
}

#[tokio::test]
async fn a_call_that_expires_is_reported() {
    let (_folder, server) = start();
    let mut client = Client::connect(server.address("grpc")).await;
    let (response, _stalled) = client.send(&[("grpc-timeout", "5m")], Bytes::new(), false).await;
    assert_eq!(code(response).await, Code::DeadlineExceeded);
    assert_reported(&server, 1, "grpc-timeout has passed");
}

//! The connections of the gRPC port, with a service that can panic and hang.

use std::{
    fmt::Display,
    future::{pending, poll_fn},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use axum::http;
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use peerlimit_server::{
    decide::RequestError,
    grpc::{Lifetime, Limits, Server},
    listener::Listener,
    proto::{self, Descriptor, Entry, Request, Response},
};
use prost::Message as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
    task::JoinHandle,
    time::timeout,
};
use tonic::{Code, Status};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use crate::{
    envoy_api::{call, connect, request},
    support::{self, Folder, PATIENCE, descriptor, yearly},
};

/// The start of an HTTP/2 connection, with empty settings.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns an HTTP/2 frame.
pub(crate) fn frame(kind: u8, flags: u8, stream: u32, data: &[u8]) -> Vec<u8> {
    [&(data.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), data].concat()
}

/// Does what the request's domain says. Publishes the number of calls with the sizes of the last request, and all errors.
#[derive(Default)]
pub(crate) struct Scripted(watch::Sender<(usize, Vec<usize>)>, watch::Sender<Vec<String>>);

impl Limits for Scripted {
    async fn answer(&self, request: &Request) -> Result<Response, RequestError> {
        self.0
            .send_modify(|seen| *seen = (seen.0 + 1, request.descriptors.iter().map(|it| it.entries.len()).collect()));
        match &*request.domain {
            "panic" => panic!("injected by a test"),
            "panic later" => {
                tokio::task::yield_now().await;
                panic!("injected by a test")
            }
            "hang" => pending().await,
            _ => Ok(Response::default()),
        }
    }

    fn note_invalid(&self, error: &dyn Display) {
        self.1.send_modify(|errors| errors.push(error.to_string()));
    }
}

struct Rig {
    limits: Arc<Scripted>,
    address: SocketAddr,
    _running: watch::Sender<()>,
}

impl Rig {
    async fn start() -> Self {
        let (listener, limits) = (Listener::bind("grpc", "127.0.0.1", 0).await.unwrap(), Arc::<Scripted>::default());
        let (address, (running, stop)) = (listener.address().unwrap(), watch::channel(()));
        tokio::spawn(Server::new(Arc::clone(&limits), Lifetime::default()).serve(listener, stop));
        Self { limits, address, _running: running }
    }
}

/// Keeps a paused clock from skipping the time in which bytes are on their way, until the result is dropped. If a test
/// hangs, the clock resumes after [`PATIENCE`].
fn stop_the_clock() -> std::sync::mpsc::Sender<()> {
    let (brake, released) = std::sync::mpsc::channel();
    // The clock stands still while a blocking task runs.
    tokio::task::spawn_blocking(move || released.recv_timeout(PATIENCE));
    brake
}

/// One connection, which is never replaced.
pub(crate) struct Client {
    calls: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (calls, connection) = h2::client::handshake(stream).await.unwrap();
        Self { calls, connection: tokio::spawn(connection) }
    }

    /// Starts a call, and sends `body`. With `ends`, that is the whole body.
    pub(crate) async fn send(
        &mut self,
        fields: &[(&str, &str)],
        body: Bytes,
        ends: bool,
    ) -> (ResponseFuture, h2::SendStream<Bytes>) {
        self.send_to(proto::METHOD, fields, body, ends).await
    }

    pub(crate) async fn send_to(
        &mut self,
        path: &str,
        fields: &[(&str, &str)],
        body: Bytes,
        ends: bool,
    ) -> (ResponseFuture, h2::SendStream<Bytes>) {
        let head = http::Request::post(format!("http://test{path}"));
        let head = fields.iter().fold(head, |head, (name, value)| head.header(*name, *value));
        poll_fn(|context| self.calls.poll_ready(context)).await.unwrap();
        let (response, mut stream) = self.calls.send_request(head.body(()).unwrap(), false).unwrap();
        stream.send_data(body, ends).unwrap();
        (response, stream)
    }

    pub(crate) async fn call(&mut self, fields: &[(&str, &str)], body: Bytes) -> Code {
        code(self.send(fields, body, true).await.0).await
    }
}

pub(crate) async fn code(response: ResponseFuture) -> Code {
    let (head, mut body) = timeout(PATIENCE, response).await.unwrap().unwrap().into_parts();
    while let Some(chunk) = body.data().await {
        body.flow_control().release_capacity(chunk.unwrap().len()).unwrap();
    }
    Code::from_bytes(body.trailers().await.unwrap().unwrap_or(head.headers)["grpc-status"].as_bytes())
}

pub(crate) fn framed(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

fn of_domain(domain: &str) -> Bytes {
    framed(&Request { domain: domain.into(), ..Request::default() }.encode_to_vec())
}

/// Returns the HTTP/2 frames of a whole call.
fn call_frames(stream: u32, domain: &str) -> Vec<u8> {
    // In HPACK: POST, http, and the path.
    let head = [&[0x83, 0x86, 0x04, proto::METHOD.len() as u8], proto::METHOD.as_bytes()].concat();
    [frame(1, 4, stream, &head), frame(0, 1, stream, &of_domain(domain))].concat()
}

#[tokio::test]
async fn a_panic_fails_only_its_call() {
    let rig = Rig::start().await;
    let mut client = Client::connect(rig.address).await;
    let (response, mut open) = client.send(&[], Bytes::new(), false).await;
    // The first runs in the task of the connection, and the second in its own.
    for domain in ["panic", "panic later"] {
        assert_eq!(client.call(&[], of_domain(domain)).await, Code::Internal);
        assert_eq!(client.call(&[], of_domain("d")).await, Code::Ok);
    }
    open.send_data(of_domain("d"), true).unwrap();
    assert_eq!(code(response).await, Code::Ok);
}

/// h2 0.4.20 closes a connection after 100 such frames, even if each belongs to another call.
#[tokio::test]
async fn a_connection_survives_an_empty_frame_in_each_call() {
    let rig = Rig::start().await;
    let mut client = Client::connect(rig.address).await;
    for _ in 0..150 {
        let (response, mut open) = client.send(&[], Bytes::new(), false).await;
        open.send_data(of_domain("d"), true).unwrap();
        assert_eq!(code(response).await, Code::Ok);
    }
}

#[tokio::test]
async fn calls_beyond_the_bound_of_a_connection_are_refused() {
    const RESET: u8 = 3;
    const REFUSED_STREAM: u32 = 7;
    // Raw frames, because h2's client would hold back the last call.
    let mut bytes = PREFACE.to_vec();
    for stream in (1..).step_by(2).take(1_025) {
        bytes.extend(call_frames(stream, "hang"));
    }
    let rig = Rig::start().await;
    let mut stream = TcpStream::connect(rig.address).await.unwrap();
    stream.write_all(&bytes).await.unwrap();
    let reset = loop {
        let mut frame = vec![0; 9];
        timeout(PATIENCE, stream.read_exact(&mut frame)).await.unwrap().unwrap();
        frame.resize(9 + usize::from(u16::from_be_bytes([frame[1], frame[2]])), 0);
        stream.read_exact(&mut frame[9..]).await.unwrap();
        if frame[3] == RESET {
            break frame;
        }
    };
    assert_eq!(reset, frame(RESET, 0, 2_049, &REFUSED_STREAM.to_be_bytes()));
    let mut seen = rig.limits.0.subscribe();
    assert_eq!(timeout(PATIENCE, seen.wait_for(|seen| seen.0 >= 1_024)).await.unwrap().unwrap().0, 1_024);
    assert_eq!(*rig.limits.1.borrow(), ["a connection must have at most 1024 open calls"]);
}

#[tokio::test]
async fn a_waiting_call_ends_at_its_grpc_timeout() {
    let rig = Rig::start().await;
    let mut client = Client::connect(rig.address).await;
    for time in ["5m", "5000u", "5000000n", "0S", "0M", "0H"] {
        assert_eq!(client.call(&[("grpc-timeout", time)], of_domain("hang")).await, Code::DeadlineExceeded, "{time}");
    }
    for time in ["", "m", "soon", "99999999H"] {
        assert_eq!(client.call(&[("grpc-timeout", time)], of_domain("d")).await, Code::Ok, "{time}");
    }
    assert_eq!(client.calls.current_max_send_streams(), 1_024);
}

#[tokio::test]
async fn a_stalled_health_check_ends_at_its_grpc_timeout() {
    let rig = Rig::start().await;
    let (mut client, path) = (Client::connect(rig.address).await, "/grpc.health.v1.Health/Check");
    let (response, _stalled) = client.send_to(path, &[("grpc-timeout", "5m")], Bytes::new(), false).await;
    let status = Status::from_header_map(timeout(PATIENCE, response).await.unwrap().unwrap().headers()).unwrap();
    // The time limit of a body has the same code.
    assert_eq!((status.code(), status.message()), (Code::DeadlineExceeded, "the time in grpc-timeout has passed"));
}

#[tokio::test]
async fn a_watch_of_the_health_ends_at_its_grpc_timeout() {
    let rig = Rig::start().await;
    let (mut client, path) = (Client::connect(rig.address).await, "/grpc.health.v1.Health/Watch");
    let (response, _stream) = client.send_to(path, &[("grpc-timeout", "5m")], framed(&[]), true).await;
    assert_eq!(timeout(PATIENCE, code(response)).await.unwrap(), Code::DeadlineExceeded);
}

#[tokio::test]
async fn a_call_has_exactly_one_plain_message_in_any_pieces() {
    let rig = Rig::start().await;
    let (mut client, valid) = (Client::connect(rig.address).await, of_domain("d"));
    for (body, expected) in [
        (Bytes::new(), Code::Internal),
        (valid.slice(..3), Code::Internal),
        (valid.slice(..6), Code::Internal),
        (valid.repeat(2).into(), Code::Internal),
        ([&[1], &valid[1..]].concat().into(), Code::Unimplemented),
        (Bytes::from_static(b"\0\xff\xff\xff\xff"), Code::OutOfRange),
    ] {
        assert_eq!(client.call(&[], body.clone()).await, expected, "{body:?}");
    }
    let (response, mut stream) = client.send(&[], Bytes::new(), false).await;
    for at in 0..valid.len() {
        stream.send_data(valid.slice(at..=at), at + 1 == valid.len()).unwrap();
    }
    assert_eq!(code(response).await, Code::Ok);
}

#[tokio::test]
async fn decoding_keeps_one_descriptor_and_entry_beyond_the_limits() {
    let rig = Rig::start().await;
    let mut descriptors = vec![Descriptor::default(); 1_000];
    descriptors[0].entries = vec![Entry::default(); 1_000];
    let message = framed(&request(descriptors, 1).encode_to_vec());
    assert_eq!(Client::connect(rig.address).await.call(&[], message).await, Code::Ok);
    let sizes = rig.limits.0.borrow().1.clone();
    assert_eq!((sizes.len(), sizes[0]), (129, 33));
}

#[tokio::test]
async fn cancelled_calls_count_and_keep_the_connection() {
    let mut bytes = PREFACE.to_vec();
    for stream in (1..).step_by(2).take(300) {
        let cancel = frame(3, 0, stream, &8_u32.to_be_bytes());
        bytes.extend([call_frames(stream, "d"), cancel].concat());
    }
    let rig = Rig::start().await;
    let mut stream = TcpStream::connect(rig.address).await.unwrap();
    stream.write_all(&bytes).await.unwrap();
    let mut seen = rig.limits.0.subscribe();
    timeout(PATIENCE, seen.wait_for(|seen| seen.0 == 300)).await.unwrap().unwrap();
    stream.write_all(&call_frames(601, "d")).await.unwrap();
    timeout(PATIENCE, seen.wait_for(|seen| seen.0 == 301)).await.unwrap().unwrap();
    assert!(rig.limits.1.borrow().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_is_closed() {
    let rig = Rig::start().await;
    let mut stream = TcpStream::connect(rig.address).await.unwrap();
    // Each timeout advances the paused clock by a second.
    for _ in 0..10_000 {
        if timeout(Duration::from_secs(1), stream.read_to_end(&mut Vec::new())).await.is_ok() {
            return;
        }
    }
    panic!("the connection is still open");
}

/// In real time, a busy machine can need more than the ten seconds that these 32 MiB have.
#[tokio::test(start_paused = true)]
async fn large_messages_on_one_connection_all_get_their_turn() {
    let rig = Rig::start().await;
    let _brake = stop_the_clock();
    let large = Descriptor::new(vec![Entry::new("other", vec![b'x'; proto::MAX_MESSAGE - 100])]);
    let message = framed(&request(vec![descriptor("user=ann"), large], 1).encode_to_vec());
    let (mut client, mut responses) = (Client::connect(rig.address).await, Vec::new());
    // Only four of them have room at a time.
    for _ in 0..8 {
        responses.push(client.send(&[], message.clone(), true).await.0);
    }
    for response in responses {
        assert_eq!(code(response).await, Code::Ok);
    }
    assert_eq!(*rig.limits.0.borrow(), (8, vec![1, 1]));
}

#[tokio::test]
async fn stalled_uploads_are_bounded_and_delay_no_small_call() {
    let folder = Folder::new();
    let server = support::Server::start(&folder.write("a.yaml", yearly(5)), &[]);
    let (mut client, mut responses) = (Client::connect(server.address("grpc")).await, tokio::task::JoinSet::new());
    // Four have room, 256 wait, and one is too many.
    for _ in 0..4 + 256 + 1 {
        let (response, stream) = client.send(&[], Bytes::from_static(b"\0\0\x40\0\0"), false).await;
        responses.spawn(async move { (code(response).await, stream).0 });
    }
    assert_eq!(responses.join_next().await.unwrap().unwrap(), Code::ResourceExhausted);
    let small = framed(&request(vec![descriptor("user=ann")], 1).encode_to_vec());
    assert_eq!(client.call(&[], small).await, Code::Ok);
    assert_eq!(server.ask("user", "ann", 1), (200, 3));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_upload_is_rejected() {
    let rig = Rig::start().await;
    let _brake = stop_the_clock();
    let mut client = Client::connect(rig.address).await;
    let (response, _stream) = client.send(&[], of_domain("d").slice(..6), false).await;
    assert_eq!(client.call(&[], of_domain("d")).await, Code::Ok);
    tokio::time::advance(Duration::from_secs(10)).await;
    assert_eq!(code(response).await, Code::DeadlineExceeded);
}

#[tokio::test]
async fn an_old_connection_is_closed() {
    let folder = Folder::new();
    let env = [("GRPC_MAX_CONNECTION_AGE", "100ms")];
    let server = support::Server::start_with(&folder.write("a.yaml", yearly(5)), &[], &env);
    let client = Client::connect(server.address("grpc")).await;
    timeout(PATIENCE, client.connection).await.unwrap().unwrap().unwrap();
}

#[cfg(unix)]
#[tokio::test]
async fn a_watch_of_the_health_sees_the_stop() {
    let folder = Folder::new();
    let server = support::Server::start(&folder.write("a.yaml", yearly(5)), &["--drain", "10min"]);
    let channel = connect(&server).await;
    let mut statuses = HealthClient::new(channel.clone()).watch(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(statuses.get_mut().message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    server.signal("TERM");
    assert_eq!(statuses.get_mut().message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    assert_eq!(call(&channel, request(vec![descriptor("user=ann")], 1)).await.unwrap().statuses[0].limit_remaining, 4);
}

//! The slots of a port, with real sockets in virtual time: dead clients lose theirs, and the log reports a shortage.

use std::{
    env,
    fs::{self, File},
    io::Write as _,
    net::SocketAddr,
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use axum::{Router, routing::get};
use bytes::Bytes;
use peerlimit_server::{
    grpc::{Lifetime, Server},
    http,
    listener::Listener,
};
use rlimit::Resource;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
    task::yield_now,
};

use crate::{
    decisions::Rig,
    grpc::{PREFACE, Scripted, frame},
    support::{Folder, PATIENCE},
};

const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
const RECOVERED: &str = "accepting connections again";

/// Lets the server run until a condition holds. The runtime is never idle, so the paused clock stands still.
async fn until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < PATIENCE, "timed out");
        yield_now().await;
        thread::sleep(Duration::from_micros(100));
    }
}

/// Waits for a socket without advancing the clock.
async fn at_once<T>(future: impl Future<Output = T>) -> T {
    tokio::select! {
        output = future => output,
        () = until(|| false) => unreachable!(),
    }
}

/// Advances the clock, and lets the server handle the timers that have expired.
async fn pass(seconds: u64) {
    tokio::time::advance(Duration::from_secs(seconds)).await;
    for _ in 0..10 {
        yield_now().await;
    }
}

/// A port with room for one connection.
struct Port {
    address: SocketAddr,
    running: watch::Sender<()>,
}

impl Port {
    async fn bind() -> (Self, Listener) {
        let listener = Listener::bind("test", "127.0.0.1", 0).await.unwrap().with_max_connections(1);
        (Self { address: listener.address().unwrap(), running: watch::Sender::new(()) }, listener)
    }

    async fn grpc(lifetime: Lifetime) -> Self {
        let (port, listener) = Self::bind().await;
        tokio::spawn(Server::new(Arc::<Scripted>::default(), lifetime).serve(listener, port.running.subscribe()));
        port
    }

    /// Sends `bytes` on a new connection. Returns it if the server answers.
    async fn connect(&self, bytes: &[u8]) -> Option<TcpStream> {
        let mut stream = std::net::TcpStream::connect(self.address).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.write_all(bytes).unwrap();
        stream.set_nonblocking(true).unwrap();
        let stream = TcpStream::from_std(stream).unwrap();
        matches!(at_once(stream.peek(&mut [0])).await, Ok(1)).then_some(stream)
    }

    async fn shake_hands(&self) -> TcpStream {
        let mut stream = self.connect(PREFACE).await.expect("the port has room");
        receive(&mut stream, SETTINGS, ACK).await;
        stream
    }
}

/// Returns the data of the next HTTP/2 frame with this type and these flags.
async fn receive(stream: &mut TcpStream, kind: u8, flags: u8) -> Vec<u8> {
    loop {
        let mut head = [0; 9];
        at_once(stream.read_exact(&mut head)).await.unwrap();
        let mut data = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        at_once(stream.read_exact(&mut data)).await.unwrap();
        if head[3..5] == [kind, flags] {
            return data;
        }
    }
}

/// Returns when the server has closed its side too.
async fn close(mut stream: TcpStream) {
    stream.shutdown().await.unwrap();
    at_once(stream.read_to_end(&mut Vec::new())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_idle_grpc_client_keeps_its_slot_while_it_answers_pings() {
    let port = Port::grpc(Lifetime::default()).await;
    let mut client = port.shake_hands().await;
    for _ in 0..5 {
        pass(61).await;
        let data = receive(&mut client, PING, 0).await;
        pass(59).await;
        // The answer to the client's own ping shows that the server has read both frames.
        client.write_all(&[frame(PING, ACK, 0, &data), frame(PING, 0, 0, &[0; 8])].concat()).await.unwrap();
        receive(&mut client, PING, ACK).await;
    }
    pass(61).await;
    assert!(port.connect(PREFACE).await.is_none());
    pass(61).await;
    assert!(port.connect(PREFACE).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_silent_grpc_client_loses_its_slot_in_the_grace_period() {
    let port = Port::grpc(Lifetime { age: Duration::from_secs(1), grace: Duration::ZERO }).await;
    let mut client = port.shake_hands().await;
    pass(2).await;
    receive(&mut client, GOAWAY, 0).await;
    pass(59).await;
    assert!(port.connect(PREFACE).await.is_none());
    pass(61).await;
    assert!(port.connect(PREFACE).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn an_http_client_that_never_reads_loses_its_slot() {
    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: test\r\n\r\n";
    let (port, listener) = Port::bind().await;
    let body = Bytes::from(vec![0; 1 << 20]);
    let routes = Router::new().route("/", get(|| async { body }));
    tokio::spawn(http::serve(listener, routes, Arc::new(Rig::new(&[]).decider), port.running.subscribe()));
    let _client = port.connect(&REQUEST.repeat(200)).await.unwrap();
    pass(59).await;
    assert!(port.connect(REQUEST).await.is_none());
    // The time starts again whenever the kernel takes more bytes.
    for _ in 0..200 {
        pass(61).await;
        if port.connect(REQUEST).await.is_some() {
            return;
        }
    }
    panic!("the client still has its slot");
}

/// The log of this process.
struct Log(Folder);

impl Log {
    fn count(&self, text: &str) -> usize {
        fs::read_to_string(self.0.path().join("log")).unwrap().matches(text).count()
    }
}

/// Runs the current test in a process of its own, because the log and the limit of open files are global.
async fn alone(test: impl AsyncFnOnce(Log)) {
    const MARK: &str = "PEERLIMIT_TEST_IS_ALONE";
    if env::var_os(MARK).is_some() {
        let folder = Folder::new();
        tracing_subscriber::fmt().with_writer(File::create(folder.path().join("log")).unwrap()).init();
        test(Log(folder)).await;
    } else {
        let mut command = Command::new(env::current_exe().unwrap());
        let output = command.args(["--exact", thread::current().name().unwrap()]).env(MARK, "1").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_port_is_logged_at_the_start_and_at_the_end() {
    alone(async |log| {
        let port = Port::grpc(Lifetime::default()).await;
        let lines = || (log.count("too many connections"), log.count(RECOVERED));
        for earlier in 0..2 {
            for _ in 0..5 {
                let client = port.shake_hands().await;
                assert!(port.connect(PREFACE).await.is_none());
                close(client).await;
                pass(59).await;
            }
            assert_eq!(lines(), (earlier + 1, earlier));
            let client = port.shake_hands().await;
            pass(2).await;
            assert_eq!(lines(), (earlier + 1, earlier), "the port is full");
            close(client).await;
            pass(0).await;
            assert_eq!(lines(), (earlier + 1, earlier + 1));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failing_accepts_are_logged_at_the_start_and_at_the_end() {
    alone(async |log| {
        let port = Port::grpc(Lifetime::default()).await;
        let lines = || (log.count("cannot accept connections"), log.count(RECOVERED));
        let (soft, hard) = Resource::NOFILE.get().unwrap();
        for _ in 0..5 {
            let mut client = std::net::TcpStream::connect(port.address).unwrap();
            client.write_all(PREFACE).unwrap();
            client.set_nonblocking(true).unwrap();
            Resource::NOFILE.set(0, hard).unwrap();
            pass(0).await;
            Resource::NOFILE.set(soft, hard).unwrap();
            pass(1).await;
            let mut client = TcpStream::from_std(client).unwrap();
            receive(&mut client, SETTINGS, ACK).await;
            close(client).await;
            pass(30).await;
        }
        assert_eq!(lines(), (1, 0));
        pass(30).await;
        assert_eq!(lines(), (1, 1));
    })
    .await;
}

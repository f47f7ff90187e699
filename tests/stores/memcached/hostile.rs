//! Tests with servers that do not behave like memcached.

use std::{
    io::ErrorKind,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Instant,
};

use peerlimit::{Quota, stores::memcached::MemcachedError};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    task::JoinHandle,
    time::sleep,
};

use super::*;
use crate::punctual::timed;

const SHORT: Duration = Duration::from_millis(50);

/// A server that gives a fixed answer to the first command of each connection, or no answer if `answer` is empty. If
/// `ends` is set, it then closes the connection.
struct Impostor {
    addr: String,
    connections: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Impostor {
    async fn start(answer: &'static [u8], ends: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let connections = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&connections);
        let task = tokio::spawn(async move {
            let mut kept = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                count.fetch_add(1, Relaxed);
                let mut command = [0; 1_024];
                if !answer.is_empty() {
                    let _read = stream.read(&mut command).await;
                    let _written = stream.write_all(answer).await;
                }
                if !ends {
                    kept.push(stream);
                }
            }
        });
        Self { addr, connections, task }
    }

    fn limiter(&self) -> FixedWindow {
        self.builder().build().unwrap()
    }

    fn builder(&self) -> Builder {
        FixedWindow::builder("api", Quota::per_minute(10)).server(&self.addr).timeout(TIMEOUT)
    }
}

impl Drop for Impostor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[tokio::test]
async fn malformed_answer_causes_an_immediate_error() {
    for garbage in [
        &b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"[..],
        b"-ERR unknown command 'ma'\r\n",
        b"\0\0\0\0\r\n",
        b"HD\n",
        b"VA 1000000000 t60 O0\r\n",
        b"VA 1 t60 O0\r\nx\r\n",
        b"VA 1 O0\r\n1\r\n",
        // These answers do not echo the command's number (`O0`).
        b"VA 1 t60 O1\r\n1\r\n",
        b"VA 1 t60\r\n1\r\n",
        &[b'x'; 4_096],
    ] {
        let impostor = Impostor::start(garbage, false).await;
        // The malformed answer itself causes the error, not a timeout.
        let error = impostor.limiter().decide(b"key", 1).await.unwrap_err();
        let shown = String::from_utf8_lossy(garbage);
        let MemcachedError::Disconnected { source, .. } = error else { panic!("{shown:?}: {error:?}") };
        assert_eq!(source.kind(), ErrorKind::InvalidData, "{shown:?}: {source:?}");
    }
}

#[tokio::test]
async fn error_messages_of_the_server_are_returned() {
    for message in ["ERROR", "ERROR Too many open connections", "SERVER_ERROR out of memory storing object"] {
        let answer = format!("{message}\r\n").leak();
        let impostor = Impostor::start(answer.as_bytes(), false).await;
        match impostor.limiter().decide(b"key", 1).await {
            Err(MemcachedError::Refused { message: returned, .. }) => assert_eq!(returned, message),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn answer_that_does_not_fit_the_command_is_an_error() {
    for answer in [&b"HD O0\r\n"[..], b"NF O0\r\n"] {
        let impostor = Impostor::start(answer, false).await;
        let error = impostor.limiter().decide(b"key", 1).await.unwrap_err();
        assert!(error.to_string().ends_with("the answer does not fit the command\""), "{error}");
    }
}

#[tokio::test]
async fn partial_answer_is_reported_as_a_lost_connection() {
    for part in [&b"VA 1 t60 O0\r\n"[..], b"VA 1 t6", b"VA 1 t60 O0\r\n1", b"V"] {
        let impostor = Impostor::start(part, true).await;
        let error = impostor.limiter().decide(b"key", 1).await.unwrap_err();
        let MemcachedError::Disconnected { source, .. } = error else { panic!("{error:?}") };
        assert_eq!(source.kind(), ErrorKind::UnexpectedEof);
    }
}

#[tokio::test]
async fn expiry_in_the_past_is_an_error() {
    // A server sends this answer if its clock is so far ahead that the new counter has already expired.
    let impostor = Impostor::start(b"VA 1 t4294967235 O0\r\n1\r\n", false).await;
    let quota = Quota::new(60, Duration::from_secs(60 * 24 * 60 * 60)).unwrap();
    let limiter = FixedWindow::builder("api", quota).server(&impostor.addr).timeout(TIMEOUT).build().unwrap();
    let error = limiter.decide(b"key", 1).await.unwrap_err();
    assert!(error.to_string().contains("the new window has already ended"), "{error}");
}

#[tokio::test]
async fn client_reconnects_with_growing_pauses() {
    let impostor = Impostor::start(b"", true).await;
    let limiter = impostor.builder().timeout(SHORT).build().unwrap();
    let begin = Instant::now();
    let mut asked = 0;
    while begin.elapsed() < Duration::from_millis(1_500) || impostor.connections.load(Relaxed) < 4 {
        assert!(begin.elapsed() < TIMEOUT, "the client no longer reconnects");
        limiter.decide(b"key", 1).await.unwrap_err();
        asked += 1;
        sleep(Duration::from_millis(1)).await;
    }
    // The reconnect backoff starts at 5 to 10 ms, and doubles until it reaches 250 to 500 ms.
    let connections = impostor.connections.load(Relaxed);
    let most = 6 + begin.elapsed().as_millis() as usize / 250;
    assert!(connections <= most, "{connections} connections for {asked} requests, at most {most} expected");
}

#[tokio::test(start_paused = true)]
async fn requests_fail_with_busy_if_too_many_are_waiting() {
    const MAX_QUEUED: usize = 16 * 1024;
    let impostor = Impostor::start(b"", false).await;
    let limiter = impostor.builder().timeout(SHORT).build().unwrap();
    let checks: Vec<_> = (0..3 * MAX_QUEUED).map(|_| tokio::spawn(limiter.decide(b"key", 1))).collect();
    let (mut busy, mut timed_out) = (0, 0);
    for check in checks {
        match check.await.unwrap() {
            Err(MemcachedError::Busy { limit: MAX_QUEUED, .. }) => busy += 1,
            Err(MemcachedError::Timeout { .. }) => timed_out += 1,
            other => panic!("{other:?}"),
        }
    }
    // There are two queues of this size: one for unsent requests, and one for requests awaiting an answer.
    assert!(timed_out >= MAX_QUEUED && busy >= MAX_QUEUED, "{busy} busy, {timed_out} timed out");
}

#[tokio::test(start_paused = true)]
async fn each_request_has_its_own_timeout() {
    let impostor = Impostor::start(b"", false).await;
    let limiter = impostor.builder().timeout(SHORT).build().unwrap();
    // Virtual time stands still while a task is running.
    let connecting = async {
        while impostor.connections.load(Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
    };
    // The client sends the second request while the first one is still unanswered.
    tokio::join!(time_out(&limiter, 2), connecting);
}

/// Sends requests that must time out in time.
async fn time_out(limiter: &FixedWindow, count: usize) {
    for _ in 0..count {
        let (answer, took, late) = timed(SHORT, limiter.decide(b"key", 1)).await;
        let error = answer.unwrap_err();
        assert!(matches!(error, MemcachedError::Timeout { .. }), "{error:?}");
        assert!(took >= SHORT && !late, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_of_a_request_includes_connecting() {
    // A listener with a full queue does not answer further connection attempts.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let full = socket.listen(1).unwrap();
    let addr = full.local_addr().unwrap();
    let connect = || std::net::TcpStream::connect_timeout(&addr, Duration::from_millis(20));
    let held: Vec<_> = std::iter::from_fn(|| connect().ok()).take(16).collect();
    assert!(held.len() < 16, "could not fill the listener's backlog");
    let builder = FixedWindow::builder("api", Quota::per_minute(10)).server(addr.to_string()).timeout(SHORT);
    let limiter = builder.build().unwrap();
    time_out(&limiter, 3).await;
}

use tokio::{io::AsyncReadExt as _, net::TcpListener};

use super::*;

/// A timeout that is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test]
async fn next_connection_attempt_reuses_a_pending_dns_lookup() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (found, finds) = oneshot::channel();
    let mut connection = Connection {
        server: "cache.invalid:11211".into(),
        timeout: TIMEOUT,
        requests: mpsc::channel(1).1,
        failures: 0,
        lookup: Some(tokio::spawn(async move { Ok(finds.await.into_iter().collect()) })),
    };
    // Pause tokio's clock, so that the timeouts below take no real time.
    tokio::time::pause();
    for _ in 0..3 {
        assert_eq!(connection.connect().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
    tokio::time::resume();
    found.send(listener.local_addr().unwrap()).unwrap();
    connection.connect().await.unwrap();
    assert!(connection.lookup.is_none(), "the next connection starts a new lookup");
    connection.lookup = Some(tokio::spawn(async { Ok(Vec::new()) }));
    connection.connect().await.unwrap_err();
    assert!(connection.lookup.is_none(), "the result of a lookup is not used again");
}

#[tokio::test]
async fn answers_reach_the_right_callers_after_a_cancellation() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let link = Arc::new(Link::new(&listener.local_addr().unwrap().to_string(), TIMEOUT));
    let ask = |command: &'static str| {
        let link = Arc::clone(&link);
        tokio::spawn(async move { link.ask(command.into()).await })
    };
    for command in ["md a", "md b"] {
        tokio::select! {
            biased;
            _ = link.ask(command.into()) => panic!("answered before the connection was open"),
            () = std::future::ready(()) => {}
        }
    }
    let third = ask("md c");
    let fourth = ask("md d");
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut commands = [0; 27];
    stream.read_exact(&mut commands).await.unwrap();
    // `a` and `b` were both cancelled. Only `b` is skipped, because a connection always sends its first request.
    assert_eq!(&commands, b"md a O0\r\nmd c O1\r\nmd d O2\r\n");
    third.abort();
    assert!(third.await.unwrap_err().is_cancelled());
    stream.write_all(b"NF O0\r\nNF O1\r\nHD O2\r\n").await.unwrap();
    assert_eq!(fourth.await.unwrap().unwrap(), CommandReply::Done);
}

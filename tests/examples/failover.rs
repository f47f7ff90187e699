//! Tests the example `failover` with a real Redis server.

use peerlimit_testkit::{ports::free_port, servers::Server};

use crate::http::Replica;

#[tokio::test]
async fn failover_example_continues_the_count_without_redis() {
    let port = free_port();
    let args = ["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", ""];
    let mut redis = Server::start("redis-server", args, port);
    let url = format!("redis://{}/", redis.addr());
    let mut replica = Replica::start("failover", &["--redis", &url, "--gossip", "127.0.0.1:0"]);
    // On a busy machine, Redis may answer too late at first.
    let mut users = (0..600).map(|user| format!("/{user}"));
    let path = loop {
        let path = users.next().expect("Redis decides within a minute");
        if replica.read(&path, &[]).await.2 == "9 left, decided by redis\n" {
            break path;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    };
    redis.kill();
    for left in (0..9).rev() {
        assert_eq!(replica.read(&path, &[]).await.2, format!("{left} left, decided by cluster\n"));
    }
    assert_eq!(replica.read(&path, &[]).await.0, 429);
    assert!(replica.line().starts_with("Primary failed: "));
}

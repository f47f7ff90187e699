//! Charges and refunds in Redis whose futures are never polled.

use peerlimit::{Limiter, Quota, stores::redis::Redis};
use peerlimit_testkit::{ports::free_port, servers::Server, unawaited};

#[tokio::test]
async fn unawaited_charges_and_refunds_count_in_redis() {
    let port = free_port();
    let server =
        Server::start("redis-server", ["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", ""], port);
    let redis = Redis::builder(format!("redis://{}/", server.addr())).build().unwrap();
    for exact in unawaited::scopes(&Limiter::local(Quota::per_second(1))) {
        unawaited::assert_each_counts_once(&exact.stored_in(&redis), b"ann").await;
    }
}

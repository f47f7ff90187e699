//! Discovery by SRV records.

use std::sync::Arc;

use peerlimit::{CountsStatus, Limiter, Quota};
use peerlimit_testkit::wait_async::eventually;

use super::*;

fn serve(server: &DnsServer, targets: &[(&str, u16)], additionals: Vec<hickory_server::proto::rr::Record>) {
    let records = targets.iter().map(|(target, port)| service(SERVICE, target, *port));
    server.reply(SERVICE, RecordType::SRV, Reply::Records(records.collect(), additionals));
}

#[tokio::test]
async fn each_srv_target_is_returned_with_its_own_port() {
    let server = DnsServer::start().await;
    serve(&server, &[("a.test", 1001), ("b.test", 1002), ("b.test", 1003)], Vec::new());
    server.addresses("a.test", &["192.0.2.1", "2001:db8::1"]);
    server.addresses("b.test", &["192.0.2.2"]);
    assert_eq!(
        round(&services(&server)).await,
        addresses(&["192.0.2.1:1001", "192.0.2.2:1002", "192.0.2.2:1003", "[2001:db8::1]:1001"]),
    );
}

#[tokio::test]
async fn dns_answers_are_not_cached() {
    let server = DnsServer::start().await;
    let services = services(&server);
    assert_eq!(round(&services).await, []);
    server.addresses("a.test", &["192.0.2.1"]);
    serve(&server, &[("a.test", 1001)], Vec::new());
    assert_eq!(round(&services).await, addresses(&["192.0.2.1:1001"]));
    serve(&server, &[("a.test", 2002)], Vec::new());
    assert_eq!(round(&services).await, addresses(&["192.0.2.1:2002"]));
}

#[tokio::test]
async fn unresolvable_target_does_not_affect_other_targets() {
    for failure in [Reply::Code(ResponseCode::NXDomain), Reply::Code(ResponseCode::ServFail), Reply::Silence] {
        let server = DnsServer::start().await;
        serve(&server, &[("bad.test", 1000), ("a.test", 1001), ("b.test", 1002)], Vec::new());
        server.otherwise(failure.clone());
        server.addresses("a.test", &["192.0.2.1"]);
        server.addresses("b.test", &["2001:db8::2"]);
        let services = services(&server).timeout(Duration::from_secs(4));
        assert_eq!(round(&services).await, addresses(&["192.0.2.1:1001", "[2001:db8::2]:1002"]), "{failure:?}");
    }
}

#[tokio::test]
async fn addresses_in_the_srv_answer_are_not_looked_up_again() {
    let server = DnsServer::start().await;
    let mut additionals = records("a.test", &["192.0.2.1"]);
    additionals.extend(records("b.test", &["192.0.2.2"]));
    additionals.extend(records("unrelated.test", &["192.0.2.3"]));
    serve(&server, &[("a.test", 1001), ("b.test", 1002)], additionals);
    assert_eq!(round(&services(&server)).await, addresses(&["192.0.2.1:1001", "192.0.2.2:1002"]));
    // The resolver repeats a query whose answer is slow.
    let mut queries = server.asked();
    queries.dedup();
    assert_eq!(queries, [format!("{SERVICE} SRV")]);
}

#[tokio::test]
async fn missing_addresses_of_srv_targets_are_looked_up() {
    let server = DnsServer::start().await;
    let given = records("a.test", &["192.0.2.1", "2001:db8::1"]);
    serve(&server, &[("a.test", 1001), ("b.test", 1002)], given);
    server.addresses("b.test", &["192.0.2.2", "2001:db8::2"]);
    assert_eq!(
        round(&services(&server)).await,
        addresses(&["192.0.2.1:1001", "192.0.2.2:1002", "[2001:db8::1]:1001", "[2001:db8::2]:1002"]),
    );
}

#[tokio::test]
async fn discovery_fails_if_all_srv_target_lookups_fail() {
    let server = DnsServer::start().await;
    serve(&server, &[("a.test", 1001), ("b.test", 1002)], Vec::new());
    assert_eq!(round(&services(&server)).await, []);
    server.otherwise(Reply::Code(ResponseCode::ServFail));
    assert!(services(&server).timeout(SHORT_TIMEOUT).discover().await.is_err());
}

#[tokio::test]
async fn service_marked_as_unavailable_has_no_addresses() {
    let server = DnsServer::start().await;
    serve(&server, &[(".", 0)], Vec::new());
    assert_eq!(round(&services(&server)).await, []);
}

#[tokio::test]
async fn truncated_answer_is_fetched_over_tcp() {
    let server = DnsServer::start().await;
    let srv = vec![service(SERVICE, "a.test", 1001)];
    server.reply(SERVICE, RecordType::SRV, Reply::OverTcp(srv));
    server.addresses("a.test", &["192.0.2.1"]);
    assert_eq!(round(&services(&server)).await, addresses(&["192.0.2.1:1001"]));
}

#[tokio::test]
async fn failed_lookup_of_one_target_does_not_prove_a_new_cluster() {
    let (server, port) = (DnsServer::start().await, peerlimit_testkit::ports::free_port());
    serve(&server, &[("this.test", port), ("other.test", port)], records("this.test", &["127.0.0.1"]));
    server.otherwise(Reply::Code(ResponseCode::ServFail));
    let builder = Limiter::builder(Quota::per_day(1)).bind(([127, 0, 0, 1], port).into());
    let node = builder.discover(Arc::new(services(&server))).start().await.unwrap();
    let gives_reason = || node.health().problems.iter().any(|problem| problem.description.contains("discovery fails"));
    eventually("a reason, or no wait", || gives_reason() || node.counts_status() != CountsStatus::Awaited).await;
    assert_eq!(node.counts_status(), CountsStatus::Awaited);
    eventually("the node counts as isolated", || node.health().is_isolated()).await;
    server.otherwise(Reply::Code(ResponseCode::NXDomain));
    assert_eq!(timeout(LONG_TIMEOUT, node.wait_for_counts()).await, Ok(CountsStatus::Complete));
}

//! Discovery by A and AAAA records.

use super::*;

#[tokio::test]
async fn both_ipv4_and_ipv6_addresses_are_returned() {
    let server = DnsServer::start().await;
    server.addresses(NAME, &["192.0.2.1", "192.0.2.2", "2001:db8::1"]);
    assert_eq!(round(&peers(&server)).await, addresses(&["192.0.2.1:7946", "192.0.2.2:7946", "[2001:db8::1]:7946"]),);
}

#[tokio::test]
async fn dns_answers_are_not_cached() {
    let server = DnsServer::start().await;
    let peers = peers(&server);
    server.addresses(NAME, &["192.0.2.1"]);
    assert_eq!(round(&peers).await, addresses(&["192.0.2.1:7946"]));
    server.addresses(NAME, &["192.0.2.2", "2001:db8::2"]);
    assert_eq!(round(&peers).await, addresses(&["192.0.2.2:7946", "[2001:db8::2]:7946"]));
    server.addresses(NAME, &[]);
    assert_eq!(round(&peers).await, []);
}

#[tokio::test]
async fn name_without_addresses_is_not_an_error() {
    for code in [ResponseCode::NXDomain, ResponseCode::NoError] {
        let server = DnsServer::start().await;
        server.otherwise(Reply::Code(code));
        assert_eq!(round(&peers(&server)).await, [], "{code}");
    }
}

#[tokio::test]
async fn discovery_fails_if_all_queries_fail() {
    for failure in [Reply::Code(ResponseCode::ServFail), Reply::Code(ResponseCode::Refused), Reply::Silence] {
        let server = DnsServer::start().await;
        let peers = peers(&server).timeout(SHORT_TIMEOUT);
        server.otherwise(failure.clone());
        let error = peers.discover().await.expect_err(&format!("{failure:?}"));
        assert!(error.source().unwrap().to_string().starts_with("peers.test: "), "{error:?}");

        server.addresses(NAME, &["192.0.2.1"]);
        assert_eq!(round(&peers.timeout(LONG_TIMEOUT)).await, addresses(&["192.0.2.1:7946"]), "{failure:?}");
    }
}

#[tokio::test]
async fn failed_queries_are_repeated_within_the_timeout() {
    let server = DnsServer::start().await;
    server.otherwise(Reply::Code(ResponseCode::ServFail));
    let peers = peers(&server);
    let recovery = async {
        while server.asked().len() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        server.addresses(NAME, &["192.0.2.1"]);
    };
    let (found, ()) = tokio::join!(round(&peers), recovery);
    assert_eq!(found, addresses(&["192.0.2.1:7946"]));
}

#[tokio::test]
async fn discovery_succeeds_if_only_one_of_two_queries_fails() {
    let (v4, v6) = (("192.0.2.1", RecordType::A), ("2001:db8::1", RecordType::AAAA));
    let (fails, silent) = (Reply::Code(ResponseCode::ServFail), Reply::Silence);
    for ((found, given), (_, missing), failure) in [
        (v4, v6, fails.clone()),
        (v6, v4, fails),
        (v4, v6, silent.clone()),
        (v6, v4, silent),
        // If a name has only A records, some servers wrongly answer a query for AAAA records with "no such name".
        (v4, v6, Reply::Code(ResponseCode::NXDomain)),
    ] {
        let server = DnsServer::start().await;
        server.reply(NAME, given, Reply::Records(records(NAME, &[found]), Vec::new()));
        server.reply(NAME, missing, failure.clone());
        let round = peers(&server).timeout(Duration::from_secs(4)).discover().await;
        let expected = SocketAddr::new(found.parse().unwrap(), 7946);
        assert_eq!(round.unwrap(), [expected], "{given} with {failure:?}");
    }
}

#[tokio::test]
async fn addresses_found_before_the_timeout_are_returned() {
    let server = DnsServer::start().await;
    server.addresses(NAME, &["192.0.2.1"]);
    server.reply(NAME, RecordType::AAAA, Reply::Silence);
    let peers = peers(&server).timeout(Duration::from_secs(4));
    assert_eq!(round(&peers).await, addresses(&["192.0.2.1:7946"]));
}

#[tokio::test]
async fn truncated_answer_is_fetched_over_tcp() {
    let server = DnsServer::start().await;
    let many: Vec<String> = (1..=200).map(|n| format!("192.0.2.{n}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    server.reply(NAME, RecordType::A, Reply::OverTcp(records(NAME, &many)));
    server.reply(NAME, RecordType::AAAA, Reply::Code(ResponseCode::NoError));
    assert_eq!(round(&peers(&server)).await.len(), 200);
    assert!(server.asked().contains(&format!("{NAME} A tcp")));
}

#[tokio::test]
async fn dns_aliases_are_followed() {
    let server = DnsServer::start().await;
    let aliased = Reply::Records(vec![alias(NAME, "real.test")], Vec::new());
    server.reply(NAME, RecordType::A, aliased.clone());
    server.reply(NAME, RecordType::AAAA, aliased);
    server.addresses("real.test", &["192.0.2.1", "2001:db8::1"]);
    assert_eq!(round(&peers(&server)).await, addresses(&["192.0.2.1:7946", "[2001:db8::1]:7946"]));
}

#[tokio::test]
async fn next_name_server_is_queried_if_one_fails_or_is_silent() {
    let good = DnsServer::start().await;
    good.addresses(NAME, &["192.0.2.1"]);
    let peers = || peers(&good).timeout(Duration::from_secs(6));
    let mut rounds = JoinSet::new();
    for failure in [Reply::Code(ResponseCode::ServFail), Reply::Code(ResponseCode::Refused), Reply::Silence] {
        let failing = DnsServer::start().await;
        failing.otherwise(failure.clone());
        let peers = peers().name_servers([failing.address, failing.address, good.address]);
        rounds.spawn(async move { (round(&peers).await, failure, Some(failing)) });
    }
    // Nothing listens at this address: the servers of all tests are at 127.0.0.1.
    let closed = peers().name_servers(["127.0.0.99:9".parse().unwrap(), good.address]);
    rounds.spawn(async move { (round(&closed).await, Reply::Silence, None) });
    for (found, failure, _server) in rounds.join_all().await {
        assert_eq!(found, addresses(&["192.0.2.1:7946"]), "{failure:?}");
    }
}

#[tokio::test]
async fn discovery_times_out_if_no_name_server_answers() {
    let silent = DnsServer::start().await;
    silent.otherwise(Reply::Silence);
    let limit = Duration::from_secs(2);
    let peers = peers(&silent).name_servers([silent.address; 8]).timeout(limit);
    let outcome = timeout(limit * 3 / 2, peers.discover()).await;
    assert!(outcome.unwrap().is_err());
}

#[tokio::test]
async fn next_name_server_is_not_queried_if_the_name_does_not_exist() {
    let (first, second) = (DnsServer::start().await, DnsServer::start().await);
    second.addresses(NAME, &["192.0.2.1"]);
    let peers = peers(&first).name_servers([first.address, second.address]);
    assert_eq!(round(&peers).await, []);
    assert_eq!(second.asked(), [] as [String; 0]);
}

#[tokio::test]
async fn search_domains_are_ignored_if_name_servers_are_set() {
    let server = DnsServer::start().await;
    server.otherwise(Reply::Code(ResponseCode::NoError));
    round(&peers(&server)).await;
    let mut queries = server.asked();
    queries.sort();
    queries.dedup();
    assert_eq!(queries, [format!("{NAME} A"), format!("{NAME} AAAA")]);
}

#[tokio::test]
async fn discovery_rounds_can_run_concurrently() {
    let server = DnsServer::start().await;
    server.addresses(NAME, &["192.0.2.1"]);
    let peers = peers(&server);
    let (one, two) = tokio::join!(round(&peers), round(&peers));
    assert_eq!((one.len(), two.len()), (1, 1));
}

#[test]
fn errors_name_the_invalid_setting() {
    let server: SocketAddr = "127.0.0.1:53".parse().unwrap();
    let good = || DnsDiscoverer::new(NAME, 7946);
    assert!(good().validate().is_ok());
    for (discoverer, hint) in [
        (DnsDiscoverer::new("", 7946), r#"DNS name """#),
        (DnsDiscoverer::new("10.0.0.1", 7946), "10.0.0.1"),
        (DnsDiscoverer::new("::1", 7946), "::1"),
        (DnsDiscoverer::new("peers.test:7946", 7946), "peers.test:7946"),
        (DnsDiscoverer::new("two words", 7946), "two words"),
        (DnsDiscoverer::new(NAME, 0), "peer port"),
        (good().timeout(Duration::ZERO), "DNS timeout"),
        (good().timeout(Duration::MAX), "DNS timeout"),
        (good().name_servers([]), "number of name servers"),
        (good().name_servers([server; 9]), "number of name servers"),
        (good().name_servers(["127.0.0.1:0".parse().unwrap()]), "127.0.0.1:0"),
    ] {
        let error = discoverer.validate().expect_err(hint);
        assert!(matches!(error, DiscoverError::Invalid { .. }));
        assert!(error.to_string().contains(hint), "{error}");
    }
}

#[tokio::test]
async fn discovery_fails_if_the_dns_name_is_invalid() {
    let error = DnsDiscoverer::new("two words", 7946).discover().await.unwrap_err();
    assert!(matches!(error, DiscoverError::Invalid { .. }));
}

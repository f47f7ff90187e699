use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use hickory_resolver::system_conf::parse_resolv_conf;
use hickory_server::proto::op::ResponseCode;
use peerlimit_testkit::dns_server::{DnsServer, Reply, service};

use super::*;

/// Runs one round of discovery with the given lines of `resolv.conf`. Returns the addresses in ascending order.
async fn round(peers: &DnsDiscoverer, server: &DnsServer, conf: &str) -> Result<Vec<String>, NetError> {
    let (mut config, options) = parse_resolv_conf(format!("nameserver 127.0.0.1\n{conf}\n")).unwrap();
    for connection in &mut config.name_servers[0].connections {
        connection.port = server.address.port();
    }
    let (mut found, _) = peers.ask(config, options).await?;
    found.sort();
    Ok(found.iter().map(ToString::to_string).collect())
}

fn queried_names(server: &DnsServer) -> Vec<String> {
    let asked = server.asked();
    let mut names: Vec<_> = asked.iter().filter_map(|question| question.split(' ').next()).collect();
    names.dedup();
    names.into_iter().map(str::to_owned).collect()
}

#[tokio::test]
async fn search_domains_are_tried_in_order() {
    let server = DnsServer::start().await;
    server.addresses("peers.svc.two.test", &["192.0.2.1", "2001:db8::1"]);
    server.addresses("peers.svc.three.test", &["192.0.2.3"]);
    server.addresses("peers.svc", &["192.0.2.4"]);
    let conf = "search one.test two.test three.test\noptions ndots:5";
    let found = round(&DnsDiscoverer::new("peers.svc", 1), &server, conf).await;
    assert_eq!(found.unwrap(), ["192.0.2.1:1", "[2001:db8::1]:1"]);
    assert_eq!(queried_names(&server), ["peers.svc.one.test", "peers.svc.two.test"]);
}

#[tokio::test]
async fn search_domains_are_tried_last_if_the_name_has_enough_dots() {
    let server = DnsServer::start().await;
    server.addresses("peers.svc.one.test", &["192.0.2.1"]);
    let found = round(&DnsDiscoverer::new("peers.svc", 1), &server, "search one.test").await;
    assert_eq!(found.unwrap(), ["192.0.2.1:1"]);
    assert_eq!(queried_names(&server), ["peers.svc", "peers.svc.one.test"]);
}

#[tokio::test]
async fn trailing_dot_disables_search_domains() {
    let server = DnsServer::start().await;
    server.addresses("peers.svc.one.test", &["192.0.2.1"]);
    let found = round(&DnsDiscoverer::new("peers.svc.", 1), &server, "search one.test\noptions ndots:5").await;
    assert_eq!(found.unwrap(), [] as [&str; 0]);
    assert_eq!(queried_names(&server), ["peers.svc"]);
}

#[tokio::test]
async fn search_ends_at_the_first_domain_with_addresses() {
    let server = DnsServer::start().await;
    server.addresses("peers.one.test", &["192.0.2.1"]);
    server.addresses("peers.two.test", &["2001:db8::2"]);
    let found = round(&DnsDiscoverer::new("peers", 1), &server, "search one.test two.test").await;
    assert_eq!(found.unwrap(), ["192.0.2.1:1"]);
}

#[tokio::test]
async fn failed_query_is_an_error_unless_another_domain_has_addresses() {
    let server = DnsServer::start().await;
    let peers = DnsDiscoverer::new("peers", 1);
    for kind in [RecordType::A, RecordType::AAAA] {
        server.reply("peers.one.test", kind, Reply::Code(ResponseCode::ServFail));
    }
    assert!(round(&peers, &server, "search one.test two.test").await.is_err());
    server.addresses("peers.two.test", &["192.0.2.2"]);
    assert_eq!(round(&peers, &server, "search one.test two.test").await.unwrap(), ["192.0.2.2:1"]);
}

#[tokio::test]
async fn search_ends_after_a_timeout_even_if_another_error_follows() {
    let server = DnsServer::start().await;
    server.reply("peers.one.test", RecordType::A, Reply::Silence);
    server.reply("peers.one.test", RecordType::AAAA, Reply::Code(ResponseCode::ServFail));
    server.addresses("peers.two.test", &["192.0.2.2"]);
    let found = round(&DnsDiscoverer::new("peers", 1), &server, "search one.test two.test").await;
    assert!(matches!(found, Err(NetError::Timeout)), "{found:?}");
}

#[tokio::test]
async fn srv_lookup_uses_search_domains() {
    let server = DnsServer::start().await;
    let name = "_gossip._udp.peers.one.test";
    server.reply(name, RecordType::SRV, Reply::Records(vec![service(name, "a.test", 1001)], Vec::new()));
    server.addresses("a.test", &["192.0.2.1"]);
    let peers = DnsDiscoverer::srv("_gossip._udp.peers");
    let found = round(&peers, &server, "search one.test\noptions ndots:5").await;
    assert_eq!(found.unwrap(), ["192.0.2.1:1001"]);
}

/// Runs in a process of its own, because other tests set subscribers. It sends no query.
#[test]
fn system_configuration_is_read_without_touching_the_log() {
    const IS_CHILD: &str = "PEERLIMIT_ISOLATED";
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.args([std::thread::current().name().unwrap(), "--exact"]).env(IS_CHILD, "1").output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        return assert!(text.contains("ok. 1 passed"), "{text}");
    }
    let _depends_on_the_host = DnsDiscoverer::new("peers.test.", 1).configuration();
    assert!(!tracing::dispatcher::has_been_set(), "tracing no longer forwards its events to the crate `log`");

    static LINES: AtomicUsize = AtomicUsize::new(0);
    let count_line = || {
        LINES.fetch_add(1, Relaxed);
        std::io::sink()
    };
    tracing_subscriber::fmt().with_writer(count_line).init();
    let system = SystemConf::default();
    for (server, lines) in [("127.0.0.1", 1), ("127.0.0.1", 1), ("127.0.0.2", 2)] {
        let (config, _) = system.parse(format!("nonsense\nnameserver {server}\n").into_bytes()).unwrap();
        assert_eq!((config.name_servers()[0].ip.to_string().as_str(), LINES.load(Relaxed)), (server, lines));
    }
}

#[test]
fn system_configuration_may_have_what_the_c_library_accepts() {
    let parse = |text: &str| SystemConf::default().parse(text.into()).unwrap().0;
    let config =
        parse(&format!("nameserver 127.0.0.2\nsearch .corp.example {}.example other.example\n", "a".repeat(64)));
    assert_eq!(Vec::from_iter(config.search().iter().map(ToString::to_string)), ["corp.example", "other.example"]);
    assert_eq!(config.name_servers()[0].ip.to_string(), "127.0.0.2");
    assert_eq!(parse("search corp.example\n").name_servers()[0].ip.to_string(), "127.0.0.1");
}

//! Discovery with a real DNS server, and with the system's resolver.

mod dns_name;
mod nodes;
mod service_records;
mod static_list;

use std::{error::Error as _, net::SocketAddr, time::Duration};

use hickory_server::proto::{op::ResponseCode, rr::RecordType};
use peerlimit::{DiscoverError, Discoverer, DnsDiscoverer, StaticDiscoverer};
use peerlimit_testkit::dns_server::{DnsServer, Reply, alias, records, service};
use tokio::{task::JoinSet, time::timeout};

const NAME: &str = "peers.test";
const SERVICE: &str = "_gossip._udp.peers.test";

/// A timeout for discovery rounds and other waits, long enough for a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);
/// A short timeout, for tests that wait until discovery times out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(400);

fn peers(server: &DnsServer) -> DnsDiscoverer {
    DnsDiscoverer::new(NAME, 7946).name_servers([server.address]).timeout(LONG_TIMEOUT)
}

fn services(server: &DnsServer) -> DnsDiscoverer {
    DnsDiscoverer::srv(SERVICE).name_servers([server.address]).timeout(LONG_TIMEOUT)
}

/// Runs discovery once. Sorts the addresses, because DNS answers can arrive in any order.
async fn round(discoverer: &impl Discoverer) -> Vec<SocketAddr> {
    let mut found = discoverer.discover().await.unwrap();
    found.sort();
    found
}

fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

#[test]
fn discover_error_has_the_original_error_as_its_source() {
    let error = DiscoverError::new(std::io::Error::other("the catalog is closed"));
    let source = error.source().unwrap().downcast_ref::<std::io::Error>().unwrap();
    assert_eq!(source.to_string(), "the catalog is closed");
}

//! A DNS server for tests. A test defines the replies, and can change them at any time.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use hickory_server::{
    Server,
    net::{runtime::Time, xfer::Protocol},
    proto::{
        op::{Header, HeaderCounts, Metadata, ResponseCode},
        rr::{Name, RData, Record, RecordType, rdata},
    },
    server::{Request, RequestHandler, ResponseHandler, ResponseInfo},
    zone_handler::MessageResponseBuilder,
};
use tokio::net::{TcpListener, UdpSocket};

/// The reply to a DNS query.
#[derive(Clone, Debug)]
pub enum Reply {
    /// A reply with these answers and these additional records.
    Records(Vec<Record>, Vec<Record>),
    /// A reply with only a response code. `NoError` means that the name has no records of the requested type.
    Code(ResponseCode),
    /// No reply.
    Silence,
    /// A truncated reply over UDP, and these records over TCP.
    OverTcp(Vec<Record>),
}

/// The configured replies, and the queries received so far.
#[derive(Default)]
struct Script {
    replies: HashMap<(String, RecordType), Reply>,
    otherwise: Option<Reply>,
    asked: Vec<(String, RecordType, Protocol)>,
}

/// A running server. Dropping this value stops the server.
pub struct DnsServer {
    pub address: SocketAddr,
    script: Arc<Mutex<Script>>,
    _server: Server<Handler>,
}

impl DnsServer {
    /// Starts a server on loopback. At first, no names exist.
    pub async fn start() -> Self {
        let (udp, tcp) = loop {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            // The system picks the TCP port. If the UDP port with the same number is in use, try another one.
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (udp, tcp);
            }
        };
        Self::serve(udp, tcp)
    }

    /// Starts a server on these sockets. At first, no names exist. Must be called within a tokio runtime.
    pub fn serve(udp: UdpSocket, tcp: TcpListener) -> Self {
        let address = udp.local_addr().unwrap();
        let script = Arc::new(Mutex::new(Script::default()));
        let mut server = Server::new(Handler(Arc::clone(&script)));
        server.register_socket(udp);
        server.register_listener(tcp, Duration::from_secs(10), 64);
        Self { address, script, _server: server }
    }

    /// Sets the reply for a name and record type. The name must be fully qualified, without the trailing dot.
    pub fn reply(&self, name: &str, kind: RecordType, reply: Reply) {
        self.script().replies.insert((name.to_owned(), kind), reply);
    }

    /// Sets the A and AAAA records of a name. If there are no addresses of one type, its queries get an empty reply.
    pub fn addresses(&self, name: &str, ips: &[&str]) {
        for kind in [RecordType::A, RecordType::AAAA] {
            let records = records(name, ips);
            let records = records.into_iter().filter(|r| r.record_type() == kind);
            self.reply(name, kind, Reply::Records(records.collect(), Vec::new()));
        }
    }

    /// Sets the fallback reply for unconfigured queries. Default: the name does not exist (NXDOMAIN).
    pub fn otherwise(&self, reply: Reply) {
        self.script().otherwise = Some(reply);
    }

    /// Returns all queries received, in order, including duplicates. The format is `name type`, or `name type tcp` for
    /// queries over TCP.
    pub fn asked(&self) -> Vec<String> {
        let script = self.script();
        let asked = script.asked.iter().map(|(name, kind, protocol)| match protocol {
            Protocol::Udp => format!("{name} {kind}"),
            _ => format!("{name} {kind} tcp"),
        });
        asked.collect()
    }

    fn script(&self) -> MutexGuard<'_, Script> {
        self.script.lock().unwrap()
    }
}

/// Returns an A or AAAA record for each address.
pub fn records(name: &str, ips: &[&str]) -> Vec<Record> {
    let data = ips.iter().map(|ip| match ip.parse().unwrap() {
        IpAddr::V4(ip) => RData::A(ip.into()),
        IpAddr::V6(ip) => RData::AAAA(ip.into()),
    });
    data.map(|data| record(name, data)).collect()
}

/// Returns an SRV record.
pub fn service(name: &str, target: &str, port: u16) -> Record {
    record(name, RData::SRV(rdata::SRV::new(0, 0, port, complete(target))))
}

/// Returns a CNAME record.
pub fn alias(name: &str, target: &str) -> Record {
    record(name, RData::CNAME(rdata::CNAME(complete(target))))
}

/// Returns a record with a TTL of one day. The TTL is long so that tests fail if the library caches DNS replies.
fn record(name: &str, data: RData) -> Record {
    Record::from_rdata(complete(name), 86_400, data)
}

fn complete(name: &str) -> Name {
    let mut name = Name::from_ascii(name).unwrap();
    name.set_fqdn(true);
    name
}

struct Handler(Arc<Mutex<Script>>);

impl Handler {
    fn reply_to(&self, request: &Request) -> Reply {
        let query = request.request_info().unwrap().query;
        let name = query.name().to_string().trim_end_matches('.').to_owned();
        let kind = query.query_type();
        let mut script = self.0.lock().unwrap();
        script.asked.push((name.clone(), kind, request.protocol()));
        let reply = script.replies.get(&(name, kind)).or(script.otherwise.as_ref());
        reply.cloned().unwrap_or(Reply::Code(ResponseCode::NXDomain))
    }
}

#[async_trait::async_trait]
impl RequestHandler for Handler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut response_handle: R,
    ) -> ResponseInfo {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        let over_udp = request.protocol() == Protocol::Udp;
        let (answers, additionals) = match self.reply_to(request) {
            Reply::Records(answers, additionals) => (answers, additionals),
            Reply::OverTcp(answers) if !over_udp => (answers, Vec::new()),
            Reply::OverTcp(_) => {
                metadata.truncation = true;
                (Vec::new(), Vec::new())
            }
            Reply::Code(code) => {
                metadata.response_code = code;
                (Vec::new(), Vec::new())
            }
            Reply::Silence => {
                let counts = HeaderCounts::default();
                return Header { metadata, counts }.into();
            }
        };
        let response =
            MessageResponseBuilder::from_message_request(request).build(metadata, &answers, &[], &[], &additionals);
        response_handle.send_response(response).await.unwrap()
    }
}

//! A gateway on three processes, which sells tokens with the streaming handler of the guide's page "Costs".

use std::{
    env,
    ops::RangeInclusive,
    thread,
    time::{Duration, Instant},
};

use peerlimit_testkit::{
    gateway::{Kind, QUOTA},
    streams::PIECE,
    wait::{DEADLINE, eventually},
};

use super::host::{Host, Process};

/// The program. For each kind of scope, it has paths such as `/Exact/answer`, `/Exact/used/ann` and `/Exact/take/ann/7`.
mod service {
    use std::{env, fs, time::Duration};

    use axum::{
        Router,
        extract::Path,
        routing::{get, post},
    };
    use peerlimit::{Limiter, Quota, Secrets, StaticDiscoverer, http::RateLimitLayer};
    use peerlimit_testkit::{
        gateway::{Kind, by_customer},
        streams::{GAP, PIECE},
    };
    use tokio::{net::TcpListener, time::sleep};

    include!("../../api/http/metered/printed/answer.rs");

    /// Returns an answer that outlasts the test. It does not begin while the file `wait` exists.
    async fn ask_model(_prompt: String) -> std::io::Result<impl Stream<Item = &'static str> + Unpin> {
        while fs::exists("wait")? {
            sleep(GAP).await;
        }
        Ok(Box::pin(tokio_stream::StreamExt::throttle(stream::repeat("token").take(30_000), GAP)))
    }

    #[tokio::main]
    pub(super) async fn run(node: &str) {
        tracing_subscriber::fmt().init();
        let mut builder = Limiter::builder(Quota::REFUSE_ALL)
            .bind(format!("10.0.0.1:794{node}").parse().unwrap())
            .discover(StaticDiscoverer::new(["10.0.0.1:7940", "10.0.0.1:7941", "10.0.0.1:7942"]))
            .secret(Secrets::parse(&fs::read_to_string("secret").unwrap()).unwrap())
            .digest_secret(fs::read_to_string("digest").unwrap())
            .snapshot_file(format!("{node}.counts"));
        if env::var_os("PATIENT_RECALLS").is_some() {
            // A recall then outlasts a stall of a busy machine.
            builder = builder.sync_interval(Duration::from_secs(1));
        }
        let limiter = builder.start_on_thread().unwrap();
        let mut app = Router::new();
        for kind in Kind::ALL {
            let (tokens, same) = (kind.handle(&limiter), kind.handle(&limiter));
            let layer = RateLimitLayer::limits(by_customer(tokens.clone()).meter(|_| PIECE));
            let used = async move |Path(customer): Path<String>| tokens.usage(customer).await.unwrap().used.to_string();
            let take = async move |Path((customer, cost)): Path<(String, u64)>| {
                same.check_n(customer, cost).await.unwrap().allowed.to_string()
            };
            let routes = Router::new().route("/answer", post(answer).layer(layer));
            let routes = routes.route("/used/{customer}", get(used)).route("/take/{customer}/{cost}", get(take));
            app = app.nest(&format!("/{kind:?}"), routes);
        }
        let serve = async |stop| {
            axum::serve(TcpListener::bind(format!("0.0.0.0:808{node}")).await?, app).with_graceful_shutdown(stop).await
        };
        limiter.run(Duration::from_millis(300), serve).await.unwrap();
    }
}

/// The cost of the prompt `say hello`.
const PROMPT: u64 = 2;

/// A client that hangs up in its second piece, and prints all that it has got. Its arguments are a port, a path and a customer.
const HANG_UP: &str = r#"
import socket, sys
port, path, customer = sys.argv[1:]
client = socket.create_connection(("127.0.0.1", int(port)))
client.sendall(f"POST {path} HTTP/1.1\r\nhost: a\r\ncustomer: {customer}\r\ncontent-length: 9\r\n\r\nsay hello".encode())
received = b""
while received.count(b"data: token") < 60:
    received += client.recv(4096) or sys.exit("the stream has ended")
client.shutdown(socket.SHUT_WR)
print((received + client.makefile("rb").read()).decode())
"#;

/// A customer with one request.
struct Stream {
    kind: Kind,
    customer: String,
    client: Process,
}

impl Stream {
    fn tokens(&self) -> u64 {
        self.client.output().matches("data: token\n").count() as u64
    }
}

/// A host, and all gateways that it has started.
struct Cluster {
    host: Host,
    settings: &'static str,
    nodes: Vec<Process>,
}

impl Cluster {
    /// Starts three nodes, and runs `test`. In such a node, which is the test program too, runs the service instead.
    fn with(settings: &'static str, test: impl FnOnce(Self)) {
        if let Ok(node) = env::var("PEERLIMIT_GATEWAY") {
            return service::run(&node);
        }
        let mut cluster = Self { host: Host::new(), settings, nodes: Vec::new() };
        cluster.host.run("openssl rand -hex 32 >digest; openssl rand -hex 32 >secret");
        (0..3).for_each(|node| cluster.start(node));
        test(cluster);
    }

    fn start(&mut self, node: u16) {
        let (id, test) = (std::process::id(), thread::current().name().unwrap().to_owned());
        let script =
            format!("{} PEERLIMIT_GATEWAY={node} exec /proc/{id}/exe --exact --nocapture {test}", self.settings);
        self.nodes.push(self.host.serve(&script, 8080 + node));
    }

    fn open(&self, node: u16, kind: Kind, customer: String) -> Stream {
        let url = format!("localhost:808{node}/{kind:?}/answer");
        let client = self.host.start(&format!("exec curl -sN -H 'customer: {customer}' -d 'say hello' {url}"));
        Stream { kind, customer, client }
    }

    /// Opens two streams for each kind of scope, and waits until they run.
    fn open_streams(&self, node: u16, round: &str) -> Vec<Stream> {
        let open = |kind, number| self.open(node, kind, format!("{round}-{node}-{number}"));
        let streams = Vec::from_iter(Kind::ALL.into_iter().flat_map(|kind| [open(kind, 0), open(kind, 1)]));
        streams.iter().for_each(|stream| stream.client.wait_for_output("data: token"));
        streams
    }

    fn used(&self, node: u16, kind: Kind, customer: &str) -> u64 {
        self.host.run(&format!("curl -sS localhost:808{node}/{kind:?}/used/{customer}")).parse().unwrap()
    }

    /// Waits until the count of each ended stream differs from its cost by at most `most`, on each of these nodes.
    fn assert_counts(&self, streams: &[Stream], nodes: RangeInclusive<u16>, most: u64) {
        let mut costs = Vec::new();
        for stream @ Stream { kind, customer, .. } in streams {
            let url = |node| format!("localhost:808{node}/{kind:?}/used/{customer}");
            costs.extend(nodes.clone().map(|node| (url(node), PROMPT + stream.tokens())));
        }
        let (urls, began) = (Vec::from_iter(costs.iter().map(|(url, _)| &**url)).join(" "), Instant::now());
        loop {
            let counts = self.host.run(&format!("curl -sS -w '\\n' {urls}"));
            let counts = Vec::from_iter(counts.lines().map(|count| count.parse::<u64>().unwrap()));
            assert_eq!(counts.len(), costs.len());
            let wrong =
                Vec::from_iter(costs.iter().zip(counts).filter(|((_, cost), count)| count.abs_diff(*cost) > most));
            if wrong.is_empty() {
                return;
            }
            let logs = String::from_iter(self.nodes.iter().map(Process::output));
            assert!(began.elapsed() < DEADLINE, "costs and counts: {wrong:#?}\n{logs}");
            thread::sleep(Duration::from_millis(200));
        }
    }
}

fn assert_cut_off(streams: &mut [Stream]) {
    for Stream { customer, client, .. } in streams {
        assert!(!client.wait().success(), "the answer for {customer} looks complete");
    }
}

#[test]
fn twenty_streams_get_exactly_the_rest_of_the_month() {
    const REST: u64 = 1_537;
    Cluster::with("PATIENT_RECALLS=1", |cluster| {
        for kind in [Kind::Exact, Kind::MostlyLocal] {
            let before = QUOTA.burst_size() - REST;
            assert_eq!(
                cluster.host.run(&format!("touch wait; curl -sS localhost:8080/{kind:?}/take/ann/{before}")),
                "true"
            );
            let mut streams = Vec::from_iter((0..20).map(|number| cluster.open(number % 3, kind, "ann".into())));
            eventually("each stream holds a piece", || cluster.used(1, kind, "ann") == before + 20 * PIECE);
            cluster.host.run("rm wait");
            for stream in &mut streams {
                assert!(stream.client.wait().success() && stream.client.output().contains("event: refused"));
            }
            assert_eq!(streams.iter().map(|stream| PROMPT + stream.tokens()).sum::<u64>(), REST, "{kind:?}");
            eventually("the month is spent", || cluster.used(2, kind, "ann") == QUOTA.burst_size());
        }
    });
}

#[test]
fn hang_ups_cost_their_tokens_and_a_killed_node_at_most_one_piece_more() {
    Cluster::with("", |mut cluster| {
        let hang_up = |node, kind| {
            let customer = format!("leaves-{node}");
            let script = format!("exec python3 -c '{HANG_UP}' 808{node} /{kind:?}/answer {customer}");
            Stream { kind, customer, client: cluster.host.start(&script) }
        };
        let mut killed = cluster.open_streams(0, "killed");
        let mut left = Vec::from_iter((0..3).flat_map(|node| Kind::ALL.map(|kind| hang_up(node, kind))));
        for Stream { client, .. } in &mut left {
            assert!(client.wait().success(), "{}", client.output());
        }
        cluster.assert_counts(&left, 0..=2, 0);

        cluster.nodes[0].signal("KILL");
        assert_cut_off(&mut killed);
        cluster.assert_counts(&killed, 1..=2, PIECE);
    });
}

#[test]
fn open_streams_cost_their_tokens_through_a_rolling_deploy_and_a_stop_of_all_nodes() {
    Cluster::with("", |mut cluster| {
        let mut streams = Vec::from_iter((0..3).flat_map(|node| cluster.open_streams(node, "old")));
        let mut newer = Vec::new();
        for node in 0..3 {
            cluster.nodes[usize::from(node)].stop("TERM");
            cluster.start(node);
            newer.extend(cluster.open_streams(node, "new"));
        }
        assert_cut_off(&mut streams);
        cluster.assert_counts(&streams, 0..=2, 0);

        cluster.nodes[3..].iter_mut().for_each(|node| node.signal("TERM"));
        assert!(cluster.nodes[3..].iter_mut().all(|node| node.wait().success()));
        (0..3).for_each(|node| cluster.start(node));
        streams.extend(newer);
        assert_cut_off(&mut streams);
        cluster.assert_counts(&streams, 0..=2, 0);
    });
}

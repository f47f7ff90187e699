//! A gateway on three processes, which sells tokens with the streaming handler of the guide's page "Costs".

use std::{
    env, thread,
    time::{Duration, Instant},
};

use peerlimit_testkit::{gateway::Kind, wait::DEADLINE};

use super::host::{Host, Process};

/// The program. For each kind of scope, it has paths such as `/Exact/answer` and `/Exact/used/ann`.
mod service {
    use std::time::Duration;

    use axum::{Router, extract::Path, routing::get};
    use peerlimit::{Limiter, Quota, Secrets, StaticDiscoverer};
    use peerlimit_testkit::gateway::{Kind, metering};
    use tokio::net::TcpListener;

    include!("../../api/http/metered/printed/answer.rs");

    /// Returns an answer that outlasts the test.
    async fn ask_model() -> io::Result<impl Stream<Item = &'static str>> {
        Ok(tokio_stream::iter(std::iter::repeat_n("token", 30_000)).throttle(Duration::from_millis(20)))
    }

    #[tokio::main]
    pub(super) async fn run(node: &str) {
        tracing_subscriber::fmt().init();
        let limiter = Limiter::builder(Quota::REFUSE_ALL)
            .bind(format!("10.0.0.1:794{node}").parse().unwrap())
            .discover(StaticDiscoverer::new(["10.0.0.1:7940", "10.0.0.1:7941", "10.0.0.1:7942"]))
            .secret(Secrets::parse(&std::fs::read_to_string("secret").unwrap()).unwrap())
            .digest_secret(std::fs::read_to_string("digest").unwrap())
            .snapshot_file(format!("{node}.counts"))
            .start_on_thread()
            .unwrap();
        let mut app = Router::new();
        for kind in Kind::ALL {
            let tokens = kind.handle(&limiter);
            app = app.route(&format!("/{kind:?}/answer"), get(answer).layer(metering(tokens.clone())));
            let used = async move |Path(customer): Path<String>| tokens.usage(customer).await.unwrap().used.to_string();
            app = app.route(&format!("/{kind:?}/used/{{customer}}"), get(used));
        }
        let serve = async |stop| {
            axum::serve(TcpListener::bind(format!("0.0.0.0:808{node}")).await?, app).with_graceful_shutdown(stop).await
        };
        limiter.run(Duration::from_millis(300), serve).await.unwrap();
    }
}

/// A customer with one request.
struct Stream {
    kind: Kind,
    customer: String,
    curl: Process,
}

/// Opens two streams for each kind of scope, and waits until they run.
fn open_streams(host: &Host, node: u16, round: &str) -> Vec<Stream> {
    let open = |kind, number| {
        let customer = format!("{round}-{node}-{number}");
        let curl = host.start(&format!("exec curl -sN -H 'customer: {customer}' localhost:808{node}/{kind:?}/answer"));
        Stream { kind, customer, curl }
    };
    let streams = Vec::from_iter(Kind::ALL.into_iter().flat_map(|kind| [open(kind, 0), open(kind, 1)]));
    streams.iter().for_each(|stream| stream.curl.wait_for_output("data: token"));
    streams
}

/// Waits until each node counts exactly the tokens that the streams have delivered before they were cut off.
fn assert_counts(host: &Host, streams: &mut [Stream], nodes: &[Process]) {
    let mut urls = String::new();
    let mut delivered = String::new();
    for Stream { kind, customer, curl } in streams {
        assert!(!curl.wait().success(), "the answer for {customer} looks complete");
        for port in 8080..=8082 {
            let url = format!("http://localhost:{port}/{kind:?}/used/{customer}");
            delivered += &format!("{} {url}\n", curl.output().matches("data: token\n").count());
            urls += &format!(" {url}");
        }
    }
    let began = Instant::now();
    loop {
        let counted = host.run(&format!("curl -sS -w ' %{{url}}\\n' {urls}"));
        if counted == delivered {
            return;
        }
        let wrong = Vec::from_iter(counted.lines().zip(delivered.lines()).filter(|(counted, sent)| counted != sent));
        let logs = String::from_iter(nodes.iter().map(Process::output));
        assert!(began.elapsed() < DEADLINE, "counted and delivered: {wrong:#?}\n{logs}");
        thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn open_streams_cost_their_tokens_through_a_rolling_deploy_and_a_stop_of_all_nodes() {
    // The test program starts itself as the service.
    if let Ok(node) = env::var("PEERLIMIT_GATEWAY") {
        return service::run(&node);
    }
    let (host, test) = (Host::new(), thread::current().name().unwrap().to_owned());
    host.run("openssl rand -hex 32 >digest; openssl rand -hex 32 >secret");
    let start = |node: u16| {
        let program = format!("/proc/{}/exe --exact --nocapture {test}", std::process::id());
        host.serve(&format!("PEERLIMIT_GATEWAY={node} exec {program}"), 8080 + node)
    };
    let mut nodes = Vec::from([0, 1, 2].map(start));

    let mut streams = Vec::from_iter((0..3).flat_map(|node| open_streams(&host, node, "old")));
    let mut newer = Vec::new();
    for node in 0..3 {
        nodes[usize::from(node)].stop("TERM");
        nodes.push(start(node));
        newer.extend(open_streams(&host, node, "new"));
    }
    assert_counts(&host, &mut streams, &nodes);

    nodes[3..].iter_mut().for_each(|node| node.signal("TERM"));
    assert!(nodes[3..].iter_mut().all(|node| node.wait().success()));
    nodes.extend([0, 1, 2].map(start));
    streams.extend(newer);
    assert_counts(&host, &mut streams, &nodes);
}

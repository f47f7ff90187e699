//! Tests of the examples `axum`, `client`, `tokens` and `tonic`.

use std::{
    io::{BufRead as _, BufReader, Read as _},
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Method, Request};
use http_body_util::{BodyExt as _, Empty};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use peerlimit_testkit::examples::example;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::{Code, client::Grpc, transport::Endpoint};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_prost::ProstCodec;
use tonic_types::StatusExt as _;
use tower::ServiceExt as _;

fn start(name: &str, args: &[&str]) -> Child {
    command(name, args).spawn().unwrap()
}

fn command(name: &str, args: &[&str]) -> Command {
    let mut command = Command::new(example(name));
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped());
    command
}

/// A running server example. Dropping it kills the process.
pub(crate) struct Replica {
    process: Child,
    output: BufReader<ChildStdout>,
    pub(crate) listen: String,
}

impl Replica {
    pub(crate) fn start(name: &str, args: &[&str]) -> Self {
        Self::start_with_log(name, args, Stdio::inherit())
    }

    pub(crate) fn start_with_log(name: &str, args: &[&str], log: impl Into<Stdio>) -> Self {
        let mut process = command(name, &[&["--listen", "127.0.0.1:0"], args].concat()).stderr(log).spawn().unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        let listen =
            line.trim().strip_prefix("listening on ").unwrap_or_else(|| panic!("unexpected first line {line:?}"));
        Self { listen: listen.into(), process, output }
    }

    async fn ask(&self, path: &str, fields: &[(&str, &str)]) -> (u16, HeaderMap) {
        let (status, headers, _) = self.read(path, fields).await;
        (status, headers)
    }

    pub(crate) async fn read(&self, path: &str, fields: &[(&str, &str)]) -> (u16, HeaderMap, String) {
        self.send("GET", path, fields).await
    }

    /// Returns the next line of the output.
    pub(crate) fn line(&mut self) -> String {
        (&mut self.output).lines().next().expect("a line").unwrap()
    }

    pub(crate) async fn send(&self, method: &str, path: &str, fields: &[(&str, &str)]) -> (u16, HeaderMap, String) {
        let client = Client::builder(TokioExecutor::new()).build_http();
        let mut request = Request::builder().method(method).uri(format!("http://{}{path}", self.listen));
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        let response = client.request(request.body(Empty::<Bytes>::new()).unwrap()).await.expect("a response");
        let (head, body) = response.into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        (head.status.as_u16(), head.headers, String::from_utf8(body.to_vec()).unwrap())
    }

    /// Interrupts the process, as Ctrl-C does. Returns the rest of its output.
    fn end(mut self) -> String {
        assert!(Command::new("kill").args(["-s", "INT", &self.process.id().to_string()]).status().unwrap().success());
        let mut rest = String::new();
        self.output.read_to_string(&mut rest).unwrap();
        assert!(self.process.wait().unwrap().success());
        rest
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        // Ignore an error of `kill`: the process may already have exited.
        let _ended = self.process.kill();
        let _status = self.process.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn axum_example_ignores_forged_addresses() {
    let replica = Replica::start("axum", &["--gossip", "127.0.0.1:0"]);
    for (host, expected) in [200, 200, 200, 200, 200, 429].into_iter().enumerate() {
        assert_eq!(replica.ask("/catalogue", &[("x-forwarded-for", &format!("192.0.2.{host}"))]).await.0, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn axum_example_limits_by_plan_and_address() {
    let replica = Replica::start("axum", &["--gossip", "127.0.0.1:0", "--proxy", "127.0.0.1"]);
    let search = async |token: &'static str, from: &'static str| {
        replica.ask("/search", &[("authorization", token), ("x-forwarded-for", from)]).await
    };
    for _ in 0..5 {
        assert_eq!(search("Bearer free-ann", "192.0.2.1").await.0, 200);
    }
    let (status, fields) = search("Bearer free-ann", "192.0.2.1").await;
    assert_eq!(status, 429);
    assert!(fields.contains_key("retry-after") && fields.contains_key("x-ratelimit-limit"), "{fields:?}");
    assert_eq!([&fields["x-ratelimit-limit"], &fields["x-ratelimit-remaining"]], ["5", "0"]);
    let policies: Vec<_> = fields.get_all("ratelimit-policy").iter().map(|value| value.to_str().unwrap()).collect();
    assert!(policies.join(", ").contains("\"users\"") && policies.join(", ").contains("\"default\""), "{policies:?}");
    assert_eq!(search("Bearer free-bob", "192.0.2.2").await.0, 200, "each user has a separate bucket");
    let (status, fields) = search("Bearer paid-eve", "192.0.2.3").await;
    assert_eq!((status, fields["ratelimit-policy"].to_str().unwrap()), (200, "\"users/paid\";q=50;w=60"));
    assert_eq!(search("Bearer leaked", "192.0.2.3").await.0, 403);
    assert_eq!(search("Bearer paid-invented", "192.0.2.3").await.0, 401);
    for (token, expected) in [("free-ann", 200), ("free-ann", 429), ("free-bob", 200), ("invented", 401)] {
        let fields = [("authorization", &*format!("Bearer {token}")), ("x-forwarded-for", "192.0.2.5")];
        assert_eq!(replica.send("POST", "/voucher", &fields).await.0, expected, "{token}");
    }
    for download in 1..=6 {
        let (status, fields) = replica.ask("/catalogue", &[("x-forwarded-for", "192.0.2.4")]).await;
        let wait = fields.get("retry-after").map(|wait| wait.to_str().unwrap().parse::<u32>().unwrap());
        if download <= 5 {
            assert_eq!((status, wait), (200, None));
        } else {
            assert_eq!(status, 429);
            // A sliding window returns its permits up to 90 s late, and a lockout adds one second to that wait.
            assert!(matches!(wait, Some(900..=991)), "{wait:?}");
        }
        assert_eq!(fields["x-ratelimit-remaining"], 5_u32.saturating_sub(download).to_string());
    }
    assert_eq!(replica.ask("/search", &[]).await.0, 401, "a search needs a token");
    let mut refused = 0;
    for _ in 0..60 {
        refused += u32::from(replica.ask("/", &[("x-forwarded-for", "192.0.2.9")]).await.0 == 429);
    }
    assert!(refused > 0, "none of 60 requests from one address was refused");
    for _ in 0..60 {
        let (status, fields, figures) = replica.read("/metrics", &[("x-forwarded-for", "192.0.2.9")]).await;
        assert_eq!((status, fields.contains_key("ratelimit")), (200, false), "/metrics is not limited");
        assert!(figures.contains("\nsearches_total{policy=\"users\"} 6\n"), "{figures}");
    }
    let of_limiter = async || {
        let (_, _, figures) = replica.read("/metrics", &[]).await;
        let counts =
            |line: &&str| line.starts_with("peerlimit_decisions_total{") && line.contains("outcome=\"refused\"");
        let has_ban = figures.lines().any(|line| line.starts_with("peerlimit_bans{") && line.ends_with(" 1"));
        has_ban && figures.lines().filter(counts).any(|line| !line.ends_with(" 0"))
    };
    // Wait for the metrics, because the limiter reports them only once a second.
    let mut reports = false;
    for _ in 0..400 {
        reports = of_limiter().await;
        if reports {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(reports, "/metrics never reported the refused requests and the lockout");
    assert_eq!(replica.end(), "closed\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tonic_example_reports_the_retry_delay_and_limits_no_probe() {
    let replica = Replica::start("tonic", &["--gossip", "127.0.0.1:0"]);
    let channel =
        Endpoint::from_shared(format!("http://{}", replica.listen)).unwrap().connect().await.expect("connects");
    let mut probes = HealthClient::new(channel.clone());
    let call = async |method: &str, http_method: Method| {
        let mut client = Grpc::new(channel.clone().map_request(move |mut call: Request<tonic::body::Body>| {
            if http_method == Method::OPTIONS {
                call.headers_mut().remove("content-type");
                call.headers_mut().insert("origin", "https://example.com".parse().unwrap());
                call.headers_mut().insert("access-control-request-method", "POST".parse().unwrap());
            }
            *call.method_mut() = http_method.clone();
            call
        }));
        client.ready().await.unwrap();
        let path = format!("/example.Greeter/{method}").parse().unwrap();
        client.unary(tonic::Request::new("Ann".to_owned()), path, ProstCodec::<String, String>::default()).await
    };
    let posing = call("Greet", Method::OPTIONS).await.unwrap();
    assert!(posing.metadata().contains_key("ratelimit"), "a call that poses as a preflight must count");
    // The burst is five, but a slow machine may get more calls through, because the bucket refills during the loop.
    let mut passed = 1;
    let refused = loop {
        match call("Greet", Method::POST).await {
            Ok(answer) => {
                assert!(answer.metadata().contains_key("ratelimit"), "{answer:?}");
                assert_eq!(answer.get_ref(), "Hello, Ann");
                passed += 1;
                assert!(passed < 1_000, "no limit");
            }
            Err(status) => break status,
        }
    };
    assert!(passed >= 5, "{passed} calls passed");
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");
    let wait = refused.get_details_retry_info().and_then(|info| info.retry_delay).expect("how long to wait");
    assert!(!wait.is_zero() && wait.as_millis() <= 2_000, "{wait:?}");
    tokio::time::sleep(wait).await;
    assert!(call("Greet", Method::POST).await.is_ok(), "the call passes after the reported delay");
    let stream = call("GreetOften", Method::POST).await.expect_err("a stream costs three permits");
    let longer = stream.get_details_retry_info().and_then(|info| info.retry_delay).expect("how long to wait");
    assert!(longer.as_millis() > 2_000, "{longer:?} would refill only one permit");
    for _ in 0..20 {
        let probe = probes.check(HealthCheckRequest::default()).await.expect("a spent client passes its probes");
        assert!(!probe.metadata().contains_key("ratelimit"));
    }
    drop((probes, channel));
    assert_eq!(replica.end(), "closed\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_example_charges_only_streamed_tokens() {
    let replica = Replica::start("tokens", &[]);
    let left = async |user: &'static str| -> u64 {
        let (status, _, left) = replica.read("/left", &[("authorization", user)]).await;
        assert_eq!(status, 200);
        left.trim().parse().unwrap()
    };
    let (status, _, body) = replica.read("/answer?tokens=40", &[("authorization", "Bearer ann")]).await;
    assert_eq!((status, body.matches("data: token ").count()), (200, 40));
    assert_eq!(left("Bearer ann").await, 9_960);
    assert_eq!(replica.ask("/answer", &[("authorization", "Bearer invented")]).await.0, 401);
    assert_eq!(replica.read("/answer?tokens=0", &[("authorization", "Bearer ann")]).await.0, 200);
    assert_eq!(left("Bearer ann").await, 9_960, "an empty answer should cost nothing");
    let post = Request::post(format!("http://{}/answer", replica.listen)).header("authorization", "Bearer ann");
    let client = Client::builder(TokioExecutor::new()).build_http();
    assert_eq!(client.request(post.body(Empty::<Bytes>::new()).unwrap()).await.unwrap().status(), 405);
    assert_eq!(left("Bearer ann").await, 9_960, "a rejected request should cost nothing");

    // This client disconnects after it has received ten of 400 tokens.
    let mut stream = tokio::net::TcpStream::connect(&replica.listen).await.unwrap();
    let head = "GET /answer?tokens=400 HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer bob\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut received = String::new();
    while !received.contains("data: token 10\n") {
        let mut buffer = [0; 1024];
        let length = stream.read(&mut buffer).await.unwrap();
        assert!(length > 0, "closed after {received:?}");
        received.push_str(std::str::from_utf8(&buffer[..length]).unwrap());
    }
    assert_eq!(left("Bearer bob").await % 50, 0, "whole pieces are held while the answer is streamed");
    stream.shutdown().await.unwrap();
    stream.read_to_string(&mut received).await.unwrap();
    let delivered = received.matches("data: token ").count() as u64;
    for attempt in 0.. {
        let charged = 10_000 - left("Bearer bob").await;
        if charged == delivered {
            break;
        }
        assert!(attempt < 3_000, "charged {charged} for {delivered} tokens");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(replica.end(), "closed\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_example_streams_two_answers_at_a_time() {
    let replica = Replica::start("tokens", &[]);
    let (client, ann) = (Client::builder(TokioExecutor::new()).build_http(), [("authorization", "Bearer ann")]);
    let mut streams = Vec::new();
    for _ in 0..2 {
        let request =
            Request::get(format!("http://{}/answer?tokens=100000", replica.listen)).header(ann[0].0, ann[0].1);
        streams.push(client.request(request.body(Empty::<Bytes>::new()).unwrap()).await.unwrap());
    }
    assert!(streams.iter().all(|response| response.status() == 200));
    let (status, fields) = replica.ask("/answer?tokens=1", &ann).await;
    assert_eq!((status, fields["retry-after"].to_str().unwrap()), (429, "1"));
    assert!(!fields.contains_key("ratelimit"), "the refused request should not reach the quota");
    assert_eq!(replica.ask("/answer?tokens=1", &[("authorization", "Bearer bob")]).await.0, 200);
    drop(streams);
    for attempt in 0.. {
        if replica.ask("/answer?tokens=1", &ann).await.0 == 200 {
            break;
        }
        assert!(attempt < 3_000, "the disconnects released no slot");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn client_example_stays_within_the_limit() {
    let output = start("client", &[]).wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && text.ends_with("20 of 20 passed\n"), "{text}");
    assert!(text.contains("pausing all workers") && !text.contains("429"), "{text}");
}

//! Envoy with costs that arrive in server-sent events.

use std::{
    convert::Infallible,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    body::Body,
    http::{HeaderMap, StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use hyper::body::Frame;
use tokio::sync::mpsc;

use super::{
    Site,
    configs::{printed, replaced},
    envoy::with_settings,
    programs::Kind,
};
use crate::support::{PATIENCE, eventually};

struct Chunks(mpsc::UnboundedReceiver<String>);

impl hyper::body::Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|chunk| Some(Ok(Frame::data(chunk?.into()))))
    }
}

/// Answers with a stream that costs 400. Words in the query change it:
///
/// - `field` adds `X-Cost: 30`;
/// - `totals` puts the cost 5 into the first event;
/// - `large` adds 500 kB to the event with the final cost;
/// - `stall` sends only the first event, and waits for the client to leave.
pub(super) async fn respond(uri: Uri, fields: HeaderMap) -> Response {
    // A real backend would compress the stream, which hides its cost.
    if fields.contains_key("accept-encoding") {
        return StatusCode::NOT_ACCEPTABLE.into_response();
    }
    let has = |word| uri.query().is_some_and(|query| query.contains(word));
    let (sender, chunks) = mpsc::unbounded_channel();
    let send = |text: &str, usage: &str| sender.send(format!("data: {{\"text\": \"{text}\", \"usage\": {usage}}}\n\n"));
    send("hello", if has("totals") { r#"{"total_tokens": 5}"# } else { "null" }).unwrap();
    if has("stall") {
        tokio::spawn(async move { sender.closed().await });
    } else {
        send(&"a".repeat(if has("large") { 500_000 } else { 1 }), r#"{"total_tokens": 400}"#).unwrap();
        sender.send("data: [DONE]\n\n".to_owned()).unwrap();
    }
    let cost = has("field").then_some([("x-cost", "30")]);
    ([("content-type", "text/event-stream; charset=utf-8")], cost, Body::new(Chunks(chunks))).into_response()
}

/// Starts Envoy with the recipe for streams.
fn start(rules: &str) -> Site {
    Site::start(Kind::Envoy, rules, |text| {
        let costs = replaced(printed("envoy-costs.yaml"), "%RESP(x-cost)%", "%DYNAMIC_METADATA(cost:tokens)%");
        let router = "- name: envoy.filters.http.router";
        let indent = text.lines().find_map(|line| line.strip_suffix(router)).unwrap();
        let filters = format!("{}{router}", printed("envoy-streams.yaml")).replace('\n', &format!("\n{indent}"));
        with_settings(&replaced(&replaced(text, "timeout: 3s", "timeout: 60s"), router, &filters), &costs)
    })
}

/// Returns the rules of the recipe, with a limit for costs that no test reaches, and that refills nothing.
fn generous_rules() -> String {
    replaced(printed("cost-rules.yaml"), "requests_per_unit: 1000, burst: 1000", "requests_per_unit: 100000")
}

fn used(site: &Site) -> u64 {
    site.server.admin("/counts/web/masked_remote_address=127.0.0.1/32")["usage"]["used"].as_u64().unwrap()
}

fn leave_after_the_first_event(site: &Site, target: &str) {
    let mut client = TcpStream::connect(site.proxy.address()).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    client.write_all(format!("GET {target} HTTP/1.1\r\nhost: app\r\n\r\n").as_bytes()).unwrap();
    assert!(BufReader::new(client).lines().any(|line| line.unwrap().contains("hello")));
}

#[test]
#[ignore = "needs envoy"]
fn each_response_is_charged_once() {
    let site = start(&generous_rules());
    let mut total = 0;
    for (target, cost) in [
        ("/", 0),
        ("/answer", 600),
        ("/stream", 400),
        ("/stream?field", 400),
        ("/stream?totals", 400),
        ("/stream?large", 400),
        ("/answer", 600),
    ] {
        assert_eq!(site.statuses(target, &["--header", "Accept-Encoding: gzip"]), [200], "{target}");
        total += cost;
        eventually(target, || used(&site) >= total);
        assert_eq!(used(&site), total, "{target}");
    }
    assert_eq!(site.server.metric(r#"peerlimit_server_requests_total{outcome="invalid"}"#), Some(0.0));
}

#[test]
#[ignore = "needs envoy"]
fn three_of_twenty_streams_pass() {
    let site = start(printed("cost-rules.yaml"));
    for _ in 0..3 {
        let before = used(&site);
        assert_eq!(site.statuses("/stream", &[]), [200]);
        eventually("the cost", || used(&site) > before);
    }
    assert_eq!(site.statuses("/stream", &[]), [429; 17]);
}

#[test]
#[ignore = "needs envoy"]
fn a_client_that_leaves_pays_the_cost_so_far_and_has_a_limit_of_requests() {
    let site = start(&generous_rules());
    for _ in 0..48 {
        leave_after_the_first_event(&site, "/stream?stall");
    }
    leave_after_the_first_event(&site, "/stream?stall,field");
    leave_after_the_first_event(&site, "/stream?stall,totals");
    eventually("the estimate and the total so far", || used(&site) == 30 + 5);
    assert_eq!(site.statuses("/stream", &[]), [429]);
}

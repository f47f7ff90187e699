//! Calls that state whether they precede the response, and the modes of a limit inside a descriptor.

use peerlimit_server::proto::{Code, Descriptor, QuotaMode, Request};
use serde_json::{Value, json};

use crate::{
    client::send,
    costs::cluster,
    envoy_api::{call, connect, request},
    support::{Folder, Server, descriptor},
};

const RULES: &str = "
domain: d
descriptors:
  - { key: short, rate_limit: { unit: year, requests_per_unit: 1000, burst: 1000 } }
  - { key: long, rate_limit: { unit: year, requests_per_unit: 6000 } }
";

fn start(args: &[&str]) -> (Server, Folder) {
    let folder = Folder::new();
    (Server::start(&folder.write("a.yaml", RULES), &[&["--admin=:0"], args].concat()), folder)
}

fn used(server: &Server, value: &str) -> [u64; 2] {
    ["short", "long"].map(|key| server.admin(&format!("/counts/d/{key}={value}"))["usage"]["used"].as_u64().unwrap())
}

/// Posts a cost of 600 under both limits.
fn post(server: &Server, value: &str, mode: Value, field: Option<&str>) -> (u16, Value) {
    let descriptors = ["short", "long"].map(|key| json!({ "entries": [{ "key": key, "value": value }] }));
    let body = json!({ "domain": "d", "hitsAddend": 600, "descriptors": descriptors, "quotaMode": mode }).to_string();
    let length = format!("content-length: {}", body.len());
    let reply =
        send(server.address("http"), "POST", "/json", &Vec::from_iter([&*length].into_iter().chain(field)), &body);
    (reply.status, serde_json::from_str(&reply.body).unwrap_or_default())
}

#[tokio::test]
async fn each_mode_counts_as_the_protocol_says_and_is_echoed() {
    let (server, _folder) = start(&[]);
    let channel = connect(&server).await;
    for (mode, name, admitted, counts) in [
        (QuotaMode::CheckAndConsume, "CHECK_AND_CONSUME", 1, [600, 600]),
        (QuotaMode::Check, "CHECK", 3, [0, 0]),
        (QuotaMode::Consume, "CONSUME", 1, [1_800, 1_800]),
    ] {
        let mut passed = [0; 2];
        for _ in 0..3 {
            let descriptors: [Descriptor; 2] = ["short", "long"].map(|key| descriptor(&format!("{key}=grpc{name}")));
            let request = Request { quota_mode: mode.into(), ..request(descriptors.into(), 600) };
            let response = call(&channel, request).await.unwrap();
            let (status, answer) = post(&server, name, json!(name), None);
            assert_eq!((response.quota_mode(), &answer["quotaMode"]), (mode, &json!(name)));
            passed[0] += u32::from(response.overall_code() == Code::Ok);
            passed[1] += u32::from(status == 200);
        }
        assert_eq!(
            (passed, used(&server, &format!("grpc{name}")), used(&server, name)),
            ([admitted; 2], counts, counts)
        );
    }
    let unknown = Request { quota_mode: 4, ..request(vec![descriptor("long=ann")], 1) };
    assert!(call(&channel, unknown).await.unwrap_err().message().contains("quota_mode is 4, must be from 0 to 3"));
    assert_eq!(post(&server, "ann", json!("PEEK"), None).0, 400);
}

#[test]
fn the_flag_treats_only_an_unmarked_call_as_one_before_the_response() {
    for (args, unmarked) in [(&[][..], [1_000, 1_800]), (&["--all-or-nothing"], [600, 600])] {
        let (server, _folder) = start(args);
        for (number, (details, counts)) in (0..).zip([
            (None, unmarked),
            (Some("%RESPONSE_CODE_DETAILS%"), unmarked),
            (Some(""), [600, 600]),
            (Some("via_upstream"), [1_800, 1_800]),
            (Some("request_rate_limited"), [0, 0]),
        ]) {
            let field = details.map(|details| format!("x-peerlimit-response: details={details}"));
            for _ in 0..3 {
                assert_eq!(post(&server, &number.to_string(), Value::Null, field.as_deref()).1.get("quotaMode"), None);
            }
            assert_eq!(used(&server, &u8::to_string(&number)), counts, "{details:?} with {args:?}");
        }
    }
}

fn with_sent_limit(key: &str, value: &str, count: u32, unit: &str) -> String {
    let limit = json!({ "requestsPerUnit": count, "unit": unit });
    json!({ "domain": "d", "descriptors": [{ "entries": [{ "key": key, "value": value }], "limit": limit }] })
        .to_string()
}

#[test]
fn a_sent_limit_is_as_exact_as_its_rule() {
    let folder = Folder::new();
    let rules =
        "{domain: d, descriptors: [{key: voucher, rate_limit: {unit: year, requests_per_unit: 9, exact: true}}]}";
    let servers = cluster::<3>(&folder.write("a.yaml", rules), &["--exact-timeout=30s", "--refuse-on-timeout"]);
    for unit in ["YEAR", "MONTH"] {
        let mut admitted = 0;
        for voucher in 0..30 {
            let body = with_sent_limit("voucher", &voucher.to_string(), 1, unit);
            std::thread::scope(|scope| {
                let uses = servers.each_ref().map(|server| scope.spawn(|| server.post("/json", &body).0));
                admitted += uses.into_iter().map(|used| used.join().unwrap()).filter(|status| *status == 200).count();
            });
        }
        assert_eq!(admitted, 30, "{unit}");
    }
}

#[test]
fn a_sent_limit_takes_the_count_of_a_window_before_that_of_a_token_bucket() {
    let limits =
        ["burst: 70", "scope: b", "scope: a"].map(|more| format!("{{unit: year, requests_per_unit: 70, {more}}}"));
    let folder = Folder::new();
    let rules = format!("{{domain: d, descriptors: [{{key: k, rate_limit: [{}]}}]}}", limits.join(", "));
    let server = Server::start(&folder.write("a.yaml", rules), &["--admin=:0"]);
    assert_eq!(server.post("/json", &with_sent_limit("k", "ann", 5, "YEAR")).0, 200);
    let counted = server.admin("/counts/d/k=ann");
    let usages = [&counted["usage"], &counted["other_usages"][0], &counted["other_usages"][1]];
    let used: Vec<_> =
        usages.iter().filter(|usage| usage["used"] == 1).map(|usage| usage["description"].as_str().unwrap()).collect();
    assert!(used == ["70 per year, scope a"], "{counted}");
}

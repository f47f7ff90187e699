//! The warning of a descriptor that has an entry too many for its rule.

use serde_json::{Value, json};

use crate::{
    client::get,
    envoy_api::{call, connect, request},
    support::{Folder, Server, descriptor},
};

pub(crate) const WARNING: &str = "a descriptor has more entries than its rule";

const RULES: &str = "\
domain: d
descriptors:
- {key: user, rate_limit: &limit {unit: year, requests_per_unit: 1}}
- {key: token, value: secret-token, rate_limit: [*limit, {unit: day, requests_per_unit: 1}]}
- {key: site, rate_limit: *limit, descriptors: [{key: path, value: /search, rate_limit: *limit}]}
- {key: paths, descriptors: [{key: path, value: /search, rate_limit: *limit}]}
- {key: free, rate_limit: {unlimited: true}}
- {key: exempt}";

fn start() -> (Folder, Server) {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", RULES), &[]);
    (folder, server)
}

/// Sends descriptors that are separated by spaces, and returns the status.
fn send(server: &Server, descriptors: &str, limit: &Value) -> u16 {
    let entry = |text: &str| text.split_once('=').map(|(key, value)| json!({ "key": key, "value": value }));
    let encode = |text: &str| json!({ "entries": text.split(',').map(entry).collect::<Vec<_>>(), "limit": limit });
    let descriptors: Vec<_> = descriptors.split(' ').map(encode).collect();
    server.post("/json", &json!({ "domain": "d", "descriptors": descriptors }).to_string()).0
}

#[tokio::test]
async fn each_rule_warns_once_without_values() {
    let (_folder, server) = start();
    let channel = connect(&server).await;
    for _ in 0..2 {
        assert_eq!(send(&server, "user=secret-ann,path=/secret user=bob,path=/b", &Value::Null), 200);
        let long = descriptor("token=secret-token,a\nb=secret,c=secret");
        assert_eq!(call(&channel, request(vec![long], 1)).await.unwrap().statuses[0].current_limit, None);
        assert_eq!(get(server.address("http"), "/forward_auth/d/site=value:a,method=value:b", &[]).status, 200);
    }
    assert_eq!(send(&server, "site=a site=a,path=/search,last=secret", &Value::Null), 200);
    server.wait_for_log("key=\"last\"", 1);
    let log = server.log();
    let warnings: Vec<_> = log.lines().filter(|line| line.contains(WARNING)).collect();
    let expected = [("user", 3, "path"), ("token@year", 4, "a\nb"), ("site", 5, "method"), ("site,path", 5, "last")];
    assert_eq!(warnings.len(), expected.len(), "{log}");
    for (warning, (rule, line, key)) in warnings.into_iter().zip(expected) {
        assert!(warning.contains(&format!("domain=\"d\" rule={rule:?}")), "{warning}");
        assert!(warning.ends_with(&format!("a.yaml:{line} key={key:?}")) && !warning.contains("secret"), "{warning}");
    }
}

#[test]
fn descriptors_that_lose_no_limit_stay_silent() {
    let (_folder, server) = start();
    for descriptors in [
        "user=ann user=ann,path=/a",
        "user=bob,path=/a,method=GET user=bob",
        "site=a,path=/other",
        "site=a,path=/other,method=GET",
        "paths=a,path=/other",
        "paths=a,method=GET",
        "free=a,path=/a exempt=a,path=/a unknown=a,path=/a",
    ] {
        assert_eq!(send(&server, descriptors, &Value::Null), 200);
    }
    assert_eq!(send(&server, "user=cy,path=/a", &json!({ "requestsPerUnit": 1, "unit": "DAY" })), 200);
    // The shorter descriptor of another client does not help.
    assert_eq!(send(&server, "user=dan user=eve,last=a", &Value::Null), 200);
    server.wait_for_log("key=\"last\"", 1);
    assert_eq!(server.log().matches(WARNING).count(), 1);
}

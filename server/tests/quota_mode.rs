//! Requests that need only one of several quotas.

use std::time::Duration;

use peerlimit_server::{
    decide::{
        Counting,
        Outcome::{Allowed, NoRule, QuotaSpent, Refused},
    },
    proto::Descriptor,
};
use serde_json::{Value, json};

use crate::{
    client::get,
    decisions::{Rig, daily},
    support::{Folder, Server, descriptor},
};

const COUNTINGS: [Counting; 3] = [Counting::Every, Counting::Admitted, Counting::AdmittedOrOver];

fn quota(key: &str, count: u32, more: &str) -> String {
    daily(&format!("key: {key}, quota_mode: true"), count, more)
}

#[tokio::test]
async fn a_request_is_refused_when_all_quotas_are_spent() {
    for (counting, more) in COUNTINGS.into_iter().flat_map(|it| [(it, ""), (it, "exact: true")]) {
        let rig = Rig { counting, ..Rig::new(&[quota("a", 1, more), quota("b", 2, more)]) };
        for expected in [[(Allowed, 0), (Allowed, 1)], [(QuotaSpent, 0), (Allowed, 0)], [(Refused, 0), (Refused, 0)]] {
            let states = rig.states("a=1 b=1 other=1", 1).await;
            assert_eq!(states, [expected[0], expected[1], (NoRule, 0)], "{counting:?} {more}");
        }
        assert_eq!(rig.states("a=1", 1).await, [(Refused, 0)], "a single quota is a limit");
        assert_eq!(rig.states("a=1 a=2", 1).await, [(QuotaSpent, 0), (Allowed, 0)]);
        assert_eq!(rig.states("a=1 a=1", 1).await, [(Refused, 0); 2]);
    }
}

#[tokio::test]
async fn the_quotas_of_one_model_are_spent_together() {
    let tenant = quota("tenant", 1, "");
    let model = daily(&format!("key: backend_name, quota_mode: true, descriptors: [{tenant}]"), 9, "");
    for counting in COUNTINGS {
        let rig = Rig { counting, ..Rig::new(std::slice::from_ref(&model)) };
        let is_allowed = async |request: &str| rig.decide(request, 1).await.allowed;
        assert!(is_allowed("backend_name=x backend_name=x,tenant=ann").await);
        assert!(!is_allowed("backend_name=x backend_name=x,tenant=ann").await, "{counting:?}");
        assert!(is_allowed("backend_name=x backend_name=x,tenant=ann backend_name=y").await);
    }
}

#[tokio::test]
async fn quotas_and_limits_count_only_admitted_requests_if_asked() {
    for more in ["", "exact: true"] {
        let items = [quota("a", 2, ""), quota("b", 1, more), daily("key: plain", 3, more)];
        let rig = Rig { counting: Counting::Admitted, ..Rig::new(&items) };
        assert_eq!(rig.states("plain=spent", 3).await, [(Allowed, 0)]);
        assert!(!rig.decide("a=1 b=1 plain=spent", 1).await.allowed, "a limit refuses beside open quotas");
        assert_eq!(rig.states("a=1 b=1 plain=1", 1).await, [(Allowed, 1), (Allowed, 0), (Allowed, 2)], "{more}");
        assert!(!rig.decide("b=1 plain=1", 1).await.allowed);
        assert_eq!(rig.states("plain=1", 1).await, [(Allowed, 1)], "{more}");
    }
}

#[tokio::test]
async fn the_wait_is_that_of_the_first_quota_with_room() {
    let hourly = "{key: hourly, quota_mode: true, rate_limit: {unit: hour, requests_per_unit: 1}}".to_owned();
    let rig = Rig::new(&[quota("never", 0, ""), quota("daily", 1, ""), hourly, daily("key: plain", 1, "")]);
    assert!(rig.decide("daily=1 hourly=1 plain=1", 1).await.allowed);
    for (request, hours) in
        [("never=1 daily=1 hourly=1", Some(1)), ("hourly=1 plain=1", Some(24)), ("never=1 plain=1", None)]
    {
        assert_eq!(rig.decide(request, 1).await.retry_after(), hours.map(|it| Duration::from_secs(it * 3_600)));
    }
    rig.decider.ban("d", &descriptor("daily=2").entries, Duration::from_secs(9)).unwrap();
    assert!(!rig.decide("daily=2 daily=3", 1).await.allowed, "a ban refuses beside open quotas");
}

#[test]
fn a_spent_quota_is_reported_in_an_admitted_request() {
    let folder = Folder::new();
    let rules = "domain: d\ndescriptors:\n- {key: a, rate_limit: {unit: year, requests_per_unit: 1}}\n\
                 - {key: b, rate_limit: {unit: year, requests_per_unit: 9}}";
    let server = Server::start_with(&folder.write("a.yaml", rules), &[], &[("QUOTA_MODE", "true")]);
    assert_eq!([server.ask("a", "1", 1).0, server.ask("a", "1", 1).0], [200, 429]);

    let descriptors = ["a", "b"].map(|key| json!({ "entries": [{ "key": key, "value": "1" }] }));
    let (status, body) = server.post("/json", &json!({ "domain": "d", "descriptors": descriptors }).to_string());
    let answer: Value = serde_json::from_str(&body).unwrap();
    let codes = [&answer["overallCode"], &answer["statuses"][0]["code"], &answer["statuses"][1]["code"]];
    assert_eq!((status, codes), (200, [&json!("OK"), &json!("OVER_LIMIT"), &json!("OK")]));
    let reply = get(server.address("http"), "/forward_auth/d/a=value:1/b=value:1", &[]);
    assert_eq!((reply.status, reply.field("retry-after")), (200, None));

    let spent = "peerlimit_server_descriptors_total{domain=\"d\",rule=\"a\",outcome=\"quota_spent\"}";
    assert_eq!(server.metric(spent), Some(2.0));
    assert_eq!(server.metric("peerlimit_server_requests_total{outcome=\"allowed\"}"), Some(3.0));
}

#[tokio::test]
async fn a_shadow_rule_and_a_refund_open_no_quota() {
    let items = [quota("a", 1, ""), quota("b", 9, ""), quota("trial, shadow_mode: true", 9, "")];
    let others = [descriptor("trial=1"), Descriptor { is_negative_hits: true, ..descriptor("b=1") }];
    for (counting, other) in COUNTINGS.into_iter().flat_map(|it| others.clone().map(|other| (it, other))) {
        let (rig, request) = (Rig { counting, ..Rig::new(&items) }, [descriptor("a=1"), other]);
        for expected in [true, false] {
            assert_eq!(rig.try_decide(&request, 1).await.unwrap().allowed, expected, "{counting:?} {request:?}");
        }
    }
}

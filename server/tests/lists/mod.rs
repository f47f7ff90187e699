//! Items whose `rate_limit` is a list of limits.

mod admin;
mod apis;
mod changes;
mod files;
mod model;

use std::{fs, time::Duration};

use peerlimit_server::proto::{Code, Descriptor, Override};
use serde_json::{Value, json};

use crate::{
    client::{Reply, get},
    envoy_api::{call, connect, request},
    support::{Folder, Server, descriptor},
};

/// The ways to ask for a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Api {
    Grpc,
    Json,
    ForwardAuth,
}

/// What Envoy learns about a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    is_ok: bool,
    limit: u64,
    remaining: u64,
}

const fn ok(limit: u64, remaining: u64) -> Seen {
    Seen { is_ok: true, limit, remaining }
}

const fn over(limit: u64) -> Seen {
    Seen { is_ok: false, limit, remaining: 0 }
}

impl Api {
    const ALL: [Self; 3] = [Self::Grpc, Self::Json, Self::ForwardAuth];
    const OF_ENVOY: [Self; 2] = [Self::Grpc, Self::Json];

    /// Returns a descriptor with one entry. Its value names the API, so that each API has counts of its own.
    fn entry(self, key: &str) -> String {
        format!("{key}={self:?}")
    }

    fn descriptor(self, key: &str) -> Descriptor {
        descriptor(&self.entry(key))
    }

    /// Returns whether a request with one descriptor for each key passes.
    fn passes(self, server: &Server, keys: &[&str]) -> bool {
        if self == Self::ForwardAuth {
            return forward_auth(server, keys).status == 200;
        }
        self.send(server, keys.iter().map(|key| self.descriptor(key)).collect()).iter().all(|seen| seen.is_ok)
    }

    /// Returns how many of `count` requests pass.
    fn admitted(self, server: &Server, keys: &[&str], count: usize) -> usize {
        (0..count).filter(|_| self.passes(server, keys)).count()
    }

    /// Sends one descriptor with a cost through one of Envoy's APIs.
    fn spend(self, server: &Server, key: &str, cost: u64) -> Seen {
        self.send(server, vec![Descriptor { hits_addend: Some(cost), ..self.descriptor(key) }])[0]
    }

    /// Sends a request through one of Envoy's APIs, and asserts that each descriptor gets one status.
    fn send(self, server: &Server, descriptors: Vec<Descriptor>) -> Vec<Seen> {
        let count = descriptors.len();
        let (passes, seen) = match self {
            Self::Grpc => over_grpc(server, descriptors),
            Self::Json => in_json(server, &descriptors),
            Self::ForwardAuth => panic!("forward authentication has no statuses"),
        };
        assert_eq!((seen.len(), passes), (count, seen.iter().all(|seen| seen.is_ok)), "{self:?}: {seen:?}");
        seen
    }

    /// Returns the counts of a key, the longest period first.
    fn used(self, server: &Server, key: &str) -> Vec<u64> {
        let counted = server.admin(&format!("/counts/d/{}", self.entry(key)));
        usages(&counted).map(|usage| usage["used"].as_u64().unwrap()).collect()
    }
}

fn over_grpc(server: &Server, descriptors: Vec<Descriptor>) -> (bool, Vec<Seen>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let response = runtime.block_on(async { call(&connect(server).await, request(descriptors, 1)).await.unwrap() });
    let seen = response.statuses.iter().map(|status| Seen {
        is_ok: status.code() == Code::Ok,
        limit: status.current_limit.as_ref().map_or(0, |limit| limit.requests_per_unit.into()),
        remaining: status.limit_remaining.into(),
    });
    (response.overall_code() == Code::Ok, seen.collect())
}

fn in_json(server: &Server, descriptors: &[Descriptor]) -> (bool, Vec<Seen>) {
    let (status, answer) = post(server, descriptors);
    let seen = answer["statuses"].as_array().unwrap().iter().map(|status| Seen {
        is_ok: status["code"] == "OK",
        limit: status["currentLimit"]["requestsPerUnit"].as_u64().unwrap_or(0),
        remaining: status["limitRemaining"].as_u64().unwrap_or(0),
    });
    (status == 200, seen.collect())
}

/// Returns the status and the body of `/json` for descriptors with one entry each.
fn post(server: &Server, descriptors: &[Descriptor]) -> (u16, Value) {
    let encode = |descriptor: &Descriptor| {
        let [key, value] =
            [&descriptor.entries[0].key, &descriptor.entries[0].value].map(|it| str::from_utf8(it).unwrap());
        let limit = |own: Override| json!({ "requestsPerUnit": own.requests_per_unit, "unit": own.unit });
        json!({
            "entries": [{ "key": key, "value": value }],
            "limit": descriptor.limit.map(limit),
            "hitsAddend": descriptor.hits_addend,
            "isNegativeHits": descriptor.is_negative_hits,
        })
    };
    let request = json!({ "domain": "d", "descriptors": descriptors.iter().map(encode).collect::<Vec<_>>() });
    let (status, body) = server.post("/json", &request.to_string());
    (status, serde_json::from_str(&body).expect(&body))
}

fn forward_auth(server: &Server, keys: &[&str]) -> Reply {
    let mapping = keys.iter().map(|key| format!("{key}=value:{:?}", Api::ForwardAuth)).collect::<Vec<_>>().join("/");
    let reply = get(server.address("http"), &format!("/forward_auth/d/{mapping}"), &[]);
    assert!([200, 429].contains(&reply.status), "{reply:?}");
    reply
}

/// Returns `usage` and `other_usages`.
fn usages(counted: &Value) -> impl Iterator<Item = &Value> {
    [&counted["usage"]].into_iter().chain(counted["other_usages"].as_array().into_iter().flatten())
}

/// The period of [`short`].
const SHORT: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns a limit for a day. Its window slides, so that no test sees it end.
fn short(count: u32, more: &str) -> String {
    format!("{{unit: day, window: sliding, requests_per_unit: {count}, {more}}}")
}

/// Returns a limit for any 365 days.
fn long(count: u32, more: &str) -> String {
    format!("{{unit: year, window: sliding, requests_per_unit: {count}, {more}}}")
}

/// Returns an item with a list. `fields` go into the item.
fn item(fields: &str, limits: &[String]) -> String {
    format!("{{{fields}, rate_limit: [{}]}}", limits.join(", "))
}

/// Returns a file for the domain `d`, with the first item on line 3.
fn file(items: &[String]) -> String {
    items.iter().fold("domain: d\ndescriptors:\n".to_owned(), |text, item| text + "- " + item + "\n")
}

fn start(items: &[String], args: &[&str]) -> (Folder, Server) {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", file(items)), &[&["--admin=:0"], args].concat());
    (folder, server)
}

/// Replaces the rule file of [`start`] in one step.
fn replace(folder: &Folder, items: &[String]) {
    fs::rename(folder.write(".new", file(items)), folder.path().join("a.yaml")).unwrap();
}

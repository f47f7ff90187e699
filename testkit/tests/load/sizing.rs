//! The sizing rule of the guide's page `sizing`. Three real nodes, each in a process of its own, fill one part of
//! their memory after the other.
//!
//! The table shows the largest growth of a node's peak resident memory, and what the sizing rule allows, in MiB. Runs
//! differ by up to 10 MiB.
//!
//! | filled so far | `max_memory` of 8 MiB | rule | of 64 MiB | rule |
//! |---|--:|--:|--:|--:|
//! | sums, buckets, the update log, waiting refunds, shared buckets and bans | 16 | 28 | 90 | 112 |
//! | and the requests that an owner remembers | 24 | 52 | 93 | 136 |
//! | and 100,000 slots, and surcharges | 58 | 100 | 125 | 184 |
//!
//! ```sh
//! cargo test -p peerlimit-testkit --profile optimised --test load sizing:: -- --ignored --nocapture --test-threads 1
//! ```

use std::{
    env, io,
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use peerlimit::{
    BanError, Limiter, OnTimeout, PartitionPolicy, Quota, RateLimiter as _, Rules, Secrets, Slot, StaticDiscoverer,
    Summing,
};
use peerlimit_testkit::{
    process::{own_address, resident},
    scratch::Scratch,
    wait::eventually,
};
use tokio::task::JoinSet;

use crate::million::{MIB, NODE, Node, SNAPSHOT, peak_resident};

const NODES: u64 = 3;
/// The most keys with slots that a node holds.
const SLOTS: u64 = 100_000;
/// A node owns a third of the keys, so each owner gets more than the 65,536 datagrams that it remembers.
const EXACT_REQUESTS: u64 = 105_000;
/// The number of scopes that get shared buckets.
const SPENT_SCOPES: u64 = 60;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the sum of the sizes in MiB that a row of the guide's rule allows, in bytes.
fn allowance(row: &str) -> u64 {
    let (_, rest) = include_str!("../../../src/guide/sizing.md").split_once(&format!("| {row} | ")).unwrap();
    let (cell, _) = rest.split_once(" | ").unwrap();
    let (sizes, _) = cell.rsplit_once(" MiB").unwrap();
    sizes.split(" MiB").map(|text| text.rsplit(' ').next().unwrap().parse::<u64>().unwrap() * MIB).sum()
}

/// A node, and what it keeps between two steps.
struct Filling {
    limiter: Limiter,
    /// More keys than the node's table holds.
    flood: u64,
    slots: Vec<Slot>,
}

/// Calls `request` for each key, with pauses in which the nodes can gossip.
fn paced(keys: Range<u64>, mut request: impl FnMut(u64)) {
    for key in keys {
        if key % 1_000 == 0 {
            thread::sleep(Duration::from_millis(10));
        }
        request(key);
    }
}

impl Filling {
    /// Fills one part of the memory, with the keys from `first` on. Returns the number of failed requests.
    async fn fill(&mut self, part: &str, first: u64) -> u64 {
        let (limiter, share) = (&self.limiter, first..first + self.flood / NODES);
        let daily = limiter.scope("daily", Quota::per_day(100));
        let mut failures = 0;
        match part {
            "sums" => {
                let fast = limiter.scope("fast", Quota::per_minute(100).burst(40));
                paced(share, |key| _ = fast.check_n(key.to_le_bytes(), 1 + key % 30));
                failures += u64::from(!limiter.stats().is_summing);
            }
            "buckets" => paced(share, |key| _ = daily.check_n(key.to_le_bytes(), 50)),
            // These refunds exceed their admissions, and wait for more.
            "refunds" => paced(first..first + self.flood / 20, |key| daily.refund(key.to_le_bytes(), 60)),
            "shared buckets" => {
                let scope = |number| limiter.scope(&format!("spent {number}"), Quota::per_day(1));
                let scopes: Vec<_> = (0..SPENT_SCOPES).map(scope).collect();
                paced(share, |key| _ = scopes[(key % SPENT_SCOPES) as usize].check(key.to_le_bytes()));
                failures += u64::from(limiter.stats().evictions.untracked == 0);
            }
            "bans" => {
                daily.set_rules(Rules::new().longest_ban(DAY)).unwrap();
                let error = share.into_iter().find_map(|key| daily.ban(key.to_le_bytes(), DAY).err());
                failures += u64::from(!matches!(error, Some(BanError::Full { .. })));
            }
            "exact scopes" => {
                let exact = limiter.scope("exact", Quota::per_day(100)).exact();
                let exact = exact.timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Fail);
                for key in first..first + EXACT_REQUESTS {
                    failures += u64::from(exact.decide(&key.to_le_bytes(), 1).await.is_err());
                }
            }
            "slots" => {
                let limit = limiter.in_flight("slots", 1).timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Fail);
                for batch in (first..first + SLOTS).step_by(100) {
                    let slots = (batch..batch + 100).map(|key| limit.acquire(key.to_le_bytes()));
                    for slot in slots.collect::<JoinSet<_>>().join_all().await {
                        failures += u64::from(slot.is_err());
                        self.slots.extend(slot);
                    }
                }
            }
            "surcharges" => {
                eventually("the node notices the crash", || limiter.members().len() < NODES as usize);
                paced(share, |key| _ = daily.check(key.to_le_bytes()));
            }
            other => panic!("no part is named {other}"),
        }
        failures
    }
}

/// Runs a node that answers the commands of `fill_all_parts`, if this process was started as one. Returns whether
/// it was.
fn ran_as_node() -> bool {
    let Ok(settings) = env::var(NODE) else { return false };
    let mut settings = settings.split(' ');
    let memory: usize = settings.next().unwrap().parse().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let before = resident();
    let builder = Limiter::builder(Quota::per_second(1))
        .bind(own_address())
        .max_memory(memory)
        .secret(Secrets::parse(&"5a".repeat(32)).unwrap())
        .digest_secret("5a".repeat(32))
        .summing(Summing::Always)
        .on_partition(PartitionPolicy::Conservative)
        .snapshot_file(env::var_os(SNAPSHOT).unwrap());
    let seeds: Vec<_> = settings.collect();
    let builder = if seeds.is_empty() { builder } else { builder.discover(StaticDiscoverer::new(seeds)) };
    let limiter = runtime.block_on(builder.start()).unwrap();
    runtime.block_on(limiter.ready());
    println!("\nanswer {}", limiter.advertised_addr().unwrap());
    let mut node = Filling { limiter, flood: memory as u64 / 60, slots: Vec::new() };
    for line in io::stdin().lines() {
        let line = line.unwrap();
        let answer = match line.split_once(" from ") {
            Some((part, first)) => runtime.block_on(node.fill(part, first.parse().unwrap())),
            None if line == "members" => node.limiter.members().len() as u64,
            None => {
                node.limiter.save_snapshot().unwrap();
                peak_resident() - before
            }
        };
        println!("answer {answer}");
    }
    true
}

fn fill_all_parts(memory: u64) {
    let folder = Scratch::new();
    let mut nodes = Vec::new();
    for file in 0..NODES {
        nodes.push(Node::start(memory, &nodes, Some(&folder.0.join(file.to_string()))));
    }
    nodes.iter_mut().for_each(|node| eventually("all nodes are members", || node.ask("members") == NODES));
    let (mut allowed, begin) = (memory * 3 / 2 + allowance("a node"), Instant::now());
    println!("max_memory: {} MiB", memory / MIB);
    for part in ["sums", "buckets", "refunds", "shared buckets", "bans", "exact scopes", "slots", "surcharges"] {
        match part {
            "exact scopes" => allowed += allowance("exact scopes, if you use any"),
            "slots" => allowed += allowance("in-flight limits, if you use any"),
            "surcharges" => drop(nodes.pop()),
            _ => {}
        }
        for (number, node) in nodes.iter_mut().enumerate() {
            node.send(&format!("{part} from {}", (number as u64) << 32));
        }
        nodes.iter_mut().for_each(|node| assert_eq!(node.answer(), "0", "{part} are not filled"));
        let peak = nodes.iter_mut().map(|node| node.ask("save and measure")).max().unwrap();
        let (shown, seconds) = (peak as f64 / MIB as f64, begin.elapsed().as_secs());
        println!("  with {part}: +{shown:.1} MiB of {} MiB, after {seconds} s", allowed / MIB);
        assert!(peak <= allowed, "the peak of resident memory exceeds the rule");
    }
}

#[test]
#[ignore = "takes minutes"]
fn small_node_stays_within_the_sizing_rule() {
    if !ran_as_node() {
        fill_all_parts(8 * MIB);
    }
}

#[test]
#[ignore = "takes minutes"]
fn default_node_stays_within_the_sizing_rule() {
    if !ran_as_node() {
        fill_all_parts(64 * MIB);
    }
}

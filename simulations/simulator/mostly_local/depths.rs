//! A client that takes all that it can get without a recall, at each level of a key.

use std::collections::HashMap;

use peerlimit::gossip::wire::Tag;
use peerlimit_testkit::sim::play_some_or_all;

use super::*;

/// A limit, its period, and the permits that return in a second.
const LIMITS: [(u64, &str, f64); 7] = [
    (1_000_000, "calendar month", 0.0),
    (100, "fixed 1h", 0.0),
    (100_000, "sliding 1h", 0.0),
    (100_000, "1d", 100_000.0 / 86_400.0),
    (100_000, "1m", 100_000.0 / 60.0),
    (100, "1m", 100.0 / 60.0),
    (1_000, "5s", 200.0),
];
const TARGET: (&str, Option<&str>, &str) = (EXACT, None, KEY);

/// Returns falling costs, from what a node's copy has left.
fn costs(cluster: &Cluster, node: usize) -> impl Iterator<Item = u64> + use<> {
    std::iter::successors(Some(cluster.peek_quietly(node, TARGET).remaining), |cost| Some(cost * 31 / 32))
        .take_while(|cost| *cost != 0)
}

/// Uses up a node's share, and returns its permits.
fn take_share(cluster: &mut Cluster, node: usize) -> u64 {
    let (meter, digest, now) = cluster.on_terms(node, TARGET, |terms, now| (terms.meter, terms.digest, now));
    let is_admitted = |cost: &u64| cluster.table(node).admit_in_share(&meter, digest, *cost, now).is_some();
    let permits = costs(cluster, node).filter(is_admitted).sum();
    // This wakes the engine.
    cluster.on_terms(node, TARGET, |_, _| {});
    permits
}

/// Returns the largest cost that the owner admits without a recall.
fn most_without_recall(cluster: &mut Cluster, owner: usize) -> u64 {
    let (meter, digest, now) = cluster.on_terms(owner, TARGET, |terms, now| (terms.meter, terms.digest, now));
    let left = cluster.peek_quietly(owner, TARGET).remaining;
    let reserve = |cost| cluster.table(owner).reserve_beside(&meter, digest, cost, now).unwrap_or(0);
    costs(cluster, owner).find(|cost| cost + reserve(*cost) <= left).unwrap_or(0)
}

/// Returns the most that a central bucket would have lacked, beyond the limit.
fn excess(seed: u64, loss: f64) -> f64 {
    let place = seed as usize;
    let (limit, period, rate) = LIMITS[place % 7];
    let (nodes, delay) = ([3, 10][place / 7 % 2], [1_000, 20_000, 80_000][place / 14 % 3]);
    let mut cluster = start(seed, nodes, &format!("{limit} per {period}"), Mode::MostlyLocal, with_delay(delay));
    let owner = owner_of(&mut cluster, KEY);
    cluster.link.loss = loss;
    let (mut changes, mut calls) = (Vec::new(), HashMap::new());
    for _ in 0..60 {
        match cluster.rng.random_range(0..10) {
            0..6 => {
                let part = [0.2, 0.5, 1.0][cluster.rng.random_range(0..3)];
                for node in 0..nodes {
                    if cluster.rng.random_bool(part) {
                        changes.push((cluster.now, take_share(&mut cluster, node) as f64));
                    }
                }
            }
            6..9 => {
                let cost = most_without_recall(&mut cluster, owner);
                calls.insert(cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, cost), cost as f64);
            }
            _ => {
                let used = limit - cluster.peek_quietly(owner, TARGET).remaining;
                let permits = used >> cluster.rng.random_range(1..12);
                calls.insert(cluster.call_for(owner, None, KEY, Op::Refund, permits), -(permits as f64));
            }
        }
        let longest = [Duration::ZERO, cluster.link.delay * 2, millis(320), secs(2)][cluster.rng.random_range(0..4)];
        let pause = longest.mul_f64(cluster.rng.random());
        cluster.run_for(pause + Duration::from_micros(1));
    }
    // At last, the client asks the owner for all that its copy has left beside the shares, which needs a recall.
    cluster.run_for(secs(2));
    let permits = (limit - cluster.peek_quietly(owner, TARGET).remaining) / 2;
    calls.insert(cluster.call_for(owner, None, KEY, Op::Refund, permits), -(permits as f64));
    cluster.run_for(secs(2));
    (0..nodes).for_each(|node| changes.push((cluster.now, take_share(&mut cluster, node) as f64)));
    let cost = cluster.peek_quietly(owner, TARGET).remaining;
    calls.insert(cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, cost), cost as f64);
    cluster.run_for(secs(2));
    let done = cluster.requests.iter().filter(|request| request.allowed);
    changes.extend(done.map(|request| (request.decided, calls[&request.ticket])));
    changes.sort_by_key(|(time, _)| *time);
    let (mut level, mut peak, mut last) = (0.0_f64, 0.0_f64, Duration::ZERO);
    for (time, change) in changes {
        // The clocks of nodes drift.
        level = (level - (time - last).as_secs_f64() * rate * 1.001).max(0.0) + change;
        (peak, last) = (peak.max(level), time);
    }
    peak - limit as f64
}

/// Each 42 seeds in a row cover all combinations.
#[test]
fn shares_that_shrink_add_up_to_the_quota() {
    play_some_or_all("shares_that_shrink_add_up_to_the_quota", [84, 4_200], |seed, _| {
        let excess = excess(seed, 0.0);
        assert!(excess < 1.0, "{:?}: {excess} too many", LIMITS[seed as usize % 7]);
    });
}

#[test]
fn lost_updates_add_little() {
    play_some_or_all("lost_updates_add_little", [14, 420], |seed, _| {
        let part = excess(seed, 0.05) / LIMITS[seed as usize % 7].0 as f64;
        println!("| {:?} | {part:.4} |", LIMITS[seed as usize % 7]);
        assert!(part <= 0.02, "{part}");
    });
}

/// No share is open yet, but the members' copies refill before the owner's admission reaches them.
#[test]
fn refill_opens_no_share_behind_the_owner() {
    let mut cluster = start(1, 10, "100000 per 1m", Mode::MostlyLocal, with_delay(80_000));
    let owner = owner_of(&mut cluster, KEY);
    // All copies then refill from the same instant.
    (0..10).for_each(|node| assert!(cluster.decide_on(node, TARGET, 10_000).allowed));
    cluster.run_for(secs(1));
    while cluster.peek_quietly(owner, TARGET).remaining < 100_000 / 4 - 10 {
        cluster.run_for(millis(1));
    }
    let left = cluster.peek_quietly(owner, TARGET).remaining;
    cluster.requests.clear();
    cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, left);
    cluster.run_for(millis(60));
    let shares: u64 = (0..10).map(|node| take_share(&mut cluster, node)).sum();
    cluster.run_for(secs(1));
    let cost = left * admitted(&cluster, KEY);
    let refilled = (cluster.requests[0].waited.max(millis(60)).as_secs_f64() * 100_000.0 / 60.0) as u64;
    assert!(shares != 0 && cost + shares <= left + refilled + 1, "{cost} and {shares}");
}

/// Anti-entropy can bring permits that other members still lack.
#[test]
fn reserve_covers_the_permits_of_a_record() {
    let mut cluster = start(1, 3, "1000 per 1d", Mode::MostlyLocal, |_| {});
    cluster.lost_tag = Some(Tag::Deltas);
    send(&mut cluster, 1, 40);
    cluster.run_until_true("node 0 has the count", secs(30), |of| of.peek_quietly(0, TARGET).remaining == 960);
    let (meter, digest, now) = cluster.on_terms(0, TARGET, |terms, now| (terms.meter, terms.digest, now));
    assert_eq!(cluster.table(0).reserve_beside(&meter, digest, 0, now), Some(80));
}

#[test]
fn client_stays_local_until_the_last_permits() {
    for (limit, nodes, cost) in [(2_000, 3, 1), (2_000, 10, 1), (1_000_000, 10, 2_000)] {
        let mut cluster = start(1, nodes, &format!("{limit} per calendar month"), Mode::MostlyLocal, |_| {});
        for _ in 0..limit / cost + 10 {
            let node = cluster.rng.random_range(0..nodes);
            cluster.call_for(node, None, KEY, Op::Decide { keep: 0 }, cost);
            cluster.run_for(millis(500));
        }
        assert_eq!(admitted(&cluster, KEY), limit / cost);
        assert!(cluster.asked <= 3 * nodes as u64 + 3, "{limit} on {nodes} nodes: {}", cluster.asked);
    }
}

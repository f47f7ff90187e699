//! Vouchers with a quota that only the owner's bucket shows. Its broadcasts are lost, so peers depend on receipts.

use peerlimit::{
    PartitionPolicy, Quota, Rules,
    gossip::{EngineConfig, wire::Tag},
};
use peerlimit_testkit::sim::{
    cluster::{Cluster, EXACT},
    network::Link,
    play_seeds,
};
use rand::seq::IndexedRandom as _;

use super::{NAMES, SEEDS, Shop, millis, owner_among, secs};

const PERMITS: u64 = 5;
/// Under the scope's quota, a node would refill the permits of a voucher at once.
const FAST: Quota = Quota::per_second(1_000);
const TUNES: [fn(&mut EngineConfig); 2] = [|_| {}, |config| config.on_partition = PartitionPolicy::Majority];

fn open(seed: u64, nodes: usize) -> Shop {
    let mut shop = Shop::open(seed, nodes, Link::LAN, PERMITS, TUNES[seed as usize % 2]);
    (0..nodes).for_each(|node| shop.cluster.set_quota(node, EXACT, FAST));
    shop.cluster.lost_tag = Some(Tag::DeltasWithQuotas);
    shop
}

#[test]
fn named_plan_passes_exactly_its_quota_across_a_crash() {
    play_seeds("named_plan_passes_exactly_its_quota_across_a_crash", SEEDS, |seed, _| {
        let mut cluster = open(seed, 4).cluster;
        let rules = Rules::new().plan("pro", Quota::per_day(PERMITS));
        (0..4).for_each(|node| cluster.set_rules(node, EXACT, &rules));
        for round in 0..3 * PERMITS {
            for name in &NAMES[..200] {
                let node = *cluster.serving().choose(&mut cluster.rng).expect("a serving node");
                cluster.request_under(node, Some("pro"), name);
                cluster.run_for(millis(2));
            }
            if round == 0 {
                cluster.crash(3);
                cluster.run_until_true("the crash is detected", secs(60), Cluster::all_see_all);
            }
            cluster.run_for(secs(1));
        }
        let passes = |name: &str| cluster.requests.iter().filter(|of| of.allowed && of.key == name).count() as u64;
        let passes: Vec<u64> = NAMES[..200].iter().map(|name| passes(name)).collect();
        let excess = passes.iter().filter(|passes| **passes > PERMITS).count();
        // The crash can consume a permit that no caller gets.
        let short = passes.iter().filter(|passes| **passes < PERMITS).count();
        assert!(excess == 0 && short <= 2, "seed {seed}: {excess} pass too often, {short} too rarely");
    });
}

#[test]
fn requester_without_rules_keeps_the_count_of_the_owner() {
    play_seeds("requester_without_rules_keeps_the_count_of_the_owner", SEEDS, |seed, _| {
        let mut cluster = open(seed, 3).cluster;
        let quotas = || NAMES.iter().zip((1..=300).map(|more| Quota::per_day(PERMITS + more)));
        let rules = quotas().fold(Rules::new(), |rules, (name, quota)| rules.quota_for(name, quota));
        (0..2).for_each(|node| cluster.set_rules(node, EXACT, &rules));
        quotas().for_each(|(name, _)| cluster.request(2, name));
        cluster.run_for(millis(100));
        assert_eq!(cluster.requests.iter().filter(|request| request.allowed).count(), 300, "seed {seed}");
        let runs = [0, 1, 2].map(|node| cluster.engine(node).identity().run);
        (0..2).for_each(|node| cluster.crash(node));
        cluster.run_for(secs(1));
        cluster.set_rules(2, EXACT, &rules);
        // Node 2 has decided on the keys that it owns with the scope's quota.
        let is_of_peer = |name: &str| owner_among(&runs, cluster.exact_digest(name)) != Some(&runs[2]);
        let of_peers: Vec<_> = quotas().filter(|(name, _)| is_of_peer(name)).collect();
        assert!(of_peers.len() > 100, "seed {seed}");
        for (name, quota) in of_peers {
            assert_eq!(cluster.peek_on(2, (EXACT, None, name)).remaining, quota.count() - 1, "seed {seed}: {name}");
        }
    });
}

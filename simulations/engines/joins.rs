//! Nodes that join a cluster with more keys than fit into a table or a log.

use super::*;

/// Maximum number of keys in each table, and in each log.
const CAP: u64 = 1 << 16;
const SPENT: u64 = 20;

#[test]
fn newcomer_learns_of_spent_keys_from_a_peer_with_a_full_log() {
    let tune = |config: &mut EngineConfig| config.limits.max_cells = CAP as usize;
    let quota = Quota::per_day(10);
    let start = at(1_000);
    let mut nodes: Vec<Node> = (1..=2).map(|id| Node::with_quota(id, start, quota, tune)).collect();
    // These two nodes form the cluster. A third node joins much later.
    let first = nodes[0].addr;
    nodes.iter_mut().for_each(|node| node.engine.handle_found(start, &[first]));
    let mut net = Net::new(nodes, start, |_, frame| vec![frame.clone()]);
    net.settle();
    // Each node spends all permits of some keys. Then the first node gets a flood of new keys.
    for node in 0..2 {
        for key in 0..SPENT {
            assert!(net.nodes[node].check(net.now, node as u64 * SPENT + key, 10).allowed);
        }
    }
    net.run_until(at(7_000));
    for key in 0..3 * CAP {
        let _decision = net.nodes[0].check(net.now, 1_000 + key, 1);
        if key % 4_096 == 0 {
            net.run_until(net.now.saturating_add(Duration::from_millis(300)));
        }
    }
    net.run_until(net.now.saturating_add(Duration::from_secs(5)));
    let log = net.nodes[0].engine.log();
    assert!(log.dropped(log.own()).is_some() && log.cells() as u64 <= CAP, "{} cells", log.cells());

    let now = net.now;
    let mut newcomer = Node::with_quota(3, now, quota, |config| {
        tune(config);
        config.started = 60_000;
    });
    newcomer.engine.handle_found(now, &[first]);
    net.nodes.push(newcomer);
    net.run_until(now.saturating_add(Duration::from_millis(500)));
    let refunded: Vec<_> = (0..2 * SPENT).filter(|key| net.nodes[2].remaining(now, *key) != 0).collect();
    assert_eq!(refunded, Vec::<u64>::new(), "the newcomer has permits for exhausted keys");
    assert!(net.nodes[2].table.stats().keys <= CAP);

    // Two of the three nodes stop. The next newcomer can fetch the state of the cluster only from the remaining node.
    net.nodes.drain(..2);
    net.links.clear();
    net.run_until(net.now.saturating_add(Duration::from_secs(60)));
    let third = net.nodes[0].addr;
    let mut last = Node::with_quota(4, net.now, quota, |config| {
        tune(config);
        config.started = 600_000;
    });
    last.engine.handle_found(net.now, &[third]);
    net.nodes.push(last);
    net.run_until(net.now.saturating_add(Duration::from_millis(500)));
    let refunded: Vec<_> = (0..2 * SPENT).filter(|key| net.nodes[1].remaining(net.now, *key) != 0).collect();
    assert_eq!(refunded, Vec::<u64>::new(), "the last newcomer has permits for exhausted keys");
}

#[test]
fn newcomer_learns_of_permits_spent_while_the_table_was_full() {
    let quota = Quota::per_day(10);
    let start = at(1_000);
    let mut net = Net::new(vec![Node::with_quota(1, start, quota, |_| {})], start, |_, frame| vec![frame.clone()]);
    net.nodes[0].engine.handle_found(start, &[]);
    // The last keys get no bucket: the table is full of exhausted buckets, which cannot be evicted.
    for key in 0..CAP + 20 {
        assert!(net.nodes[0].check(start, key, 10).allowed);
    }
    net.run_until(at(60_000));
    assert_eq!(net.nodes[0].table.stats().keys, CAP);
    let first = net.nodes[0].addr;
    let mut newcomer = Node::with_quota(2, net.now, quota, |config| config.started = 60_000);
    newcomer.engine.handle_found(net.now, &[first]);
    net.nodes.push(newcomer);
    net.run_until(net.now.saturating_add(Duration::from_secs(2)));
    let refunded: Vec<_> = (CAP..CAP + 20).filter(|key| net.nodes[1].remaining(net.now, *key) != 0).collect();
    assert_eq!(refunded, Vec::<u64>::new(), "the newcomer has permits for exhausted keys");
}

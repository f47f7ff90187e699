//! Tests that engines keep working with extreme settings, even beyond the limits that the builder enforces.

use super::*;

const MS: fn(u64) -> Duration = Duration::from_millis;
const SECS: fn(u64) -> Duration = Duration::from_secs;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Uses the longest durations and the smallest datagram budget that the builder accepts.
fn longest(config: &mut EngineConfig) {
    config.pace.sync_interval = SECS(1);
    config.pace.push_gap = MS(250);
    config.pace.anti_entropy_interval = SECS(60);
    config.key_ttl = 365 * DAY;
    config.pace.probe_interval = SECS(60);
    config.pace.suspicion_timeout = SECS(600);
    config.pace.datagram_budget = 10;
}

/// Uses the shortest durations and the largest datagram budget that the builder accepts.
fn shortest(config: &mut EngineConfig) {
    config.pace.sync_interval = MS(10);
    config.pace.push_gap = MS(1);
    config.pace.anti_entropy_interval = MS(100);
    config.key_ttl = SECS(1);
    config.pace.probe_interval = MS(100);
    config.pace.suspicion_timeout = MS(100);
    config.pace.datagram_budget = 1_000_000;
}

/// Sets all durations to `Duration::MAX`, except `push_gap` and `probe_interval`: multiplying them would overflow.
fn endless(config: &mut EngineConfig) {
    config.pace.sync_interval = Duration::MAX;
    config.pace.anti_entropy_interval = Duration::MAX;
    config.key_ttl = Duration::MAX;
    config.pace.suspicion_timeout = Duration::MAX;
    config.forget_after = Duration::MAX;
}

fn check_updates_arrive(net: &mut Net, within: Duration, what: &str) {
    for (from, to) in [(0, 1), (1, 0)] {
        let now = net.now;
        let (key, merges) = (now.as_nanos(), net.nodes[to].engine.stats().merges);
        assert!(net.nodes[from].check(now, key, 10).allowed, "{what}");
        net.nodes[from].engine.handle_urgent(now);
        net.settle();
        net.run_until(now.saturating_add(within));
        // Count merges rather than look up the key, which some of these nodes evict after one second.
        assert!(net.nodes[to].engine.stats().merges > merges, "{what}: node {to} did not receive the update");
    }
}

#[test]
fn cluster_works_with_minimum_and_maximum_settings() {
    // The longest settings need two simulated days, because eviction then runs only once a day. Ten minutes are enough
    // for the shortest settings.
    for (what, tune, uptime, within) in
        [("longest", longest as fn(&mut EngineConfig), 2 * DAY, SECS(61)), ("shortest", shortest, SECS(600), MS(500))]
    {
        let mut net = Net::pair(tune);
        check_updates_arrive(&mut net, within, what);
        let end = net.now.saturating_add(uptime);
        // Delete the recorded outputs regularly. The outputs of two simulated days would not fit into memory.
        while net.now < end {
            net.transcript.clear();
            (net.datagrams, net.frames) = (Vec::new(), Vec::new());
            net.run_until(end.min(net.now.saturating_add(SECS(600))));
        }
        check_updates_arrive(&mut net, within, what);
        for node in &net.nodes {
            let stats = node.engine.stats();
            assert_eq!((stats.members, stats.drops.total(), stats.syncs_failed), (2, 0, 0), "{what}: {stats:?}");
            assert!(stats.syncs > 100, "{what}: {stats:?}");
        }
    }
}

#[test]
fn node_at_minimum_settings_works_with_node_at_maximum() {
    let now = at(1_000);
    let mut net =
        Net::joined(vec![Node::new(1, now, longest), Node::new(2, now, shortest)], |_, frame| vec![frame.clone()]);
    for _ in 0..20 {
        check_updates_arrive(&mut net, SECS(61), "mixed");
        net.transcript.clear();
    }
    assert!(net.nodes.iter().all(|node| node.engine.members().len() == 1));
}

#[test]
fn engine_survives_infinite_timeouts_and_intervals() {
    // The builder rejects these settings. If an engine gets them anyway, it must not panic.
    for now in [Timestamp::ZERO, at(1_000), Timestamp::from_nanos(1 << 62), Timestamp::MAX] {
        let mut node = Node::new(1, now, endless);
        node.engine.handle_found(now, &[SocketAddr::from(([10, 0, 0, 9], 1))]);
        let mut time = now;
        for step in 0..1_000 {
            let _decision = node.check(time, step % 10, 1);
            node.engine.handle_urgent(time);
            let _outputs = node.outputs();
            let next = node.engine.poll_timeout();
            if next == Timestamp::MAX {
                break;
            }
            time = time.max(next);
            node.engine.handle_timeout(time);
        }
        node.engine.leave(time);
        let _outputs = node.outputs();
    }
}

#[test]
fn cluster_works_after_ten_years_of_uptime() {
    let now = Timestamp::from_nanos(10 * 365 * DAY.as_nanos() as u64);
    let nodes: Vec<_> = (1..=2).map(|id| Node::new(id, now, |_| {})).collect();
    let mut net = Net::new(nodes, now, |_, frame| vec![frame.clone()]);
    let first = net.nodes[0].addr;
    net.nodes[1].engine.handle_found(now, &[first]);
    net.settle();
    net.run_until(now.saturating_add(SECS(5)));
    check_updates_arrive(&mut net, SECS(1), "old");
    net.run_until(net.now.saturating_add(SECS(3_600)));
    check_updates_arrive(&mut net, SECS(1), "old");
    for node in &net.nodes {
        let stats = node.engine.stats();
        assert_eq!((stats.members, stats.drops.total()), (2, 0), "{stats:?}");
        // Only the keys used last still have buckets. All other buckets have refilled, so they were evicted.
        assert!(stats.cells <= 2 && node.table.stats().keys <= 2, "{stats:?}");
    }
}

//! A node that reaches no peer during a flood of new keys.

use super::*;

/// Maximum number of keys in the node's table, and in its replica log. The flood exceeds it within two seconds.
const CAP: usize = 1 << 16;
const NEW_KEYS_PER_SECOND: u64 = 50_000;

fn capped(config: &mut EngineConfig) {
    config.limits = Limits { max_keys: CAP, max_cells: CAP };
}

/// A flood of new keys at an isolated node, and a record of the datagrams that the node sends.
#[derive(Default)]
struct Watch {
    keys: u64,
    /// Number of datagrams that the node sent in each second.
    sent: Vec<u64>,
    /// Highest number of datagrams in the node's send queue at any time.
    waiting: u64,
}

impl Watch {
    fn seconds(&mut self, node: &mut Node, mut now: Timestamp, seconds: u64) -> Timestamp {
        let step = Duration::from_millis(2);
        for _ in 0..seconds {
            let mut sent = 0;
            for _ in 0..1_000 / 2 {
                for _ in 0..NEW_KEYS_PER_SECOND / 500 {
                    self.keys += 1;
                    let _passes = node.check(now, self.keys, 1);
                }
                now = now.saturating_add(step);
                if node.table.is_urgent() {
                    node.engine.handle_urgent(now);
                }
                sent += self.discard(node, now);
                if node.engine.poll_timeout() <= now {
                    node.engine.handle_timeout(now);
                }
                sent += self.discard(node, now);
            }
            self.sent.push(sent);
            let stats = node.engine.stats();
            assert!(stats.cells <= CAP as u64 + 1, "{} cells", stats.cells);
            assert!(node.table.stats().keys <= CAP as u64, "{} keys", node.table.stats().keys);
        }
        now
    }

    /// Drops the node's outputs, and closes each stream that the node opens. Returns the number of dropped datagrams.
    fn discard(&mut self, node: &mut Node, now: Timestamp) -> u64 {
        let sent = std::iter::from_fn(|| node.engine.poll_transmit()).count() as u64;
        while let Some(command) = node.engine.poll_stream() {
            if let StreamCommand::Open(id, _) = command {
                node.engine.handle_stream_closed(now, id);
            }
        }
        while node.engine.poll_event().is_some() {}
        self.waiting = self.waiting.max(sent);
        sent
    }
}

/// Waits for a flush, and checks that all permits were published.
fn drains(watch: &mut Watch, node: &mut Node, now: Timestamp) -> Timestamp {
    let mut later = now;
    for _ in 0..500 {
        later = later.saturating_add(Duration::from_millis(2));
        if node.engine.poll_timeout() <= later {
            node.engine.handle_timeout(later);
        }
        watch.discard(node, later);
    }
    let mut left = Vec::new();
    node.table.drain_dirty(later, &mut left);
    assert_eq!(left.len(), 0, "keys are still not published after a second");
    assert_eq!(node.engine.stats().published, watch.keys, "{:?}", node.table.stats());
    later
}

fn isolated_node(seconds: u64) {
    let mut node = Node::new(1, at(1_000), capped);
    let own = node.addr;
    node.engine.handle_found(at(1_000), &[own]);
    let mut watch = Watch::default();
    let now = watch.seconds(&mut node, at(1_000), seconds);
    drains(&mut watch, &mut node, now);
    assert_eq!(watch.sent, vec![0; seconds as usize], "a node without peers sent datagrams");
    assert!(node.engine.stats().published > seconds * NEW_KEYS_PER_SECOND / 2);
}

#[test]
fn node_without_peers_sends_nothing_and_has_no_backlog() {
    isolated_node(60);
}

fn cut_off_for(seconds: u64) {
    let now = at(1_000);
    let nodes: Vec<_> = (1..=3).map(|id| Node::new(id, now, capped)).collect();
    let mut net = Net::new(nodes, now, |_, frame| vec![frame.clone()]);
    let addrs: Vec<SocketAddr> = net.nodes.iter().map(|node| node.addr).collect();
    for node in &mut net.nodes {
        node.engine.handle_found(now, &addrs);
    }
    net.settle();
    net.run_until(at(10_000));
    assert!(net.nodes.iter().all(|node| node.engine.members().len() == 2), "the nodes have not joined each other");
    assert!(net.links.is_empty(), "an exchange is under way");

    let (mut cut_off, mut watch, mut now) = (net.nodes.pop().expect("three nodes"), Watch::default(), net.now);
    now = watch.seconds(&mut cut_off, now, seconds);
    // While the node considers its peers alive, it sends them updates within its datagram budget. Once it considers
    // them dead, it only sends a few announcements.
    let most = 2_000 + 8 * 2 + 50;
    assert!(watch.sent.iter().all(|sent| *sent <= most), "datagrams in each second: {:?}", watch.sent);
    assert_eq!(cut_off.engine.members().len(), 0, "unreachable peers still count as alive");
    let (later, alone) = (&watch.sent[20..], watch.sent[20..].iter().sum::<u64>());
    assert!(later.iter().all(|sent| *sent <= 20), "datagrams in each second: {later:?}");
    assert!(alone > 0, "the node no longer announces itself");
    assert!(watch.waiting <= 2_000, "the send queue grew to {} datagrams", watch.waiting);
    assert_eq!(cut_off.engine.stats().drops.backlog, 0);
    now = drains(&mut watch, &mut cut_off, now);

    // Once the network is back, the node rejoins, and updates flow in both directions again.
    net.run_until(now);
    assert!(net.nodes.iter().all(|node| node.engine.members().len() == 1));
    net.nodes.push(cut_off);
    for index in 0..3 {
        net.nodes[index].engine.handle_found(now, &addrs);
        net.settle();
    }
    net.run_until(now.saturating_add(Duration::from_secs(10)));
    for (spender, key) in [(0, u64::MAX), (2, u64::MAX - 1)] {
        let now = net.now;
        assert!(net.nodes[spender].check(now, key, 10).allowed);
        net.nodes[spender].engine.handle_urgent(now);
        net.settle();
        for node in &net.nodes {
            assert_eq!(node.remaining(now, key), 0, "{:?} did not receive the update", node.engine.identity().name);
        }
    }
}

#[test]
fn isolated_node_recovers_after_a_flood_of_keys() {
    cut_off_for(60);
}

/// Simulates a long incident: ten minutes of new keys, first on a standalone node, then on one cut off from its peers.
#[test]
#[ignore = "takes a minute"]
fn queues_are_empty_after_a_flood_of_ten_minutes() {
    isolated_node(600);
    cut_off_for(600);
}

#[test]
fn send_queue_is_bounded_while_the_socket_is_blocked() {
    // The silent peer must stay a member, so that the node keeps sending updates to it.
    let mut net = Net::pair(|config| {
        capped(config);
        config.pace.suspicion_timeout = Duration::from_secs(24 * 60 * 60);
    });
    let mut now = net.now;
    let mut node = net.nodes.remove(0);
    let (mut key, mut on_streams, before) = (0, 0, node.engine.stats().frames_out);
    for _ in 0..25_000 {
        for _ in 0..50 {
            key += 1;
            let _passes = node.check(now, key, 10);
        }
        now = now.saturating_add(Duration::from_millis(100));
        while node.engine.poll_timeout() <= now {
            let due = node.engine.poll_timeout();
            node.engine.handle_timeout(due.max(now.saturating_sub(Duration::from_millis(100))));
        }
        while let Some(command) = node.engine.poll_stream() {
            match command {
                StreamCommand::Open(id, _) => node.engine.handle_stream_closed(now, id),
                StreamCommand::Send(..) => on_streams += 1,
                StreamCommand::Close(_) | StreamCommand::Cut(_) => {}
            }
        }
    }
    let mut waiting = 0_u64;
    while node.engine.poll_transmit().is_some() {
        waiting += 1;
    }
    let stats = node.engine.stats();
    assert_eq!(waiting, stats.frames_out - before - on_streams, "{stats:?}");
    assert!(waiting == 1 << 16 && stats.drops.backlog > 0, "{waiting} datagrams are queued; {:?}", stats.drops);
    assert!(stats.cells <= CAP as u64 + 1);
}

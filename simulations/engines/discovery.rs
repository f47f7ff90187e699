//! Tests of discovery that is late, or returns stale, partial or empty answers.

use super::*;

fn no_node(number: u32) -> SocketAddr {
    SocketAddr::from((0x0b00_0000_u32.wrapping_add(number).to_be_bytes(), 7_946))
}

fn addrs(net: &Net) -> Vec<SocketAddr> {
    net.nodes.iter().map(|node| node.addr).collect()
}

fn peers(net: &Net) -> Vec<usize> {
    net.nodes.iter().map(|node| node.engine.members().len()).collect()
}

fn apart(count: u8) -> Net {
    let now = at(1_000);
    Net::new((1..=count).map(|id| Node::new(id, now, |_| {})).collect(), now, |_, frame| vec![frame.clone()])
}

/// Reports `addrs` to every node as the result of discovery.
fn found(net: &mut Net, addrs: &[SocketAddr]) {
    for index in 0..net.nodes.len() {
        let now = net.now;
        net.nodes[index].engine.handle_found(now, addrs);
        net.settle();
    }
}

fn pass(net: &mut Net, time: Duration) {
    net.run_until(net.now.saturating_add(time));
}

#[test]
fn nodes_join_after_discovery_finds_the_right_addresses() {
    // In each case, the first discovery result is missing, incomplete or wrong. The last address below belongs to
    // another cluster. By default, discovery runs again after 10 s.
    let firsts: [Option<Vec<SocketAddr>>; 5] = [
        None,
        Some(Vec::new()),
        Some((0..5).map(no_node).collect()),
        Some(vec![SocketAddr::from(([10, 0, 0, 1], 7_946))]),
        Some(vec![SocketAddr::from(([10, 0, 0, 9], 7_946))]),
    ];
    for first in firsts {
        let mut net = apart(3);
        let other = |config: &mut EngineConfig| config.cluster = ClusterId::new("another");
        let foreign = Node::new(9, net.now, other);
        let right: Vec<SocketAddr> = addrs(&net);
        if let Some(first) = &first {
            found(&mut net, first);
        }
        net.nodes.push(foreign);
        pass(&mut net, Duration::from_secs(10));
        // The second discovery result also includes the correct addresses of all three nodes.
        let all: Vec<_> = right.iter().copied().chain(first.iter().flatten().copied()).collect();
        for index in 0..3 {
            let now = net.now;
            net.nodes[index].engine.handle_found(now, &all);
            net.settle();
        }
        pass(&mut net, Duration::from_secs(2));
        assert_eq!(peers(&net), [2, 2, 2, 0], "the first answer was {first:?}");
        for node in &net.nodes[..3] {
            assert!(node.engine.members().iter().all(|member| right.contains(&member.addr)), "after {first:?}");
        }
    }
}

#[test]
fn peer_is_found_among_hundreds_of_stale_addresses() {
    let mut net = apart(2);
    let mut stale: Vec<_> = (0..500).map(no_node).collect();
    stale.insert(250, net.nodes[0].addr);
    let now = net.now;
    net.nodes[1].engine.handle_found(now, &stale);
    net.settle();
    // Only one of the 501 addresses belongs to the peer. Every half second, the node announces itself to 32 random
    // addresses. The probability that 400 such rounds all miss the peer is less than one in a hundred billion.
    let (mut waited, mut now) = (0, now);
    while peers(&net) != [1, 1] {
        assert!(waited < 400, "not found in {waited} rounds of announcements");
        waited += 1;
        now = now.saturating_add(Duration::from_millis(500));
        net.run_until(now);
    }
}

#[test]
fn wrong_discovery_answers_remove_no_member() {
    let mut net = apart(3);
    let all = addrs(&net);
    found(&mut net, &all);
    pass(&mut net, Duration::from_secs(5));
    assert_eq!(peers(&net), [2, 2, 2]);
    let answers = [Vec::new(), vec![all[0]], all[1..].to_vec(), vec![no_node(1)], (0..2_000).map(no_node).collect()];
    for answer in answers {
        for _ in 0..6 {
            found(&mut net, &answer);
            pass(&mut net, Duration::from_secs(10));
            assert_eq!(peers(&net), [2, 2, 2], "after {} addresses", answer.len());
        }
    }
    assert!(!net.transcript.iter().any(|line| line.contains("MemberDown")), "a member was declared down");
}

#[test]
fn empty_discovery_answer_keeps_the_known_addresses() {
    let mut net = apart(2);
    let (first, now) = (net.nodes[0].addr, net.now);
    // The second node runs alone for 10 s. Then discovery stops returning addresses, and the first node starts.
    let late = net.nodes.remove(0);
    net.nodes[0].engine.handle_found(now, &[first]);
    net.settle();
    pass(&mut net, Duration::from_secs(10));
    net.nodes[0].engine.handle_found(net.now, &[]);
    net.nodes.push(late);
    pass(&mut net, Duration::from_secs(2));
    assert_eq!(peers(&net), [1, 1]);
}

//! The life of a node: joining, publishing, idling and leaving.

use super::*;

#[test]
fn node_is_ready_at_once_if_it_finds_nothing_and_listens_if_it_finds_itself() {
    let mut node = Node::new(1, at(0), |_| {});
    let own = node.addr;
    assert_eq!(node.outputs(), Vec::<String>::new());
    node.engine.handle_found(at(5), &[own, own]);
    let mut now = at(5);
    let event = loop {
        if let Some(event) = node.engine.poll_event() {
            break event;
        }
        now = node.engine.poll_timeout();
        node.engine.handle_timeout(now);
    };
    assert_eq!((event, now), (Event::Ready, at(2_005)));
    assert_eq!(node.outputs(), Vec::<String>::new(), "the node announced itself to its own address");
    // The node emits the event `Ready` only once.
    node.engine.handle_found(now, &[own]);
    assert_eq!(node.engine.poll_event(), None);

    let mut node = Node::new(1, at(0), |_| {});
    node.engine.handle_found(at(5), &[]);
    assert_eq!(node.engine.poll_event(), Some(Event::Ready));
}

#[test]
fn node_is_ready_after_two_seconds_without_an_answer() {
    let mut node = Node::new(1, at(0), |_| {});
    node.engine.handle_found(at(0), &[SocketAddr::from(([10, 0, 0, 9], 1))]);
    let mut now = at(0);
    let mut ready = None;
    while ready.is_none() && now < at(10_000) {
        now = node.engine.poll_timeout();
        node.engine.handle_timeout(now);
        ready = std::iter::from_fn(|| node.engine.poll_event()).find(|event| *event == Event::Ready).map(|_| now);
    }
    assert!(ready.is_some_and(|at| at.as_nanos() / 1_000_000_000 == 2), "ready at {ready:?}");
}

#[test]
fn timer_calls_before_the_deadline_do_nothing() {
    let mut net = Net::pair(|_| {});
    for round in 0..300_u64 {
        // Every seventh round spends a permit, so that there is something to publish.
        if round % 7 == 0 {
            let now = net.now;
            let _answer = net.nodes[0].check(now, round, 1);
        }
        for node in &mut net.nodes {
            let wanted = node.engine.poll_timeout();
            let (before, now) = (node.engine.stats(), net.now);
            let early = Timestamp::from_nanos(now.as_nanos().midpoint(wanted.as_nanos()));
            for spurious in [now, now, early, wanted.saturating_sub(Duration::from_nanos(1))] {
                if spurious < wanted {
                    node.engine.handle_timeout(spurious);
                    node.engine.handle_urgent(spurious);
                }
            }
            assert_eq!(node.outputs(), Vec::<String>::new(), "round {round}");
            assert_eq!((node.engine.stats(), node.engine.poll_timeout()), (before, wanted), "round {round}");
        }
        let next = net.nodes.iter().map(|node| node.engine.poll_timeout()).min().expect("two nodes");
        net.run_until(next);
    }
    assert!(net.now > at(3_000), "time has hardly passed: {:?}", net.now);
}

#[test]
fn admissions_reach_the_peer_within_a_sync_interval() {
    let mut net = Net::pair(|_| {});
    let now = net.now;
    assert!(net.nodes[0].check(now, 1, 3).allowed);
    let end = now.saturating_add(Duration::from_millis(200));
    net.run_until(end);
    // Three permits were spent, and up to two may have been refilled since.
    let remaining = net.nodes[1].remaining(end, 1);
    assert!((7..10).contains(&remaining), "{remaining} remain");
    assert_eq!(net.nodes[1].engine.log().cells(), 1);
    // No permit is charged twice, even if its update arrives a second time over a stream.
    for step in 5..=100 {
        net.run_until(now.saturating_add(Duration::from_millis(100) * step));
        assert_eq!(net.nodes[1].remaining(net.now, 1), 10, "step {step}");
    }
    let cells = net.nodes[1].cells(1);
    assert_eq!((cells.len(), cells[0].count.permits, cells[0].run), (1, 3, RunId::from_raw(1)));
    assert_eq!(net.nodes.iter().map(|node| node.engine.stats().drops.total()).sum::<u64>(), 0);
}

#[test]
fn admission_that_empties_a_bucket_is_published_immediately() {
    let mut net = Net::pair(|_| {});
    let now = net.now;
    assert!(net.nodes[0].check(now, 1, 10).allowed);
    net.nodes[0].engine.handle_urgent(now);
    net.settle();
    assert_eq!(net.nodes[1].remaining(now, 1), 0);
    assert!(!net.nodes[1].check(now, 1, 1).allowed);
}

/// Runs three nodes under load for some seconds, with random numbers from `seed`. Returns the transcript.
fn transcript_of(seed: u64) -> Vec<String> {
    let now = at(1_000);
    let nodes = (1..=3).map(|id| Node::new(id, now, |config| config.seed = seed + u64::from(id))).collect();
    let mut net = Net::new(nodes, now, |_, frame| vec![frame.clone()]);
    let addrs: Vec<SocketAddr> = net.nodes.iter().map(|node| node.addr).collect();
    for node in &mut net.nodes {
        node.engine.handle_found(now, &addrs);
    }
    net.settle();
    for turn in 0..100_u64 {
        let now = net.now;
        let count = net.nodes.len();
        let _answer = net.nodes[turn as usize % count].check(now, turn % 5, turn % 3 + 1);
        net.run_until(now.saturating_add(Duration::from_millis(50)));
    }
    net.transcript
}

#[test]
fn equal_seeds_and_inputs_give_equal_outputs() {
    let (one, again) = (transcript_of(7), transcript_of(7));
    assert!(one.len() > 300, "only {} outputs", one.len());
    if let Some(at) = (0..one.len().max(again.len())).find(|at| one.get(*at) != again.get(*at)) {
        panic!("output {at} differs:\n{:?}\n{:?}", one.get(at), again.get(at));
    }
    // With another seed, the outputs must differ. Otherwise, the comparison above would prove nothing.
    assert_ne!(one, transcript_of(8));
}

#[test]
fn leaving_node_publishes_pending_permits_and_stops() {
    let mut net = Net::pair(|_| {});
    net.run_until(at(3_000));
    let now = net.now;
    assert!(net.nodes[0].check(now, 1, 3).allowed);
    net.nodes[0].engine.leave(now);
    net.settle();
    net.run_until(now.saturating_add(Duration::from_millis(600)));
    assert!(net.transcript.iter().any(|line| line.ends_with(" 0 Left")), "the node never left");
    assert_eq!(net.nodes[1].engine.members().len(), 0);
    assert_eq!(net.nodes[1].cells(1).len(), 1);
    let gone = &mut net.nodes[0];
    assert_eq!(gone.engine.poll_timeout(), Timestamp::MAX);
    gone.engine.handle_timeout(at(100_000));
    gone.engine.handle_urgent(at(100_000));
    gone.engine.leave(at(100_000));
    assert_eq!(gone.outputs(), Vec::<String>::new());
    assert_eq!(gone.engine.accept_stream(at(100_000)), None);
}

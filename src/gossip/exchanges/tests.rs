use super::*;
use crate::gossip::{
    Event, STALL_TIMEOUT,
    state_exchange::FetchReason,
    tests::{Parts, addr, at, run},
};

/// Starts an exchange, and returns its stream and the address of its peer.
fn open(node: &mut Parts, now: Timestamp) -> (StreamId, SocketAddr) {
    node.exchanges.commands.clear();
    node.exchanges().start_exchange(now);
    let Some(StreamCommand::Open(id, to)) = node.exchanges.commands.pop_front() else { panic!("no stream") };
    (id, to)
}

/// Runs one exchange between two nodes, and returns the outcomes of the first.
fn exchange(mut nodes: [&mut Parts; 2], now: Timestamp) -> Vec<Outcome> {
    let ids = [open(nodes[0], now).0, nodes[1].exchanges().accept(now).0.unwrap()];
    let mut outcomes = [Vec::new(), Vec::new()];
    while let Some(from) = nodes.iter_mut().position(|node| !node.exchanges.commands.is_empty()) {
        let to = 1 - from;
        if let Some(StreamCommand::Send(_, frame)) = nodes[from].exchanges.commands.pop_front() {
            outcomes[to].extend(nodes[to].exchanges().handle_frame(now, ids[to], &frame, Vec::new()));
            outcomes[from].extend(nodes[from].exchanges().handle_writable(now, ids[from]));
        }
    }
    let [first, _] = outcomes;
    first
}

#[test]
fn exchange_delivers_the_updates_of_lost_datagrams() {
    let mut one = Parts::new(1, &[2]);
    let mut other = Parts::new(2, &[1]);
    other.consume(30);
    other.publisher().flush_now(at(0));
    let outcomes = exchange([&mut one, &mut other], at(0));
    assert_eq!(outcomes, [Outcome::Ended { id: StreamId(1), is_completed: true }]);
    assert_eq!(one.consume(1), 69);
}

#[test]
fn join_gets_pending_permits_and_reports_its_end() {
    let mut newcomer = Parts::new(1, &[2]);
    let mut host = Parts::new(2, &[1]);
    newcomer.core.phase = Phase::Searching { since: at(0) };
    newcomer.core.roster.peers.values_mut().for_each(|peer| peer.is_established = true);
    host.consume(30);
    let outcomes = exchange([&mut newcomer, &mut host], at(0));
    assert_eq!(outcomes.last(), Some(&Outcome::Joined { history_from: Some(0) }));
    assert_eq!(newcomer.consume(1), 69);
}

#[test]
fn fetch_goes_to_its_peer_and_is_repeated_if_it_fails() {
    let mut node = Parts::new(1, &[2, 3, 4]);
    node.exchanges().fetch_levels(run(3), FetchReason::BlindStart, at(0));
    let (id, to) = open(&mut node, at(0));
    assert_eq!(to, addr(3));
    let stalled = at(0).saturating_add(STALL_TIMEOUT);
    assert_eq!(node.exchanges.overdue_streams(stalled), [id]);
    assert_eq!(node.exchanges().abort_exchange(stalled, id), Some(Outcome::Ended { id, is_completed: false }));
    assert!(node.exchanges.awaits_levels());
    assert_eq!(node.exchanges.next_timeout(), stalled.saturating_add(Exchanges::RETRY_DELAY));
}

#[test]
fn failures_are_reported_once_they_outlast_a_crash() {
    let mut node = Parts::new(1, &[2]);
    for second in 0..12 {
        let now = at(second * 1_000);
        let (id, _) = open(&mut node, now);
        node.exchanges().end_exchange(now, id, None);
        assert_eq!(node.core.outbox.events.pop_front(), (second == 8).then_some(Event::SyncFailing(addr(2))));
    }
}

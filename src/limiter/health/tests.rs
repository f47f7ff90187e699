use crate::{Quota, crdt::RunId, gossip::Member};

use super::*;

fn peer(name: &str, sync_age: Option<Duration>) -> PeerHealth {
    let addr = ([10, 0, 0, 2], 7946).into();
    let member = Member { name: name.into(), addr, run: RunId::from_raw(1), state: MemberState::Alive, is_self: false };
    PeerHealth::new(member, sync_age, Duration::from_micros(5_250))
}

fn healthy() -> Health {
    Limiter::local(Quota::per_second(1)).health()
}

#[test]
fn in_sync_requires_recent_updates_from_every_peer() {
    let mut health = Health { peers: vec![peer("a", Some(Duration::from_secs(2)))], ..healthy() };
    assert!(health.in_sync_within(Duration::from_secs(2)));
    assert!(!health.in_sync_within(Duration::from_secs(1)));
    health.peers.push(peer("b", None));
    assert!(!health.in_sync_within(Duration::MAX));
    health.peers.clear();
    assert!(health.in_sync_within(Duration::ZERO));
    health.ready = false;
    assert!(!health.in_sync_within(Duration::MAX));
}

#[test]
fn display_has_one_line_per_peer_and_escapes_names() {
    let peers = vec![peer("pod-a", Some(Duration::from_millis(12))), peer("pod-b\n\u{1b}[31m", None)];
    let text = Health { peers, found: 2, panics: 3, ..healthy() }.to_string();
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(
        lines,
        [
            "ready, 2 peers, 3 panics in background tasks",
            "10.0.0.2:7946 pod-a alive, in sync 12.0ms ago, merge lag 5.2ms",
            "10.0.0.2:7946 pod-b\\n\\u{1b}[31m alive, never in sync, merge lag 5.2ms",
        ]
    );
}

#[test]
fn display_has_each_problem_with_its_remedy_between_the_node_and_its_peers() {
    let peers = vec![peer("api-2", Some(Duration::from_millis(12)))];
    let clock_outvoted_by = Duration::from_secs(60);
    let health = Health { peers, clock_outvoted_by, short_of_memory: true, partial_merges: 2, ..healthy() };
    let text = health.with_problems_of_fields().to_string();
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(
        lines,
        [
            "ready, 1 peer, 2 partial merges: raise max_memory (0 keys in doubt)",
            "problem clock_skew: this host's wall clock differs from those of most members: synchronise the clock of \
             this host",
            "problem short_of_memory: not all counts fit into memory: raise max_memory",
            "10.0.0.2:7946 api-2 alive, in sync 12.0ms ago, merge lag 5.2ms",
        ]
    );
}

#[test]
fn local_limiter_is_always_in_sync() {
    let health = healthy();
    assert!(health.in_sync_within(Duration::ZERO) && health.peers.is_empty());
}

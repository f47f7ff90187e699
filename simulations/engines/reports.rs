//! Members that a node knows only from reports of other members. Such members may not exist.

use foca::Codec;
use peerlimit::{
    gossip::wire::{Identity, MAX_RUNS, SwimCodec, retain_updates},
    table::PeerUsage,
};

use super::*;

/// Number of reports that fit into one datagram.
const PER_DATAGRAM: u32 = 25;

fn identity(node: &Node) -> Identity {
    let Member { name, addr, run, .. } = node.engine.identity();
    Identity {
        addr,
        run,
        started: 0,
        renewals: Identity::DEFAULT_FLAGS,
        name: NodeName::try_from(name).expect("valid node name"),
    }
}

fn made_up(number: u32) -> Identity {
    let addr = SocketAddr::from(((0x0b00_0000 + number).to_be_bytes(), 7_946));
    let run = RunId::from_raw(u64::from(number) + 1_000);
    Identity { addr, run, started: 5, renewals: 0, name: NodeName::default() }
}

/// Returns the body of a SWIM message in which `src` reports `members` to `dst`.
fn body(src: &Identity, dst: &Identity, members: impl IntoIterator<Item = foca::Member<Identity>>) -> Vec<u8> {
    let message = foca::Message::Gossip;
    let header = foca::Header { src: src.clone(), src_incarnation: 0, dst: dst.clone(), message };
    let (mut codec, mut body, mut updates, mut count) = (SwimCodec, Vec::new(), Vec::new(), 0_u16);
    codec.encode_header(&header, &mut body).expect("fits");
    for member in members {
        codec.encode_member(&member, &mut updates).expect("fits");
        count += 1;
    }
    body.extend_from_slice(&count.to_be_bytes());
    body.extend_from_slice(&updates);
    body
}

/// Makes node 1 report fake members to node 0, once for each of the given states.
fn report(net: &mut Net, numbers: std::ops::Range<u32>, states: &[fn(Identity) -> foca::Member<Identity>]) {
    let (src, dst, now) = (identity(&net.nodes[1]), identity(&net.nodes[0]), net.now);
    for first in numbers.step_by(PER_DATAGRAM as usize) {
        for state in states {
            let members = (first..first + PER_DATAGRAM).map(|number| state(made_up(number)));
            let frame = encode_frame(cluster(), src.run, Tag::Swim, &body(&src, &dst, members));
            net.nodes[0].engine.handle_datagram(now, &frame);
            let _outputs = net.nodes[0].outputs();
        }
    }
}

#[test]
fn rejected_updates_are_removed_from_a_message() {
    let (src, dst) = (made_up(1), made_up(2));
    let members =
        |numbers: &[u32]| numbers.iter().map(|number| foca::Member::alive(made_up(*number))).collect::<Vec<_>>();
    let all = body(&src, &dst, members(&[3, 4, 5, 6]));
    assert_eq!(retain_updates(&all, |_| true), all);
    let even = retain_updates(&all, |update| update.id().run.raw() % 2 == 0);
    assert_eq!(even, body(&src, &dst, members(&[4, 6])));
    assert_eq!(retain_updates(&all, |_| false), body(&src, &dst, []));
    // A message that cannot be decoded is returned unchanged.
    for length in 0..all.len() {
        assert_eq!(retain_updates(&all[..length], |_| false), &all[..length]);
    }
}

#[test]
fn member_list_is_bounded_if_a_peer_reports_many_members() {
    let mut net = Net::pair(|_| {});
    report(&mut net, 0..50_000, &[foca::Member::alive]);
    let stats = net.nodes[0].engine.stats();
    assert!((200..300).contains(&stats.members), "{} members", stats.members);
    assert!(stats.drops.members > 49_000, "{:?}", stats.drops);
}

#[test]
fn member_list_is_bounded_while_members_come_and_go() {
    let mut net = Net::pair(|_| {});
    for _ in 0..10 {
        report(&mut net, 0..5_000, &[foca::Member::alive, foca::Member::down]);
        let later = net.now.saturating_add(Duration::from_millis(500));
        net.run_until(later);
    }
    assert!(net.nodes[0].engine.members().len() < 300);
    assert_eq!(net.nodes[1].engine.members().len(), net.nodes[0].engine.members().len());
}

#[test]
fn member_list_is_bounded_if_each_message_has_a_new_sender() {
    let mut net = Net::pair(|_| {});
    let (dst, now) = (identity(&net.nodes[0]), net.now);
    let node = &mut net.nodes[0];
    // Each message has a new sender, and there are twice as many senders as the member list can hold. The messages are
    // a millisecond apart, so that no rate limit drops them.
    for number in 0..2 * MAX_RUNS as u32 {
        let src = made_up(number);
        let later = now.saturating_add(Duration::from_millis(u64::from(number)));
        node.engine.handle_datagram(later, &encode_frame(cluster(), src.run, Tag::Swim, &body(&src, &dst, [])));
        let _outputs = node.outputs();
    }
    let stats = node.engine.stats();
    assert_eq!(stats.members, MAX_RUNS as u64 + 1);
    assert!(stats.drops.members > 1_000, "{:?}", stats.drops);
}

#[test]
fn made_up_members_do_not_reduce_the_quota() {
    let mut net = Net::pair(|config| config.on_partition = PartitionPolicy::Conservative);
    report(&mut net, 0..2_000, &[foca::Member::alive, foca::Member::down]);
    net.transcript.clear();
    for minutes in [1, 10] {
        net.run_until(at(1_000 + minutes * 60_000));
        let (began, node) = (net.now, &mut net.nodes[0]);
        // For a minute, the load is half of the quota.
        for step in 0..300 {
            let now = began.saturating_add(Duration::from_millis(step * 200));
            assert!(node.check(now, 8, 1).allowed, "{minutes} minutes later");
        }
    }
}

#[test]
fn made_up_members_do_not_delay_updates() {
    let mut net = Net::pair(|_| {});
    report(&mut net, 0..5_000, &[foca::Member::alive]);
    net.run_until(at(31_000));
    for key in 100..130 {
        assert!(net.nodes[0].check(net.now, key, 10).allowed);
        let later = net.now.saturating_add(Duration::from_millis(100));
        net.run_until(later);
    }
    let unknown = (100..130).filter(|key| net.nodes[1].cells(*key).is_empty()).count();
    assert!(unknown <= 3, "{unknown} of 30 spent keys are unknown to the peer");
}

/// A full log drops cells at once, so only the version numbers reveal that a datagram is a duplicate.
#[test]
fn repeated_datagrams_count_once_even_if_the_log_is_full() {
    let mut net = Net::pair(|config| config.limits.max_cells = 1);
    let (now, peer) = (net.now, net.nodes[1].run());
    let node = &mut net.nodes[0];
    node.engine.handle_datagram(now, &datagram(peer, &[node.delta(1, 0, 1, 1)]));
    // Every second datagram is lost.
    for gap in 1..=40 {
        node.engine.handle_datagram(now, &datagram(peer, &[node.delta(1, gap * 2, gap * 2 + 1, gap * 2 + 1)]));
    }
    let last = datagram(peer, &[node.delta(9, 0, 2, 1_001)]);
    for _ in 0..3 {
        node.engine.handle_datagram(now, &last);
    }
    assert_eq!(node.remaining(now, 9), 8, "two permits were admitted");
}

/// A member can report any digest in any scope, so two scopes may contain the same digest.
#[test]
fn equal_digests_in_two_scopes_are_different_keys() {
    let mut net = Net::pair(|_| {});
    let (now, peer) = (net.now, net.nodes[1].run());
    let node = &mut net.nodes[0];
    let other = node.table.scopes().get_or_add("other", Quota::per_second(10));
    node.table.set_quota(&other, Quota::per_second(20), || now);
    let key = other.digest(b"user");
    assert!(node.table.decide(&other.meter(), key, 5, now).allowed);
    let forged = Delta { digest: key, ..node.delta(1, 0, 1, 1) };
    node.engine.handle_datagram(now, &datagram(peer, &[forged]));
    assert_eq!(node.table.peek(&other.meter(), key, 1, now).remaining, 15);
    assert_eq!(node.table.peek(&node.spec.meter(), key, 1, now).remaining, 9);
    node.table.merge_usage(&other.meter(), key, PeerUsage::of(1, now), now);
    assert_eq!(node.table.peek(&other.meter(), key, 1, now).remaining, 14);
}

/// In a full member list, a node that makes direct contact replaces one that is known only second-hand.
#[test]
fn full_member_list_evicts_unconfirmed_members() {
    let mut net = Net::pair(|_| {});
    let (dst, now) = (identity(&net.nodes[0]), net.now);
    let send_from = |net: &mut Net, number: u32| {
        let src = made_up(number);
        let later = now.saturating_add(Duration::from_millis(u64::from(number)));
        net.nodes[0].engine.handle_datagram(later, &encode_frame(cluster(), src.run, Tag::Swim, &body(&src, &dst, [])));
        let _outputs = net.nodes[0].outputs();
        net.nodes[0].engine.members().iter().any(|member| member.run == src.run)
    };
    assert!((0..300).all(|number| send_from(&mut net, number)));
    report(&mut net, 10_000..12_000, &[foca::Member::alive]);
    assert_eq!(net.nodes[0].engine.members().len(), MAX_RUNS);
    assert!((300..320).all(|number| send_from(&mut net, number)));
    assert_eq!(net.nodes[0].engine.members().len(), MAX_RUNS);
}

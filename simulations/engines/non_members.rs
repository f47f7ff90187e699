//! Limits on the datagrams that non-members can make a node send.

use super::*;
use foca::Codec;
use peerlimit::gossip::wire::{HEADER_LEN, Identity, SwimCodec};

/// Builds an announcement that claims to come from the given address and run id.
fn announcement(to: SocketAddr, addr: SocketAddr, run: u64) -> Bytes {
    let run = RunId::from_raw(run);
    let src = Identity { addr, run, started: 5, renewals: 0, name: NodeName::default() };
    let message = foca::Message::Announce;
    let header = foca::Header { src, src_incarnation: 0, dst: Identity::unknown(to), message };
    let mut body = Vec::new();
    SwimCodec.encode_header(&header, &mut body).expect("fits");
    encode_frame(cluster(), run, Tag::Swim, &body)
}

fn sent(node: &mut Node) -> Vec<Transmit> {
    std::iter::from_fn(|| node.engine.poll_transmit()).collect()
}

#[test]
fn answers_to_one_address_are_limited() {
    let mut net = Net::pair(|_| {});
    let (now, node) = (net.now, &mut net.nodes[0]);
    let _before = sent(node);
    let victim = SocketAddr::from(([192, 0, 2, 1], 80));
    // All 1,000 announcements claim to come from the victim's address. The first 300 each contain a different unknown
    // run id. The next 300 contain the run id of a member. The last 400 all contain the unknown run id 900.
    for run in (100..400).chain([2; 300]).chain([900; 400]) {
        node.engine.handle_datagram(now, &announcement(node.addr, victim, run));
    }
    let answers = sent(node).iter().filter(|transmit| transmit.to == victim).count();
    let most = NonMembers::ADDRESS_BURST as usize;
    assert!(answers <= 2 * most, "sent {answers} datagrams to the spoofed address");
    assert_eq!(node.engine.stats().drops.unknown_senders, 1_000 - most as u64);
    // A second later, the node accepts `ADDRESS_RATE` more announcements.
    let later = now.saturating_add(Duration::from_secs(1));
    for _ in 0..1_000 {
        node.engine.handle_datagram(later, &announcement(node.addr, victim, 900));
    }
    assert_eq!(node.engine.stats().drops.unknown_senders, 2_000 - most as u64 - NonMembers::ADDRESS_RATE);
}

#[test]
fn answers_to_many_addresses_are_limited() {
    let mut node = Node::new(1, at(1_000), |_| {});
    let now = at(1_000);
    for number in 0..10_000_u32 {
        let addr = SocketAddr::from(((0x0b00_0000 + number).to_be_bytes(), 7946));
        node.engine.handle_datagram(now, &announcement(node.addr, addr, u64::from(number) + 10));
    }
    let stats = node.engine.stats();
    assert_eq!(stats.drops.unknown_senders, 10_000 - NonMembers::RECEIVE_RATE);
    assert!(stats.members <= NonMembers::RECEIVE_RATE + 1);
}

#[test]
fn flood_of_announcements_does_not_delay_members() {
    let mut net = Net::pair(|_| {});
    let now = net.now;
    for number in 0..5_000_u32 {
        let addr = SocketAddr::from(((0x0b00_0000 + number).to_be_bytes(), 7946));
        let to = net.nodes[0].addr;
        net.nodes[0].engine.handle_datagram(now, &announcement(to, addr, u64::from(number) + 10));
        let _answers = sent(&mut net.nodes[0]);
    }
    let before = net.nodes[0].engine.stats().drops;
    assert!(before.unknown_senders > 2_000, "{before:?}");
    assert!(net.nodes[1].check(now, 1, 3).allowed);
    net.nodes[1].engine.handle_timeout(now.saturating_add(Duration::from_millis(250)));
    let updates = sent(&mut net.nodes[1]);
    updates.iter().for_each(|transmit| net.nodes[0].engine.handle_datagram(now, &transmit.payload));
    assert_eq!(net.nodes[0].engine.log().cells(), 1);
    assert_eq!(net.nodes[0].engine.stats().drops, before);
}

#[test]
fn node_with_a_secret_does_not_answer_outsiders() {
    let secrets = |config: &mut EngineConfig| config.secrets = Some(Secrets::new([[7; 32]]).expect("one"));
    let mut node = Node::new(1, at(1_000), secrets);
    for run in 10..1_000 {
        let addr = SocketAddr::from(([192, 0, 2, 1], 80));
        let plain = announcement(node.addr, addr, run);
        node.engine.handle_datagram(at(1_000), &plain);
        let mut sealed = plain.to_vec();
        sealed[HEADER_LEN - 1] = Tag::Sealed as u8;
        node.engine.handle_datagram(at(1_000), &sealed);
    }
    assert_eq!(node.outputs(), Vec::<String>::new());
    let stats = node.engine.stats();
    assert_eq!((stats.drops.unsealed, stats.drops.unknown_secret, stats.drops.total()), (990, 990, 1_980));
    assert_eq!((stats.members, stats.runs), (1, 1));
}

#[test]
fn indirect_probes_to_non_members_are_limited() {
    let mut net = Net::pair(|_| {});
    let now = net.now;
    let identity = |node: &Node| Identity {
        addr: node.addr,
        run: node.run(),
        started: 0,
        renewals: Identity::DEFAULT_FLAGS,
        name: NodeName::try_from(node.engine.identity().name).expect("valid node name"),
    };
    let (src, dst) = (identity(&net.nodes[1]), identity(&net.nodes[0]));
    let node = &mut net.nodes[0];
    let _before = sent(node);
    for number in 0..5_000_u32 {
        let target = Identity::unknown(SocketAddr::from(((0x0b00_0000 + number).to_be_bytes(), 7946)));
        let message = foca::Message::PingReq { target, probe_number: 1 };
        let header = foca::Header { src: src.clone(), src_incarnation: 0, dst: dst.clone(), message };
        let mut body = Vec::new();
        SwimCodec.encode_header(&header, &mut body).expect("fits");
        node.engine.handle_datagram(now, &encode_frame(cluster(), src.run, Tag::Swim, &body));
    }
    let allowed = sent(node).len() as u64;
    let dropped = node.engine.stats().drops.to_non_members;
    assert!(dropped > 2_000 && allowed <= NonMembers::SEND_RATE, "{allowed} datagrams sent, {dropped} dropped");
    assert_eq!(allowed + dropped, 5_000);
}

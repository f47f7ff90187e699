use crate::gossip::{
    tests::{Parts, addr, at},
    wire::DeltaFrame,
};

/// Runs the timers, and returns the total of each delta that is sent.
fn sent_at(node: &mut Parts, millis: u64) -> Vec<u64> {
    node.publisher().handle_timeout(at(millis));
    let transmits = node.transmits();
    let frames = transmits.iter().map(|transmit| node.decode(transmit));
    let deltas = frames.flat_map(|frame| DeltaFrame::decode_as(frame.tag, frame.body).unwrap().deltas);
    deltas.map(|delta| delta.to).collect()
}

#[test]
fn key_far_from_its_limit_waits_for_the_flush() {
    let mut node = Parts::new(1, &[2]);
    node.consume(1);
    assert_eq!(node.publish.next_timeout(&node.core), at(200));
    assert_eq!([199, 200, 400].map(|millis| sent_at(&mut node, millis)), [vec![], vec![1], vec![]]);
}

#[test]
fn urgent_key_is_pushed_at_once_and_repeated_twice() {
    let mut node = Parts::new(1, &[2]);
    node.consume(90);
    assert_eq!([0, 5, 10, 15].map(|millis| sent_at(&mut node, millis)), [vec![90], vec![90], vec![90], vec![]]);
    assert_eq!((node.core.stats.pushes, node.core.stats.published), (1, 90));
}

#[test]
fn forced_flush_sends_one_frame_to_each_peer() {
    let mut node = Parts::new(1, &[2, 3]);
    node.consume(1);
    node.publisher().flush_now(at(0));
    let [one, other] = node.transmits().try_into().unwrap();
    assert_eq!((one.to, other.to), (addr(2), addr(3)));
    assert_eq!(one.payload, other.payload);
}

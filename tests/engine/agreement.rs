//! What a node reports about its peers: when it was last in sync with them, and how late their updates arrive.

use super::*;

#[test]
fn reported_lag_includes_the_time_until_an_update_is_sent() {
    let mut net = Net::pair(|_| {});
    net.run_until(at(3_000));
    let lag = |net: &Net| net.nodes[1].engine.peers(net.now)[0].merge_lag;
    assert_eq!(lag(&net), Duration::ZERO);
    // The key stays far from its limit, so the permit is not published until the next periodic flush.
    assert!(net.nodes[0].check(at(3_000), 1, 1).allowed);
    net.run_until(at(3_500));
    let delay = lag(&net);
    assert!(delay > Duration::ZERO && delay <= Duration::from_millis(200), "{delay:?}");
    net.run_until(at(32_000));
    assert_eq!(lag(&net), delay);
    net.run_until(at(70_000));
    assert_eq!(lag(&net), Duration::ZERO);
}

#[test]
fn node_knows_when_it_was_last_in_sync_with_a_peer() {
    let mut net = Net::pair(|_| {});
    net.run_until(at(10_000));
    for node in &net.nodes {
        let age = node.engine.peers(net.now)[0].sync_age.expect("the nodes were in sync");
        assert!(age < Duration::from_secs(3), "{age:?} at {:?}", net.now);
    }
    // The network is cut. No update arrives any more, so the time since the last sync grows.
    net.wire = |_, _| Vec::new();
    net.run_until(at(11_500));
    let age = |net: &Net| {
        net.nodes[0].engine.peers(net.now).first().map(|peer| peer.sync_age.expect("the nodes were in sync before"))
    };
    assert!(age(&net).is_none_or(|age| age >= Duration::from_millis(1_500)), "{:?}", age(&net));
}

#[test]
fn reported_lag_includes_the_time_to_recover_a_lost_update() {
    let mut net = Net::pair(|config| config.pace.sync_interval = Duration::from_millis(100));
    net.run_until(at(3_000));
    // The network drops all deltas, so updates arrive only through anti-entropy.
    net.wire = |_, frame| if frame.len() < 200 && is_deltas(frame) { Vec::new() } else { vec![frame.clone()] };
    assert!(net.nodes[0].check(at(3_000), 1, 3).allowed);
    net.run_until(at(8_000));
    assert_eq!(net.nodes[1].remaining(net.now, 1), 10, "the bucket is full again");
    let lag = net.nodes[1].engine.peers(net.now)[0].merge_lag;
    assert!(lag >= Duration::from_millis(300) && lag <= Duration::from_secs(5), "{lag:?}");
}

fn is_deltas(frame: &Bytes) -> bool {
    let prefix = encode_frame(cluster(), RunId::from_raw(1), Tag::Deltas, &[]);
    let other = encode_frame(cluster(), RunId::from_raw(2), Tag::Deltas, &[]);
    frame.starts_with(&prefix) || frame.starts_with(&other)
}

//! The sweep that frees idle buckets and cells.

use super::*;

/// Runs the engine until its next timer is more than a second away. Returns the time of that timer, and the number of
/// calls to the engine.
fn run_until_idle(node: &mut Node, mut now: Timestamp) -> (Timestamp, usize) {
    for steps in 1..10_000 {
        node.engine.handle_timeout(now);
        let _outputs = node.outputs();
        let next = node.engine.poll_timeout();
        if next.saturating_since(now) > Duration::from_secs(1) {
            return (next, steps);
        }
        now = next;
    }
    panic!("the next timer is never more than a second away");
}

#[test]
fn sweep_ends_after_one_pass_over_table_and_log() {
    // The 3,000 buckets are idle but still refilling, so none is evicted. Sweeping the table takes five steps, and
    // sweeping the log takes three.
    let hour = Duration::from_secs(3_600);
    let mut node = Node::with_quota(1, at(1_000), Quota::per_day(10), |config| {
        config.key_ttl = Duration::from_secs(20);
        (config.pace.sync_interval, config.pace.anti_entropy_interval) = (hour, 100 * hour);
    });
    let own = node.addr;
    node.engine.handle_found(at(1_000), &[own]);
    // A young node keeps all its cells, for 15 anti-entropy intervals.
    let start = at(1_000).saturating_add(1_600 * hour);
    node.engine.handle_timeout(start);
    for key in 0..3_000 {
        assert!(node.check(start, key, 5).allowed);
    }
    let mut now = start;
    while node.engine.log().cells() < 3_000 {
        now = run_until_idle(&mut node, now).0;
        assert!(now < start.saturating_add(2 * hour), "some keys were not published within two hours");
    }
    // From the tenth sweep on, all cells are idle.
    for _ in 0..12 {
        let steps;
        (now, steps) = run_until_idle(&mut node, now);
        assert!(steps >= 5, "the sweep ended after only {steps} steps");
        assert!(steps <= 5 + 3, "{steps} steps");
    }
    assert_eq!((node.engine.log().cells(), node.table.stats().keys), (0, 3_000), "the buckets hold the counts");
}

//! Refunds that reach an owner just before it leaves, and find its bucket full.

use super::*;

/// Lets a member admit some permits in its share, and refunds two through the owner, which then leaves. Returns what a
/// burst gets after the `pause`, and how many permits each node then counts.
fn burst_after_a_refund(nodes: usize, period: &str, in_share: u64, pause: Duration) -> (u64, Vec<u64>) {
    let mut cluster = start(0, nodes, &format!("100 per {period}"), Mode::MostlyLocal, with_default_timeout);
    let owner = owner_of(&mut cluster, KEY);
    cluster.run_for(secs(2));
    send(&mut cluster, (owner + 1) % nodes, in_share);
    assert_eq!(admitted(&cluster, KEY), in_share, "the member has asked the owner");
    cluster.call_for(owner, None, KEY, Op::Refund, 2);
    cluster.leave(owner);
    cluster.run_for(pause);

    cluster.requests.clear();
    (0..2).for_each(|_| ambush(&mut cluster, KEY));
    cluster.run_for(secs(2));
    let count = |node| cluster.count_of(node, EXACT, cluster.level_of(node, EXACT, KEY).0);
    (admitted(&cluster, KEY), cluster.serving().into_iter().map(count).collect())
}

fn cases() -> impl Iterator<Item = (usize, &'static str)> {
    let periods = ["1d", "fixed 1h", "sliding 1h", "calendar month"];
    [2, 3, 10].into_iter().flat_map(move |nodes| periods.map(|period| (nodes, period)))
}

#[test]
fn refund_that_waits_for_a_share_survives_the_leave_of_its_owner() {
    for (nodes, period) in cases() {
        for pause in [millis(20), secs(2)] {
            let expected = (100, vec![100; nodes - 1]);
            assert_eq!(burst_after_a_refund(nodes, period, 2, pause), expected, "{period}, after {pause:?}");
        }
    }
}

#[test]
fn surplus_refund_of_a_leaving_owner_counts_at_most_once_and_soon_expires() {
    for (nodes, period) in cases() {
        for (pause, most) in [(millis(20), 102), (secs(2), 100)] {
            let (burst, _) = burst_after_a_refund(nodes, period, 0, pause);
            assert!((100..=most).contains(&burst), "{burst} on {nodes} nodes, {period}, after {pause:?}");
        }
    }
}

//! What nodes report about members that they do not reach.

use ProblemKind::{MembersMissing, SilentAddresses};

use super::*;

fn list(net: &mut Net, last: u8) {
    net.nodes.iter_mut().for_each(|node| node.engine.handle_found(net.now, &addrs(1..=last)));
}

#[track_caller]
fn assert_all_report(net: &Net, kinds: &[ProblemKind]) {
    for problems in net.nodes.iter().map(|node| node.engine.problems(net.now)) {
        assert!(problems.iter().map(|problem| &problem.kind).eq(kinds), "{problems:?}");
    }
}

#[test]
fn both_pairs_report_a_split_until_it_heals() {
    for listed in [1, 4] {
        let mut net = Net::seeded(4);
        list(&mut net, listed);
        let mut other = Net::new(net.nodes.split_off(2), net.now, net.wire);
        for part in [&mut net, &mut other] {
            part.wait(15);
            assert_all_report(part, &[MembersMissing]);
        }
        net.nodes.append(&mut other.nodes);
        net.wait(10);
        assert_all_report(&net, &[]);
    }
}

#[test]
fn crashed_member_is_a_problem_only_while_it_is_listed() {
    let mut net = Net::seeded(3);
    list(&mut net, 3);
    net.nodes.pop();
    net.wait(15);
    assert_all_report(&net, &[MembersMissing]);
    list(&mut net, 2);
    net.start(daily(4, net.now, |_| {}), &addrs(1..=2));
    net.wait(1);
    assert_all_report(&net, &[]);
}

#[test]
fn listed_address_is_a_problem_after_a_silent_minute() {
    let mut net = Net::seeded(2);
    list(&mut net, 2);
    net.wait(20);
    net.close_last();
    net.wait(55);
    assert_all_report(&net, &[]);
    net.wait(10);
    assert_all_report(&net, &[SilentAddresses]);
    list(&mut net, 1);
    assert_all_report(&net, &[]);
}

#[test]
fn node_that_leaves_while_cut_off_reports_its_counts() {
    // After a cut of one second, the peer still counts as alive.
    for cut_for in [None, Some(1), Some(15)] {
        let mut net = Net::seeded(2);
        if let Some(seconds) = cut_for {
            net.wire = |_, _| Vec::new();
            net.wait(seconds);
        }
        for node in [1, 0] {
            assert!(net.nodes[node].check(net.now, 1, 2).allowed);
            net.nodes[node].engine.leave(net.now);
            net.settle();
            // As long as `Limiter::close` waits.
            net.wait(3);
            assert_eq!(net.nodes[node].engine.has_stranded_counts(), cut_for.is_some(), "{cut_for:?}");
        }
    }
}

#[test]
fn dropped_voter_sends_its_updates_but_does_not_leave() {
    for (policy, members) in [(PartitionPolicy::Available, 1), (PartitionPolicy::Majority, 2)] {
        let mut net = Net::empty();
        (1..=2).for_each(|id| net.start(daily(id, net.now, |config| config.on_partition = policy), &addrs(1..=2)));
        net.wait(3);
        assert!(net.nodes[1].check(net.now, 1, 2).allowed);
        net.refuses_streams = true;
        net.nodes[1].engine.leave_at_once(net.now);
        net.settle();
        assert_eq!((net.nodes[0].remaining(net.now, 1), net.member_counts()[0]), (48, members), "{policy:?}");
    }
}

#[test]
fn node_that_resumes_reports_no_vanished_peers() {
    for count in [3, 8] {
        let mut net = Net::seeded(count);
        let mut paused = net.nodes.pop().unwrap();
        net.datagrams.clear();
        net.wait(20);
        // The socket has kept the datagrams of the pause.
        for (_, _, datagram) in net.datagrams.iter().filter(|(_, to, _)| *to == paused.addr) {
            paused.engine.handle_datagram(net.now, datagram);
        }
        net.nodes.push(paused);
        for _ in 0..100 {
            assert_eq!(net.nodes.last().unwrap().engine.problems(net.now), [], "{count} nodes");
            net.run_until(net.now.saturating_add(Duration::from_millis(100)));
        }
        assert_all_report(&net, &[]);
    }
}

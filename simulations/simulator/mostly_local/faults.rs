//! Silent members, deploys and packet loss: what they add to a burst, and what the nodes report.

use peerlimit::{Preset, ProblemKind, gossip::owner_among};
use peerlimit_testkit::sim::{network::Cut, play_some_or_all};

use super::*;

const NODES: usize = 10;
const HOURLY: &str = "100 per fixed 1h";
/// A node's share of [`HOURLY`].
const SHARE: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    Crash,
    Pause,
    /// The member runs for only half of each 100 ms.
    Throttling,
}

fn count_of(cluster: &Cluster, node: usize, key: &str) -> u64 {
    cluster.count_of(node, EXACT, cluster.level_of(node, EXACT, key).0)
}

/// Returns the nodes that report missed recalls.
fn reporting(cluster: &Cluster) -> Vec<usize> {
    let reports = |node: &usize| {
        let problems = cluster.engine(*node).problems(cluster.time_at(*node));
        problems
            .iter()
            .any(|problem| problem.kind == ProblemKind::ExactTrouble && problem.description.contains("recalls"))
    };
    cluster.serving().into_iter().filter(reports).collect()
}

fn missed_recalls(cluster: &Cluster) -> u64 {
    cluster.serving().into_iter().map(|node| cluster.engine(node).stats().missed_recalls).sum()
}

#[test]
fn silent_member_costs_at_most_its_share() {
    const FAULTY: usize = NODES - 1;
    play_some_or_all("silent_member_costs_at_most_its_share", [4, 40], |seed, _| {
        let fault = [Fault::None, Fault::Crash, Fault::Pause, Fault::Throttling][seed as usize % 4];
        let mut cluster = start(seed, NODES, HOURLY, Mode::MostlyLocal, |_| {});
        let keys: Vec<_> = KEYS[..300].iter().copied().filter(|key| owner_of(&mut cluster, key) != FAULTY).collect();
        let (hot, honest) = keys.split_at(30);
        // The member takes its shares with it.
        hot.iter().for_each(|key| (0..SHARE).for_each(|_| cluster.request(FAULTY, key)));
        match fault {
            Fault::Crash => cluster.crash(FAULTY),
            Fault::Pause => cluster.freeze(FAULTY),
            Fault::None | Fault::Throttling => {}
        }
        // In each tenth of a second, another key gets a burst of twice its quota.
        for key in hot {
            let choose = |cluster: &mut Cluster| {
                if cluster.rng.random_bool(0.7) { *key } else { honest[cluster.rng.random_range(0..honest.len())] }
            };
            if fault == Fault::Throttling {
                cluster.freeze(FAULTY);
            }
            spray(&mut cluster, EXACT, 5_000, millis(50), choose);
            if fault == Fault::Throttling {
                cluster.thaw(FAULTY);
            }
            spray(&mut cluster, EXACT, 1_000, millis(50), choose);
        }
        cluster.thaw(FAULTY);
        cluster.run_for(secs(10));
        assert!(cluster.requests.iter().all(|of| !of.timed_out && (of.allowed || hot.contains(&of.key))), "{fault:?}");
        let allowed = if fault == Fault::None { 0 } else { SHARE };
        let most = hot.iter().map(|key| admitted(&cluster, key)).max().unwrap_or_default();
        let longest = cluster.requests.iter().map(|request| request.waited).max().unwrap_or_default();
        println!("| {fault:?} | the largest burst: {most} | the longest wait: {longest:?} |");
        assert!((100..=100 + allowed).contains(&most), "{fault:?}: {most}");
        for key in &keys {
            let lost = if fault == Fault::Crash && hot.contains(key) { SHARE } else { 0 };
            assert_eq!(count_of(&cluster, 0, key) + lost, admitted(&cluster, key), "{fault:?}, key {key}");
        }
        assert_eq!(missed_recalls(&cluster) == 0, fault == Fault::None);
    });
}

/// The node that returns has missed the permits of three seconds, which have long refilled.
#[test]
fn short_cut_refuses_no_honest_request() {
    play_some_or_all("short_cut_refuses_no_honest_request", [4, 20], |seed, _| {
        let mut cluster = start(seed, NODES, "100 per 1s", Mode::MostlyLocal, with_default_timeout);
        let (from, until) = (cluster.now + secs(2), cluster.now + secs(5));
        cluster.cuts.push(Cut { from, until, a: vec![0], b: (1..NODES).collect(), one_way: false });
        // Each of four keys uses three quarters of its rate.
        for key in KEYS[..4].iter().cycle().take(3_000) {
            let first = usize::from((from..until).contains(&cluster.now));
            let node = cluster.rng.random_range(first..NODES);
            cluster.request(node, key);
            cluster.run_for(secs(1) / 300);
        }
        cluster.run_for(secs(1));
        assert_eq!(cluster.requests.iter().filter(|request| request.allowed).count(), 3_000);
    });
}

#[test]
fn rolling_deploy_refuses_no_honest_request() {
    play_some_or_all("rolling_deploy_refuses_no_honest_request", [2, 20], |seed, _| {
        let before = BOTH[seed as usize % 2];
        let mut cluster = start(seed, NODES, HOURLY, before, |_| {});
        cluster.is_mostly_local = true;
        let mut bursts = 0;
        // In each tenth of a second, another key gets a burst. Honest keys begin at 1,000.
        let mut serve_one_second = |cluster: &mut Cluster| {
            for _ in 0..10 {
                bursts += 1;
                if bursts % 3 == 0 {
                    ambush(cluster, KEYS[bursts]);
                }
                spray(cluster, EXACT, 4_000, millis(100), |cluster| {
                    KEYS[if cluster.rng.random_bool(0.6) { bursts } else { cluster.rng.random_range(1_000..3_000) }]
                });
            }
            assert!(reporting(cluster).is_empty());
        };
        for node in 0..NODES {
            cluster.seeds.push(NODES + node);
            cluster.start(NODES + node);
            serve_one_second(&mut cluster);
            cluster.leave(node);
            serve_one_second(&mut cluster);
        }
        cluster.run_for(secs(10));
        let mut counts = vec![0; 3_000];
        for request in &cluster.requests {
            let key: usize = request.key.parse().expect("a number");
            assert!(request.allowed || key < 1_000, "{request:?}");
            counts[key] += u64::from(request.allowed);
        }
        for (key, count) in KEYS.iter().zip(&counts) {
            assert_eq!(count_of(&cluster, NODES, key), *count, "key {key}");
        }
        let over = counts.iter().filter(|count| **count > 100).count();
        let most = counts.iter().copied().max().unwrap_or_default();
        println!("| from {before:?} | the largest of {bursts} bursts: {most} | over the quota: {over} |");
        match before {
            // An owner that lacks the setting recalls no shares.
            Mode::PlainExact => assert!(most <= 100 + SHARE * NODES as u64, "{most}"),
            Mode::MostlyLocal => {
                // Only the first burst of each second meets a join or a leave, and so can reach two owners.
                for (burst, count) in counts.into_iter().enumerate() {
                    let excess = if burst % 10 == 1 { 2 * SHARE } else { 0 };
                    assert!(count <= 100 + excess, "burst {burst} gets {count}");
                }
                assert!(over <= 5, "{over}");
            }
        }
    });
}

#[test]
fn only_bursts_in_the_moment_of_a_join_get_more() {
    play_some_or_all("only_bursts_in_the_moment_of_a_join_get_more", [8, 200], |seed, _| {
        let [exact, local] = BOTH.map(|mode| {
            let mut cluster = start(seed, NODES, HOURLY, mode, |_| {});
            cluster.start(NODES);
            cluster.run_for(millis(seed % 20));
            (0..25).for_each(|_| _ = spray(&mut cluster, EXACT, 20_000, millis(1), |_| KEY));
            cluster.run_for(secs(1));
            admitted(&cluster, KEY)
        });
        assert!((100..=exact + 50).contains(&local), "{exact}, {local}");

        // In each millisecond of the join, another key gets a burst. A key that has two owners then gets up to 200 in a
        // plain exact scope.
        let mut cluster = start(seed, NODES, HOURLY, Mode::MostlyLocal, |_| {});
        cluster.start(NODES);
        for key in &KEYS[..25] {
            ambush(&mut cluster, key);
            cluster.run_for(millis(1));
        }
        cluster.run_for(secs(1));
        let wrong: Vec<_> = KEYS[..25].iter().map(|key| admitted(&cluster, key)).filter(|got| *got != 100).collect();
        println!("| a join {} ms before the burst | {exact} | {local} | other bursts: {wrong:?} |", seed % 20);
        let runs = Vec::from_iter((0..=NODES).map(|node| cluster.engine(node).identity().run));
        for (millisecond, key) in KEYS[..25].iter().enumerate() {
            let has_moved = owner_among(runs.clone(), cluster.exact_digest(key)) == Some(runs[NODES]);
            let most = match millisecond {
                // Only some nodes know the new member.
                1 => 104,
                // Only some nodes know that the new member is ready.
                5..=10 if has_moved => 174,
                _ => 100,
            };
            let got = admitted(&cluster, key);
            assert!((100..=most).contains(&got), "the burst after {millisecond} ms gets {got}, moved: {has_moved}");
        }
    });
}

/// The owner has recalled the shares for seconds, but the new member has not closed its share.
#[test]
fn new_member_ends_the_trust_in_a_recall() {
    play_some_or_all("new_member_ends_the_trust_in_a_recall", [4, 40], |seed, _| {
        let mut cluster = start(seed, 3, HOURLY, Mode::MostlyLocal, |_| {});
        let owner = owner_of(&mut cluster, KEY);
        // Each of these requests reaches the reserve above its priority, so the recalls last longer and longer.
        for _ in 0..20 {
            cluster.call(owner, None, KEY, Op::Decide { keep: 75 });
            cluster.run_for(millis(500));
        }
        cluster.start(3);
        cluster.run_until_true("the new member is ready", secs(5), |of| of.serving().len() == 4 && of.all_see_all());
        send(&mut cluster, 3, 6);
        send(&mut cluster, owner, 100);
        cluster.run_for(secs(1));
        assert_eq!(admitted(&cluster, KEY), 100);
    });
}

/// The owner holds the requests for three eighths of the timeout, and its answers need a further quarter.
#[test]
fn owner_that_waits_for_a_silent_member_is_not_bypassed() {
    let mut cluster = start(1, NODES, HOURLY, Mode::MostlyLocal, |cluster| cluster.link.delay = millis(6));
    let owner = owner_of(&mut cluster, KEY);
    cluster.freeze((owner + 1) % NODES);
    spray(&mut cluster, EXACT, 20_000, millis(50), |_| KEY);
    cluster.run_for(millis(200));
    assert_eq!((admitted(&cluster, KEY), cluster.traffic.withdrawals), (100, 0));
}

#[test]
fn refunds_of_local_admissions_are_not_lost() {
    // The refunding node, relative to the admitting one; the packet loss; the time between both calls.
    for (step, loss, pause) in [(0, 0.0, 20), (0, 0.0, 250), (1, 0.0, 20), (0, 0.05, 250)] {
        let mut cluster = start(1, 5, "1000 per fixed 1h", Mode::MostlyLocal, |_| {});
        cluster.link.loss = loss;
        // Each count returns to 0, so a refund that overtakes its admission finds the bucket full.
        for keys in KEYS[..2_000].chunks(100) {
            (0..).zip(keys).for_each(|(number, key)| cluster.request(number % 5, key));
            cluster.run_for(millis(pause));
            (0..).zip(keys).for_each(|(number, key)| _ = cluster.call((number + step) % 5, None, key, Op::Refund));
            cluster.run_for(millis(137));
        }
        cluster.link.loss = 0.0;
        cluster.run_for(secs(20));
        let charged = KEYS[..2_000].iter().filter(|key| (0..5).any(|node| count_of(&cluster, node, key) != 0));
        assert_eq!(charged.count(), 0, "step {step}, loss {loss}, after {pause} ms");
    }
}

/// A caller with a short timeout would withdraw its refund before the owner's recall ends.
#[test]
fn refund_waits_for_no_recall() {
    let mut cluster = start(1, 3, HOURLY, Mode::MostlyLocal, |cluster| cluster.waiting_for_owners.timeout = secs(1));
    let owner = owner_of(&mut cluster, KEY);
    let sender = (owner + 1) % 3;
    cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, 40);
    cluster.run_for(secs(1));
    cluster.freeze((owner + 2) % 3);
    cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, 40);
    cluster.waiting_for_owners.timeout = millis(50);
    cluster.call_for(sender, None, KEY, Op::Refund, 30);
    cluster.run_for(millis(500));
    (0..3).for_each(|node| cluster.thaw(node));
    cluster.run_for(secs(5));
    assert_eq!([0, 1, 2].map(|node| count_of(&cluster, node, KEY)), [50; 3]);
}

/// A plain handle keeps its default of 50 ms, on which the timeout of a proxy may rest.
#[test]
fn hasty_caller_keeps_its_timeout_during_a_longer_recall() {
    let mut cluster = start(1, 3, HOURLY, Mode::MostlyLocal, with_default_timeout);
    let owner = owner_of(&mut cluster, KEY);
    cluster.freeze((owner + 2) % 3);
    cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, 80);
    cluster.waiting_for_owners.timeout = millis(50);
    for node in [owner, (owner + 1) % 3] {
        cluster.call_for(node, None, KEY, Op::Decide { keep: 0 }, 10);
    }
    cluster.run_for(millis(51));
    assert_eq!(admitted(&cluster, KEY), 2);
    cluster.run_for(millis(500));
    assert_eq!((admitted(&cluster, KEY), count_of(&cluster, owner, KEY)), (3, 100));
}

#[test]
fn quiet_traffic_reveals_a_short_timeout() {
    let mut cluster = start(1, 4, "1000 per 1m", Mode::MostlyLocal, |cluster| {
        cluster.link = Link::LAN.with_delay(millis(35));
        cluster.tune = Box::new(|config| config.pace = Preset::Wan.pace());
    });
    let serve = |cluster: &mut Cluster, seconds| {
        spray(cluster, EXACT, 20, secs(seconds), |cluster| KEYS[cluster.rng.random_range(0..1_000)]);
        reporting(cluster).len()
    };
    assert_eq!(serve(&mut cluster, 70), 4);
    assert_eq!((cluster.asked, missed_recalls(&cluster)), (0, 0), "no request has needed its owner");
    cluster.waiting_for_owners.timeout = millis(350);
    (0..4).for_each(|node| cluster.set_mostly_local(node, true));
    assert_eq!(serve(&mut cluster, 61), 0);
}

#[test]
fn member_that_keeps_missing_recalls_is_reported_but_a_crash_is_not() {
    let mut cluster = start(1, 4, HOURLY, Mode::MostlyLocal, |_| {});
    cluster.link.loss = 0.01;
    let mut bursts = 0;
    let mut serve_one_second = |cluster: &mut Cluster| {
        for _ in 0..5 {
            bursts += 1;
            spray(cluster, EXACT, 600, millis(200), |_| KEYS[bursts]);
        }
        reporting(cluster)
    };
    cluster.crash(3);
    (0..20).for_each(|_| assert!(serve_one_second(&mut cluster).is_empty()));
    cluster.distant = Some((2, millis(12)));
    let reports: Vec<_> = (0..20).map(|_| serve_one_second(&mut cluster)).collect();
    assert_eq!(reports[19], [0, 1, 2]);
    cluster.distant = None;
    let reports: Vec<_> = (0..20).map(|_| serve_one_second(&mut cluster)).collect();
    assert!(reports[19].is_empty());
}

//! Bursts, and random clients that know the design. None gets more than a central limiter would admit.

use std::sync::Mutex;

use peerlimit::gossip::wire::Tag;
use peerlimit_testkit::sim::play_some_or_all;

use super::*;

/// A limit, its period as in a quota, and the permits that return in a second if it is a token bucket.
#[derive(Clone, Copy, Debug)]
struct Limit(u64, &'static str, f64);

const LIMITS: [Limit; 9] = [
    Limit(5, "1m", 5.0 / 60.0),
    Limit(60, "1m", 1.0),
    Limit(100, "1m", 100.0 / 60.0),
    Limit(100, "1s", 100.0),
    Limit(1_000, "1h", 1_000.0 / 3_600.0),
    Limit(100, "fixed 1m", 0.0),
    Limit(1_000, "fixed 1h", 0.0),
    Limit(100, "sliding 1m", 0.0),
    Limit(100, "calendar month", 0.0),
];
/// The clocks of nodes drift, so that a bucket may refill this much too fast, as a multiple of its quota.
const DRIFT: f64 = 0.002;

impl Limit {
    fn start(self, seed: u64, nodes: usize, mode: Mode, tune: impl FnOnce(&mut Cluster)) -> Cluster {
        start(seed, nodes, &format!("{} per {}", self.0, self.1), mode, tune)
    }

    /// Returns the most that a central bucket without a limit would have lacked, as a multiple of the quota.
    fn peak(self, cluster: &mut Cluster) -> f64 {
        cluster.run_for(secs(1));
        let mut times: Vec<_> = cluster.requests.iter().filter(|of| of.allowed).map(|of| of.decided).collect();
        times.sort_unstable();
        let (mut level, mut peak, mut last) = (0.0_f64, 0.0_f64, Duration::ZERO);
        for time in times {
            level = (level - (time - last).as_secs_f64() * self.2).max(0.0) + 1.0;
            (peak, last) = (peak.max(level), time);
        }
        peak / self.0 as f64
    }

    fn burst(self, cluster: &mut Cluster) {
        spray(cluster, EXACT, 20_000, Duration::from_micros(50) * (2 * self.0 as u32).max(500), |_| KEY);
    }

    /// Returns the largest share of one node.
    fn share(self, nodes: usize) -> u64 {
        let of_half = self.0 / 2 / nodes as u64;
        if self.2 == 0.0 { of_half.div_ceil(2) } else { of_half }
    }

    /// Takes all shares up to three times, and drains the owner before the last ones have reached it.
    fn drain_behind_the_shares(self, cluster: &mut Cluster) {
        let loss = std::mem::take(&mut cluster.link.loss);
        let owner = owner_of(cluster, KEY);
        cluster.link.loss = loss;
        let nodes = cluster.serving();
        for _ in 0..cluster.rng.random_range(1..=3) {
            cluster.run_for(millis(900));
            nodes.iter().for_each(|node| send(cluster, *node, self.share(nodes.len())));
        }
        send(cluster, owner, self.0);
        // Members that have lost an update or the recall may still see room.
        for _ in 0..4 {
            cluster.run_for(millis(300));
            nodes.iter().for_each(|node| send(cluster, *node, self.share(nodes.len())));
        }
    }

    /// Takes shares without causing a request, drains the owner, whose own callers have no delay, and times both around
    /// flushes, periods and the ends of recalls.
    fn attack(self, cluster: &mut Cluster) {
        let owner = owner_of(cluster, KEY);
        let nodes = cluster.serving().len();
        let share = self.share(nodes);
        for _ in 0..12 {
            match cluster.rng.random_range(0..6) {
                0..3 => (0..nodes).for_each(|node| send(cluster, node, share)),
                3 => send(cluster, owner, self.0.saturating_sub(share * nodes as u64 + 2)),
                4 => send(cluster, owner, self.0),
                _ => {
                    let node = cluster.rng.random_range(0..nodes);
                    let requests = cluster.rng.random_range(1..=self.0 / 2);
                    send(cluster, node, requests);
                }
            }
            let longest = [Duration::ZERO, Duration::ZERO, 4 * cluster.link.delay, millis(320), secs(1)];
            let pause = longest[cluster.rng.random_range(0..longest.len())].mul_f64(cluster.rng.random());
            cluster.run_for(pause);
        }
    }
}

/// Returns the most that `measure` returns for the seeds.
fn most(name: &str, seeds: [u64; 2], measure: impl Fn(u64) -> f64 + Sync) -> f64 {
    let values = Mutex::new(Vec::new());
    play_some_or_all(name, seeds, |seed, _| {
        let value = measure(seed);
        values.lock().expect("no run has panicked").push(value);
    });
    values.into_inner().expect("no run has panicked").into_iter().fold(0.0, f64::max)
}

/// Each 81 seeds in a row cover all combinations.
#[test]
fn no_client_gets_more_than_the_quota() {
    let worst = most("no_client_gets_more_than_the_quota", [81, 810], |seed| {
        let place = seed as usize;
        let (limit, delay, nodes) =
            (LIMITS[place % 9], [250, 1_000, 20_000][place / 9 % 3], [3, 10, 30][place / 27 % 3]);
        let [(burst, passed), (attack, _)] = [Limit::burst, Limit::attack].map(|client| {
            let mut cluster = limit.start(seed, nodes, Mode::MostlyLocal, with_delay(delay));
            client(limit, &mut cluster);
            (limit.peak(&mut cluster), admitted(&cluster, KEY))
        });
        let case = format!("{limit:?} on {nodes} nodes at {delay} µs: {burst}, {attack}");
        assert!(burst.max(attack) <= 1.0 + DRIFT, "{case}");
        assert!(passed >= limit.0, "a burst gets only {passed}: {case}");
        // The central bucket refills from the first admission in a share. The owner's copy can stay full until the first
        // datagram arrives, and so misses the refill of one network delay.
        let missed = limit.2 * Duration::from_micros(delay).as_secs_f64();
        assert!(burst > 1.0 - (1.0 + missed) / limit.0 as f64, "a burst gets too little: {case}");
        burst.max(attack)
    });
    println!("the most, as a multiple of the quota: {worst:.4}");
}

#[test]
fn default_timeout_covers_a_recall_between_regions() {
    play_some_or_all("default_timeout_covers_a_recall_between_regions", [4, 40], |seed, _| {
        let limit = [LIMITS[2], LIMITS[5], LIMITS[7], LIMITS[8]][seed as usize % 4];
        let mut cluster = limit.start(seed, 5, Mode::MostlyLocal, |cluster| {
            cluster.link = Link::LAN.with_delay(millis(20));
            with_default_timeout(cluster);
        });
        limit.burst(&mut cluster);
        cluster.run_for(secs(1));
        assert_eq!(admitted(&cluster, KEY), 100, "{limit:?}");
    });
}

#[test]
fn owner_without_the_setting_adds_at_most_half() {
    let [with, without] = [true, false].map(|has_setting| {
        most("owner_without_the_setting_adds_at_most_half", [10, 100], |seed| {
            let mut cluster = LIMITS[2].start(seed, 10, Mode::MostlyLocal, with_delay(20_000));
            let owner = owner_of(&mut cluster, KEY);
            cluster.set_mostly_local(owner, has_setting);
            LIMITS[2].attack(&mut cluster);
            LIMITS[2].peak(&mut cluster)
        })
    });
    println!("| with the setting: {with:.3} | without: {without:.3} |");
    assert!(with <= 1.0 + DRIFT && (1.4..=1.5).contains(&without), "{with}, {without}");
}

#[test]
fn bad_network_adds_at_most_a_few_shares() {
    /// A name, the delay, the shares that a burst may get too many, and the fault.
    type Condition = (&'static str, u64, f64, fn(&mut Cluster));
    let conditions: [Condition; 3] = [
        ("1 % loss", 1_000, 1.0, |cluster| cluster.link.loss = 0.01),
        ("10 % loss", 1_000, 3.0, |cluster| cluster.link.loss = 0.1),
        ("a timeout of five round trips", 20_000, 0.0, |cluster| cluster.waiting_for_owners.timeout /= 2),
    ];
    for (name, delay, shares, worsen) in conditions {
        let [exact, local] = BOTH.map(|mode| {
            most("bad_network_adds_at_most_a_few_shares", [4, 40], |seed| {
                let mut cluster = LIMITS[6].start(seed, 10, mode, |cluster| {
                    with_delay(delay)(cluster);
                    worsen(cluster);
                });
                LIMITS[6].drain_behind_the_shares(&mut cluster);
                LIMITS[6].peak(&mut cluster)
            })
        });
        println!("| {name} | {exact:.3} | {local:.3} |");
        assert!(local <= exact + shares * LIMITS[6].share(10) as f64 / LIMITS[6].0 as f64, "{name}");
    }
}

#[test]
fn steady_abuser_gets_what_a_plain_exact_scope_grants() {
    for limit in [LIMITS[2], LIMITS[3], LIMITS[5]] {
        let [exact, local] = BOTH.map(|mode| {
            let mut cluster = limit.start(1, 10, mode, with_delay(1_000));
            ambush(&mut cluster, KEY);
            spray(&mut cluster, EXACT, 300, secs(40), |_| KEY);
            assert!(limit.peak(&mut cluster) <= 1.0 + DRIFT, "{limit:?}");
            admitted(&cluster, KEY)
        });
        assert!(exact.abs_diff(local) <= exact / 100, "{limit:?}: {exact}, {local}");
    }
}

fn await_flush(cluster: &mut Cluster, node: usize) {
    let before = cluster.engine(node).stats().published;
    while cluster.engine(node).stats().published == before {
        cluster.run_for(millis(1));
    }
}

/// The owner has had no update of the member for longer than the refill time, so missed permits might be that old.
#[test]
fn recall_finds_the_permits_of_a_missed_update() {
    let limit = Limit(100, "4s", 25.0);
    let mut cluster = limit.start(1, 3, Mode::MostlyLocal, |cluster| {
        cluster.tune = Box::new(|config| config.pace.anti_entropy_interval = secs(60));
    });
    let owner = owner_of(&mut cluster, KEY);
    let member = (owner + 1) % 3;
    send(&mut cluster, member, 1);
    cluster.run_for(secs(5));
    cluster.lost_tag = Some(Tag::Deltas);
    send(&mut cluster, member, 15);
    await_flush(&mut cluster, member);
    cluster.run_for(millis(20));
    cluster.lost_tag = None;
    send(&mut cluster, member, 1);
    send(&mut cluster, owner, 100);
    let peak = limit.peak(&mut cluster);
    assert!((0.9..=1.0 + DRIFT).contains(&peak), "{peak}");
}

/// The member charges only one share of the missed permits, because they might be old. So its copy may be too full.
#[test]
fn member_that_has_missed_a_large_update_asks_the_owner_until_it_has_refilled() {
    let mut cluster = start(1, 3, "100 per 4s", Mode::MostlyLocal, |cluster| {
        cluster.tune = Box::new(|config| config.pace.anti_entropy_interval = secs(60));
    });
    let owner = owner_of(&mut cluster, KEY);
    send(&mut cluster, owner, 1);
    cluster.run_for(secs(5));
    for (permits, lost_tag) in [(40, Some(Tag::Deltas)), (1, None)] {
        cluster.lost_tag = lost_tag;
        cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, permits);
        cluster.run_for(millis(220));
    }
    let member = (owner + 1) % 3;
    for local_decisions in [0, 1] {
        send(&mut cluster, member, 1);
        assert_eq!(cluster.table(member).stats().local_decisions, local_decisions);
        cluster.run_for(secs(4));
    }
    assert_eq!((admitted(&cluster, KEY), cluster.traffic.recalls), (5, 0));
}

/// A node's first permit has refilled before its others are admitted, but one update carries them all.
#[test]
fn permits_of_one_update_do_not_refill_before_their_admission() {
    let limit = LIMITS[3];
    let mut cluster = limit.start(1, 3, Mode::MostlyLocal, |_| {});
    let owner = owner_of(&mut cluster, KEY);
    let member = (owner + 1) % 3;
    cluster.request(member, KEYS[0]);
    await_flush(&mut cluster, member);
    cluster.requests.clear();
    send(&mut cluster, member, 1);
    cluster.run_for(millis(180));
    send(&mut cluster, member, 14);
    await_flush(&mut cluster, member);
    cluster.run_for(millis(5));
    send(&mut cluster, (owner + 2) % 3, 5);
    send(&mut cluster, owner, 100);
    let peak = limit.peak(&mut cluster);
    assert!((0.95..=1.0 + DRIFT).contains(&peak), "{peak}");
}

/// The same from the other side: permits that have refilled must not count as later ones.
#[test]
fn client_that_waits_for_the_refill_gets_a_whole_burst() {
    let mut cluster = LIMITS[3].start(1, 3, Mode::MostlyLocal, |_| {});
    let owner = owner_of(&mut cluster, KEY);
    let member = (owner + 1) % 3;
    cluster.request(member, KEYS[0]);
    await_flush(&mut cluster, member);
    send(&mut cluster, member, 10);
    cluster.run_for(millis(130));
    send(&mut cluster, member, 1);
    // The time of an update has a resolution of 16 ms.
    cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, 97);
    cluster.run_for(secs(1));
    assert_eq!(admitted(&cluster, KEY), 12);
}

/// The owner needs no recall, because the count keeps the shares closed. A refund alone would lower it enough.
#[test]
fn refund_that_overtakes_its_admission_opens_no_share() {
    play_some_or_all("refund_that_overtakes_its_admission_opens_no_share", [6, 60], |seed, _| {
        let mut cluster = start(seed, 10, "100 per 29s", Mode::MostlyLocal, |cluster| cluster.link.jitter = 0.5);
        let owner = owner_of(&mut cluster, KEY);
        cluster.call_for(owner, None, KEY, Op::Decide { keep: 0 }, 100);
        cluster.run_for(millis(6_450));
        for (op, permits) in [(Op::Decide { keep: 0 }, 22), (Op::Refund, 5)] {
            cluster.call_for(owner, None, KEY, op, permits);
            cluster.run_for(Duration::from_micros(10));
        }
        cluster.requests.clear();
        for _ in 0..20 {
            cluster.run_for(cluster.link.delay / 10);
            (0..10).for_each(|node| send(&mut cluster, node, 3));
        }
        cluster.run_for(secs(1));
        assert_eq!(admitted(&cluster, KEY), 5, "the refunded permits");
    });
}

/// The owner cannot tell these admissions from earlier ones that the refund has overtaken.
#[test]
fn surplus_refund_counts_as_a_later_one() {
    let admitted_after = |pause| {
        let mut cluster = LIMITS[5].start(1, 10, Mode::MostlyLocal, |_| {});
        let owner = owner_of(&mut cluster, KEY);
        cluster.call_for(owner, None, KEY, Op::Refund, 10);
        cluster.run_for(pause);
        cluster.requests.clear();
        (0..10).for_each(|node| send(&mut cluster, node, 3));
        cluster.run_for(secs(1));
        ambush(&mut cluster, KEY);
        cluster.run_for(secs(1));
        admitted(&cluster, KEY)
    };
    assert_eq!([millis(5), millis(300)].map(admitted_after), [110, 100]);
}

/// Ten calls reserve 4,000 permits, and settle at 300. The bucket has refilled meanwhile, so no refund fits into it.
#[test]
fn old_surplus_refunds_do_not_add_up() {
    let mut cluster = start(1, 3, "100000 per 1m", Mode::MostlyLocal, with_default_timeout);
    let reserve = |cluster: &mut Cluster, node| cluster.call_for(node, None, KEY, Op::Decide { keep: 0 }, 4_000);
    for call in 0..10 {
        cluster.run_for(millis(300));
        reserve(&mut cluster, call % 3);
        cluster.run_for(secs(3));
        cluster.call_for(call % 3, None, KEY, Op::Refund, 3_700);
    }
    cluster.run_for(millis(5));
    cluster.requests.clear();
    for _ in 0..2 {
        (0..45).for_each(|call| _ = reserve(&mut cluster, call % 3));
        cluster.run_for(millis(100));
    }
    let passed = admitted(&cluster, KEY);
    assert!((25..=26).contains(&passed), "{passed}");
}

/// A window refills nothing, so its surplus refunds are for admissions whose updates are late.
#[test]
fn old_surplus_refunds_of_a_window_wait_for_their_admissions() {
    let mut cluster = LIMITS[6].start(1, 3, Mode::MostlyLocal, with_default_timeout);
    let owner = owner_of(&mut cluster, KEY);
    let member = (owner + 1) % 3;
    send(&mut cluster, member, 20);
    cluster.freeze(member);
    for _ in 0..2 {
        cluster.call_for(owner, None, KEY, Op::Refund, 10);
        cluster.run_for(millis(400));
    }
    cluster.thaw(member);
    cluster.run_for(secs(3));
    assert_eq!([0, 1, 2].map(|node| cluster.peek_quietly(node, (EXACT, None, KEY)).remaining), [1_000; 3]);
}

/// A client rests at the edge of the reserve, where the owner relies on the members' copies, and then bursts.
#[test]
fn rests_and_refunds_at_the_edge_get_only_the_quota() {
    let limits =
        [LIMITS[2], Limit(100, "4s", 25.0), LIMITS[3], Limit(100, "fixed 1h", 0.0), Limit(100, "sliding 1h", 0.0)];
    play_some_or_all("rests_and_refunds_at_the_edge_get_only_the_quota", [60, 2_000], |seed, _| {
        let place = seed as usize;
        let (limit, nodes, delay) = (limits[place % 5], [3, 10][place / 5 % 2], [1_000, 4_000][place / 10 % 2]);
        let mut cluster = limit.start(seed, nodes, Mode::MostlyLocal, with_delay(delay));
        let owner = owner_of(&mut cluster, KEY);
        // The largest reserve, and the levels at which the last share closes.
        let edge = [if limit.2 == 0.0 { 28 } else { 48 }, 25, nodes as u64 * 3 / 2][place / 20 % 3];
        let mut refunds = std::collections::HashMap::new();
        for _ in 0..30 {
            let remaining = cluster.peek_quietly(owner, (EXACT, None, KEY)).remaining;
            let few = cluster.rng.random_range(0..8);
            match cluster.rng.random_range(0..6) {
                0 | 1 => send(&mut cluster, owner, (remaining + few).saturating_sub(edge + 4)),
                2 => (0..nodes).for_each(|node| send(&mut cluster, node, few * 2)),
                3 => {
                    send(&mut cluster, owner, remaining);
                    (0..nodes).for_each(|node| send(&mut cluster, node, 17));
                }
                _ => {
                    let permits = (edge + 8).saturating_sub(remaining + few).min(100 - remaining);
                    refunds.insert(cluster.call_for(owner, None, KEY, Op::Refund, permits), permits);
                }
            }
            let longest = [0, 10, 350, 900, 1_500][cluster.rng.random_range(0..5)];
            let pause = cluster.rng.random_range(0..=longest);
            cluster.run_for(millis(pause) + Duration::from_micros(1));
        }
        cluster.run_for(secs(1));
        let mut done: Vec<_> = cluster.requests.iter().filter(|request| request.allowed).collect();
        done.sort_by_key(|request| request.decided);
        let (mut level, mut last) = (0.0_f64, Duration::ZERO);
        for request in done {
            let change = refunds.get(&request.ticket).map_or(1.0, |permits| -(*permits as f64));
            level = (level - (request.decided - last).as_secs_f64() * limit.2).max(0.0) + change;
            last = request.decided;
            assert!(level < 101.0, "{limit:?} on {nodes} nodes: {level} at {last:?}");
        }
    });
}

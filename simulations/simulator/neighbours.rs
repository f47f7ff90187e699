//! Quiet limits beside busy ones on the same nodes.
//!
//! An early push gives the flush a turn, and so hides a starved flush. So the quiet keys stay far from their limits.

use std::{sync::Mutex, time::Duration};

use peerlimit::{CountsStatus, Overload, Preset, ProblemKind, Quota, Window, gossip::Pace};
use peerlimit_testkit::sim::{
    cluster::Cluster,
    network::Link,
    play_seeds, play_some_or_all,
    service::{Limit, Mode, Neighbour, Neighbours, key},
};
use rand::RngExt as _;

use crate::simulator::fixed_windows::{MARCH, secs};

const LAN: Pace = Preset::Lan.pace();
const WAN: Pace = Preset::Wan.pace();
/// The neighbours whose updates go through the queue.
const QUEUEING: [Neighbour; 3] = [Neighbour::Usage, Neighbour::Checks(Mode::FailClosed), Neighbour::Resets];

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn month(mode: Mode) -> Limit {
    let scope = ["ordinary", "plain exact", "mostly local", "fail-closed"][mode as usize];
    Limit { scope, quota: Quota::per_calendar(1_000, Window::Month), mode }
}

/// Returns a month in each mode, and the other kinds of quota.
fn victims() -> Vec<Limit> {
    let bucket = Limit { scope: "bucket", quota: Quota::per_day(1_000), mode: Mode::Ordinary };
    let sliding = Limit { scope: "sliding", quota: Quota::per_sliding(1_000, secs(86_400)), mode: Mode::MostlyLocal };
    Mode::ALL.map(month).into_iter().chain([bucket, sliding]).collect()
}

struct Service {
    cluster: Cluster,
    neighbours: Neighbours,
    /// The calls a second of each neighbour on each node.
    rate: u32,
    next_call: Duration,
    calls: usize,
}

impl Service {
    fn start(seed: u64, nodes: usize, pace: Pace, neighbours: &[Neighbour], rate: u32) -> Self {
        let link = if pace == WAN { Link::LAN.with_delay(millis(30)) } else { Link::LAN };
        let mut cluster = Cluster::new(seed, nodes + 1, Quota::per_second(100), link, |_| {});
        cluster.tune = Box::new(move |config| config.pace = pace);
        cluster.waiting_for_owners.timeout = millis(500);
        cluster.seeds = (0..nodes).collect();
        (0..=nodes).for_each(|node| cluster.set_date(node, MARCH));
        let neighbours = Neighbours::new(neighbours, 20_000);
        let mut service = Self { cluster, neighbours, rate, next_call: Duration::ZERO, calls: 0 };
        (0..nodes).for_each(|node| service.add(node));
        service.cluster.run_until_true("all are ready", secs(60), |of| of.serving().len() == nodes && of.all_see_all());
        service.cluster.run_for(secs(7));
        service.next_call = service.cluster.now;
        service.serve(millis(500));
        service
    }

    fn of_three(seed: u64, neighbour: Neighbour) -> Self {
        Self::start(seed, 3, LAN, &[neighbour], 300)
    }

    fn add(&mut self, node: usize) {
        self.cluster.start(node);
        self.neighbours.create_scopes(&mut self.cluster, node);
        victims().into_iter().for_each(|limit| limit.create(&mut self.cluster, node));
    }

    /// Lets the time pass, while the neighbours call the nodes in turn.
    fn serve(&mut self, time: Duration) {
        let (end, nodes) = (self.cluster.now + time, self.cluster.serving());
        while self.next_call < end {
            self.cluster.run_until(self.next_call);
            self.neighbours.call(&mut self.cluster, nodes[self.calls % nodes.len()]);
            self.neighbours.settle(&mut self.cluster, &nodes);
            self.calls += 1;
            self.next_call += secs(1) / (self.rate * nodes.len() as u32);
        }
        self.cluster.run_until(end);
    }

    /// Makes requests for new keys of each victim. Returns the longest time until all nodes count one, up to `most`.
    fn longest_lag(&mut self, time: Duration, most: Duration) -> Duration {
        let (end, nodes) = (self.cluster.now + time, self.cluster.serving());
        let (mut spreading, mut longest) = (Vec::new(), Duration::ZERO);
        for number in 0.. {
            let cluster = &mut self.cluster;
            if cluster.now < end && number % 4 == 0 {
                for limit in victims() {
                    let node = cluster.rng.random_range(0..nodes.len());
                    limit.request(cluster, node, key(number), 1);
                    spreading.push((limit, key(number), cluster.now));
                }
            }
            self.serve(millis(5));
            longest = longest.max(spreading.first().map_or(Duration::ZERO, |(.., sent)| self.cluster.now - *sent));
            spreading.retain(|(limit, key, _)| nodes.iter().any(|node| limit.count(&self.cluster, *node, key) != 1));
            if longest > most || (spreading.is_empty() && self.cluster.now >= end) {
                break;
            }
        }
        longest
    }

    fn check_delivery(&mut self, pace: Pace, time: Duration) {
        let (lag, nodes) = (self.longest_lag(time, 3 * pace.sync_interval), self.cluster.serving().len());
        let case =
            format!("{nodes} nodes, a flush each {:?}, {} calls a second: {lag:?}", pace.sync_interval, self.rate);
        println!("{case}");
        assert!(lag <= pace.sync_interval * 3 / 2, "{case}");
        assert_eq!(self.cluster.overload, None, "{case}");
    }

    /// Returns how many requests of the victims have been admitted since the last call.
    fn take_admitted(&mut self) -> usize {
        let results = self.cluster.other_requests.extract_if(.., |result| !result.scope.starts_with(Neighbour::PREFIX));
        results.filter(|result| result.allowed).count()
    }
}

/// The number of mixes: each neighbour alone, and all at once.
const MIXES: usize = Neighbour::ALL.len() + 1;

/// Checks that the victims' counts arrive within the delivery time, beside one of the mixes.
fn check_lag(nodes: usize, pace: Pace, rate: u32, mix: usize) {
    let (neighbours, rate) = match Neighbour::ALL.get(mix) {
        Some(alone) => (vec![*alone], rate),
        None => (Neighbour::ALL.to_vec(), (rate / 10).max(50)),
    };
    // A reservation makes two updates, and the capacity is 25 updates for each datagram of the budget.
    let updates: u32 = neighbours.iter().map(|kind| 1 + u32::from(matches!(kind, Neighbour::Reservations(_)))).sum();
    let capacity = 25 * pace.datagram_budget / (updates * nodes as u32);
    // Near the capacity, the pressure begins after some seconds.
    let time = secs(if rate > capacity / 2 { 6 } else { 2 });
    Service::start(mix as u64, nodes, pace, &neighbours, rate.min(capacity)).check_delivery(pace, time);
}

#[test]
fn quiet_counts_arrive_in_time_beside_each_neighbour() {
    for mix in 0..MIXES {
        check_lag(3, LAN, 300, mix);
        check_lag(3, WAN, 50, mix);
        check_lag(10, LAN, 150, mix);
    }
}

/// Each of 3, 10 or 30 simulated nodes gets 50 to 1,000 calls a second in a busy scope, up to the cluster's capacity.
/// The calls are checks, reservations, `usage` or resets.
///
/// The counts of quiet keys in other scopes reach all nodes within 220 ms, and within 270 ms on 30 nodes. With
/// `Preset::Wan` and a delay of 30 ms, they need up to 605 ms.
#[test]
#[ignore = "takes minutes"]
fn quiet_counts_arrive_in_time_at_each_size_and_rate() {
    play_some_or_all("neighbours::quiet_counts_arrive_in_time_at_each", [18 * MIXES as u64; 2], |seed, _| {
        let (case, mix) = (seed as usize / MIXES, seed as usize % MIXES);
        check_lag([3, 10, 30][case / 6 % 3], [LAN, WAN][case % 2], [50, 300, 1_000][case / 2 % 3], mix);
    });
}

/// Each of three nodes has the load and the pace of one of 30 nodes at the capacity.
#[test]
fn quiet_counts_arrive_in_time_while_pressure_begins() {
    let pace = Pace { datagram_budget: 138, ..LAN };
    let loads = [
        (Neighbour::Checks(Mode::Ordinary), 1_500),
        (Neighbour::Reservations(Mode::MostlyLocal), 750),
        (Neighbour::Reservations(Mode::PlainExact), 750),
    ];
    play_some_or_all("neighbours::quiet_counts_arrive_in_time_while", [3, 30], |seed, _| {
        let (neighbour, rate) = loads[seed as usize % loads.len()];
        let mut service = Service::start(seed, 3, pace, &[neighbour], rate);
        service.check_delivery(pace, secs(6));
        assert!(service.cluster.engine(0).is_under_pressure());
    });
}

fn beside_queueing_neighbours(name: &str, check: impl Fn(&mut Service) + Sync) {
    play_some_or_all(name, [3, 12], |seed, _| check(&mut Service::of_three(seed, QUEUEING[seed as usize % 3])));
}

#[test]
fn large_request_gets_only_what_the_shares_have_left() {
    beside_queueing_neighbours("neighbours::large_request", |service| {
        let limit = month(Mode::MostlyLocal);
        for _ in 0..18 {
            (0..3).for_each(|node| _ = limit.request(&mut service.cluster, node, "ann", 10));
            service.serve(millis(140));
        }
        service.serve(secs(2));
        assert_eq!(service.take_admitted(), 54);
        for (cost, admitted) in [(560, 0), (460, 1)] {
            limit.request(&mut service.cluster, 0, "ann", cost);
            service.serve(millis(600));
            assert_eq!(service.take_admitted(), admitted, "a request for {cost}");
        }
    });
}

#[test]
fn killed_node_loses_no_admission_from_a_second_before() {
    beside_queueing_neighbours("neighbours::killed_node", |service| {
        let costs = [(month(Mode::Ordinary), 190), (month(Mode::MostlyLocal), 80)];
        costs.into_iter().for_each(|(limit, cost)| _ = limit.request(&mut service.cluster, 2, "ann", cost));
        service.serve(secs(1));
        service.cluster.crash(2);
        service.serve(secs(1));
        assert_eq!(costs.map(|(limit, _)| limit.count(&service.cluster, 0, "ann")), [190, 80]);
    });
}

#[test]
fn newcomer_has_the_admissions_of_all_members() {
    beside_queueing_neighbours("neighbours::newcomer", |service| {
        let limit = month(Mode::Ordinary);
        (0..3).for_each(|node| _ = limit.request(&mut service.cluster, node, "ann", 10));
        service.serve(millis(600));
        service.add(3);
        let has_counts = (0..5_000).any(|_| {
            service.serve(millis(1));
            service.cluster.engine(3).counts_status() == CountsStatus::Complete
        });
        assert_eq!((has_counts, limit.count(&service.cluster, 3, "ann")), (true, 30));
    });
}

/// Sends 300 bursts to a mostly local scope at 5 % loss. Returns how many get too much, and the missed recalls.
fn lossy_bursts(neighbours: &[Neighbour]) -> [u64; 2] {
    let totals = Mutex::new([0; 2]);
    play_some_or_all("neighbours::bursts", [6; 2], |seed, _| {
        let mut service = Service::start(seed, 3, LAN, neighbours, 300);
        service.cluster.link.loss = 0.05;
        let mut overdrawn = 0;
        for burst in 0..50 {
            for request in 0..150 {
                month(Mode::MostlyLocal).request(&mut service.cluster, request % 3, key(burst), 10);
            }
            service.serve(millis(310));
            overdrawn += u64::from(service.take_admitted() > 100);
        }
        let missed: u64 = (0..3).map(|node| service.cluster.engine(node).stats().missed_recalls).sum();
        let mut totals = totals.lock().expect("no thread panics while it holds the lock");
        *totals = [totals[0] + overdrawn, totals[1] + missed];
    });
    let totals = totals.into_inner().expect("no thread panics while it holds the lock");
    println!("beside {neighbours:?}: {totals:?}");
    totals
}

#[test]
fn bursts_under_loss_get_no_more_beside_a_neighbour() {
    let mixes = [&[][..], &QUEUEING[..1], &QUEUEING[1..2], &[Neighbour::Hot(Mode::Ordinary)]];
    let totals = mixes.map(lossy_bursts);
    assert!(totals.iter().all(|[overdrawn, missed]| *overdrawn <= 2 && *missed <= 4), "{totals:?}");
}

/// Starts three idle nodes with this budget.
fn with_budget(seed: u64, budget: u32) -> Cluster {
    let mut cluster = Cluster::new(seed, 3, Quota::per_day(100), Link::LAN, |_| {});
    cluster.tune = Box::new(move |config| config.pace.datagram_budget = budget);
    (0..3).for_each(|node| cluster.start(node));
    cluster.run_for(secs(10));
    cluster
}

fn admit_keys(cluster: &mut Cluster, keys: usize) {
    (0..keys).for_each(|number| assert!(cluster.spend(0, "", key(number), 1)));
}

#[test]
fn stuck_flush_is_reported_until_it_has_recovered() {
    play_seeds("neighbours::stuck_flush", 5, |seed, _| {
        // The first step takes almost four seconds of this budget.
        let mut cluster = with_budget(seed, 10);
        admit_keys(&mut cluster, 1_030);
        cluster.run_for(secs(3));
        let problems = |cluster: &Cluster| cluster.engine(0).problems(cluster.local(0));
        assert_eq!(cluster.overload, Some(Overload::Budget));
        assert_eq!(Vec::from_iter(problems(&cluster).iter().map(|problem| problem.kind)), [ProblemKind::Overloaded]);
        cluster.run_until_true("the report ends", secs(12), |cluster| problems(cluster).is_empty());
    });
}

#[test]
fn stall_during_a_large_flush_is_not_reported() {
    play_seeds("neighbours::stall", 5, |seed, _| {
        let mut cluster = with_budget(seed, 2_000);
        admit_keys(&mut cluster, 15_000);
        cluster.run_for(millis(200));
        assert!((1..15_000).contains(&cluster.table(0).unpublished()), "the flush is in progress");
        cluster.freeze(0);
        cluster.run_for(millis(2_500));
        cluster.thaw(0);
        cluster.run_for(secs(3));
        assert_eq!((cluster.table(0).unpublished(), cluster.overload), (0, None));
    });
}

#[test]
fn snapshot_of_many_new_keys_holds_up_no_later_count() {
    let mut cluster = with_budget(0, 2_000);
    admit_keys(&mut cluster, 50_000);
    cluster.save(0);
    assert!(cluster.spend(0, "", "ann", 1));
    cluster.run_for(millis(300));
    assert_eq!((cluster.remaining_in(1, "", "ann"), cluster.overload), (99, None));
}

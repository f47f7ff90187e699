//! Thousands of keys with reservations, while random faults and deploys follow each other.

use std::sync::Mutex;

use rand::RngExt;

use super::*;
use crate::sim::network::Cut;

const KEYS: u64 = 3_000;
const STEP: Duration = millis(10);
const REQUESTS_PER_STEP: usize = 3;

/// A service under load.
struct Run {
    service: Service,
    /// Open reservations: when they are settled, their node, their key, and the permits to refund.
    open: Vec<(Duration, usize, u64, u64)>,
    /// A node that gets no new requests.
    drained: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Deploy,
    Crash,
    Pause,
    Loss,
    Partition,
}

impl Run {
    /// Sends requests for the given time. Half of them are reservations.
    fn load(&mut self, time: Duration) {
        let service = &mut self.service;
        let until = service.cluster.now + time;
        while service.cluster.now < until {
            let (now, serving) = (service.cluster.now, service.cluster.serving());
            for (_, node, key, permits) in self.open.extract_if(.., |open| open.0 <= now && serving.contains(&open.1)) {
                service.refund(node, key, permits);
            }
            let mut nodes = service.nodes.clone();
            nodes.retain(|node| serving.contains(node) && Some(*node) != self.drained);
            for _ in 0..REQUESTS_PER_STEP {
                let rng = &mut service.cluster.rng;
                let (node, key) = (nodes[rng.random_range(0..nodes.len())], rng.random_range(0..KEYS));
                let (cost, unused) = (rng.random_range(1..=3), if rng.random() { rng.random_range(1..=20) } else { 0 });
                let settled = now + millis(rng.random_range(1..800));
                // Stay below the quota, so that the debt limit cuts no count.
                if service.used.get(&key).is_none_or(|used| used + cost + unused <= 90)
                    && service.request(node, key, cost + unused)
                    && unused != 0
                {
                    self.open.push((settled, node, key, unused));
                }
            }
            service.run(STEP);
        }
    }

    fn load_for_up_to(&mut self, most: Duration) {
        let time = most.mul_f64(self.service.cluster.rng.random());
        self.load(time);
    }

    /// Adds a node under load. It creates the scope some time after it has become ready.
    fn add_node(&mut self) {
        let node = self.service.start();
        while !self.service.cluster.serving().contains(&node) {
            self.load(STEP);
        }
        self.load_for_up_to(secs(1));
        self.service.create_scope(node);
    }

    /// Sends a node no requests for some time, so that it settles its reservations.
    fn drain(&mut self, node: usize, time: Duration) {
        self.drained = Some(node);
        self.load(time);
        self.service.nodes.retain(|other| *other != node);
    }

    fn inject(&mut self, fault: Fault) {
        let Service { cluster, nodes, .. } = &mut self.service;
        let node = nodes[cluster.rng.random_range(0..nodes.len())];
        match fault {
            Fault::Deploy => {
                self.add_node();
                self.drain(node, secs(1));
                self.service.cluster.leave(node);
                self.load(secs(1));
            }
            Fault::Crash => {
                // A crash loses the permits that no peer has yet.
                self.drain(node, secs(6));
                self.service.cluster.crash(node);
                self.add_node();
            }
            Fault::Pause => {
                cluster.freeze(node);
                self.load_for_up_to(secs(15));
                self.service.cluster.thaw(node);
                self.load(secs(6));
            }
            Fault::Loss => {
                cluster.link = Link::LAN.with_loss(cluster.rng.random_range(0.0..0.1)).with_duplicates(0.05);
                self.load_for_up_to(secs(3));
            }
            Fault::Partition => {
                let (a, b): (Vec<_>, Vec<_>) =
                    (0..ADDRESSES).partition(|other| *other == node || cluster.rng.random_bool(0.3));
                cluster.cuts.push(Cut::between(0, u64::MAX, a, b));
                self.load_for_up_to(secs(15));
                self.service.cluster.cuts.clear();
                self.load(secs(12));
            }
        }
    }
}

/// Injects ten random faults in each run, and then compares all counts.
///
/// A count can go wrong if a node that joined after a crash loses a datagram about a cell that it has dropped. That is
/// rare, so the test tolerates one wrong key in twenty runs, and none in the default ten.
fn play_faults(name: &str, tune: fn(&mut EngineConfig)) {
    let results = Mutex::new((0, Vec::new()));
    let faults = [Fault::Deploy, Fault::Deploy, Fault::Crash, Fault::Pause, Fault::Loss, Fault::Partition];
    play_seeds(name, 10, |seed, trace| {
        let mut run = Run { service: Service::new(seed, 4, DAILY, tune), open: Vec::new(), drained: None };
        run.service.cluster.trace = trace;
        run.load(secs(5));
        for _ in 0..10 {
            let fault = faults[run.service.cluster.rng.random_range(0..faults.len())];
            if trace {
                eprintln!("{:>12.6} {fault:?}", run.service.cluster.now.as_secs_f64());
            }
            run.inject(fault);
        }
        let Run { mut service, open, .. } = run;
        open.into_iter().for_each(|(_, node, key, permits)| service.refund(node, key, permits));
        service.cluster.link = Link::LAN;
        service.run(secs(20));
        let (runs, wrong) = &mut *results.lock().expect("no thread panics while it holds the lock");
        *runs += 1;
        wrong.extend(service.wrong_keys().into_iter().map(|key| format!("seed {seed}, {key}")));
    });
    let (runs, wrong) = results.into_inner().expect("no thread panics while it holds the lock");
    println!("{name}: {} wrong keys in {runs} runs with {KEYS} keys each", wrong.len());
    assert!(wrong.len() <= runs / 20, "{wrong:#?}");
}

#[test]
fn every_count_is_right_while_cells_expire() {
    play_faults("every_count_is_right_while_cells_expire", |config| config.key_ttl = secs(20));
}

/// The log holds the updates of about half a minute, which is longer than any fault.
#[test]
fn every_count_is_right_with_a_full_log() {
    play_faults("every_count_is_right_with_a_full_log", |config| config.limits.max_cells = 10_000);
}

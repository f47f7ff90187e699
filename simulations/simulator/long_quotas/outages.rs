//! Outages that outlast the logs, while five nodes take reservations in a monthly quota.

use std::collections::VecDeque;

use peerlimit::Window;
use peerlimit_testkit::sim::network::Cut;
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};

use super::*;

const NODES: usize = 5;
const STEP: Duration = millis(10);
/// A reservation takes this many permits, and returns all but one after two seconds.
const ESTIMATE: u64 = 5;
/// The tests divide the default memory, the 5,000 reservations a second and the 100,000 keys by this.
const SMALL: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Node 0 is paused.
    Pause,
    /// The first nodes are cut off, and still get requests.
    Cut(usize),
    /// Node 0 is cut off, and gets no requests.
    IdleCut,
}

/// The errors of the node that has the most, in percent of the permits that were used during the outage.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Errors {
    too_much: f64,
    too_little: f64,
    is_reported: bool,
}

struct Load {
    cluster: Cluster,
    rng: Xoshiro256PlusPlus,
    /// The reservations of each step.
    rate: u64,
    names: Vec<String>,
    /// The reservations of each key.
    used: Vec<u64>,
    /// The open reservations: when each ends, its node and its key.
    open: VecDeque<(Duration, usize, usize)>,
}

impl Load {
    /// Sends requests to the nodes from `first` on. The keys follow Zipf's law.
    fn run(&mut self, time: Duration, first: usize) {
        for _ in 0..time.div_duration_f64(STEP).round() as u64 {
            for _ in 0..self.rate {
                let node = self.rng.random_range(first..NODES);
                let key = ((self.names.len() as f64 + 1.0).powf(self.rng.random()) - 1.0) as usize;
                assert!(self.cluster.decide_on(node, (PAID, None, &self.names[key]), ESTIMATE).allowed);
                self.used[key] += 1;
                self.open.push_back((self.cluster.now + secs(2), node, key));
            }
            while let Some((_, node, key)) = self.open.pop_front_if(|(due, ..)| *due <= self.cluster.now) {
                if self.cluster.is_frozen(node) {
                    self.open.push_back((self.cluster.now + secs(2), node, key));
                } else {
                    let target = (PAID, None, &*self.names[key]);
                    self.cluster.on_terms(node, target, |terms, now| _ = terms.refund(ESTIMATE - 1, || now));
                }
            }
            self.cluster.run_for(STEP);
        }
    }

    /// Returns by how many permits the counts of a node are too high, and by how many too low.
    fn errors_of(&self, node: usize) -> [u64; 2] {
        let mut errors = [0; 2];
        for (name, used) in self.names.iter().zip(&self.used) {
            let count = self.cluster.level_of(node, PAID, name).1.permits();
            errors[usize::from(count < *used)] += count.abs_diff(*used);
        }
        errors
    }
}

fn outage(seed: u64, fault: Fault, length: Duration, scale: u64) -> Errors {
    let quota = Quota::per_calendar(1_000_000_000, Window::Month);
    let mut cluster = Cluster::new(seed, NODES, quota, Link::LAN, |_| {});
    let limits = EngineConfig::limits_in((64 << 20) / scale as usize);
    cluster.tune = Box::new(move |config| config.limits = limits);
    for node in 0..NODES {
        cluster.set_date(node, secs(1_802_000_000));
        cluster.start(node);
        cluster.create_scope(node, PAID, quota);
    }
    // A young cluster keeps all cells.
    cluster.run_for(secs(630));
    let names: Vec<String> = (0..100_000 / scale).map(|key| key.to_string()).collect();
    let (rng, used) = (Xoshiro256PlusPlus::seed_from_u64(seed), vec![0; names.len()]);
    let mut load = Load { cluster, rng, rate: 50 / scale, names, used, open: VecDeque::new() };
    load.run(secs(60), 0);

    let from = load.cluster.now;
    let cut =
        |side| Cut { from, until: from + length, a: (0..side).collect(), b: (side..NODES).collect(), one_way: false };
    match fault {
        Fault::Pause => load.cluster.freeze(0),
        Fault::Cut(side) => load.cluster.cuts.push(cut(side)),
        Fault::IdleCut => load.cluster.cuts.push(cut(1)),
    }
    load.run(length, usize::from(matches!(fault, Fault::Pause | Fault::IdleCut)));
    load.cluster.thaw(0);
    load.run(secs(30), 0);
    let during_outage = load.rate as f64 * length.div_duration_f64(STEP);
    load.rate = 0;
    load.run(secs(30), 0);

    let errors: Vec<[u64; 2]> = (0..NODES).map(|node| load.errors_of(node)).collect();
    let percent = |at: usize| errors.iter().map(|of| of[at]).max().unwrap_or_default() as f64 * 100.0 / during_outage;
    let is_reported = (0..NODES).any(|node| load.cluster.engine(node).stats().partial_merges != 0);
    let errors = Errors { too_much: percent(0), too_little: percent(1), is_reported };
    println!("seed {seed}, {fault:?} of {length:?}: {errors:.2?}");
    errors
}

#[test]
fn counts_add_up_while_the_cells_of_the_smaller_side_fit_into_a_log() {
    play("counts_add_up_while_the_cells_of_the_smaller_side_fit", |seed| {
        for fault in [Fault::Pause, Fault::Cut(1), Fault::Cut(2), Fault::IdleCut] {
            assert_eq!(outage(seed, fault, secs(60), SMALL), Errors::default(), "seed {seed}, {fault:?}");
        }
    });
}

#[test]
fn counts_that_cannot_be_added_up_err_in_the_customers_favour() {
    play("counts_that_cannot_be_added_up_err_in_the_customers_favour", |seed| {
        // At worst, the permits of the smaller side are given away: a fifth or two fifths.
        for (side, length, given_away) in [(1, 400, 22.0), (2, 200, 42.0)] {
            let errors = outage(seed, Fault::Cut(side), secs(length), SMALL);
            assert!(
                errors.too_much < 1.5 && errors.too_little < given_away && errors.is_reported,
                "seed {seed}: {errors:?}"
            );
        }
    });
}

/// Five simulated nodes with the default `max_memory` make 5,000 reservations a second, for 100,000 keys whose use
/// follows Zipf's law. Each reserves 5 permits, and is settled at 1 after 2 s. One node is paused, or cut off with or
/// without requests. The errors are in percent of what the cluster has used during the outage.
///
/// | outage | 30 or 60 s | 600 s |
/// |---|---|---|
/// | a pause, or a cut without requests | no error | no error |
/// | a cut with requests | no error | up to 0.1 % too much, and 10 to 30 % too little |
///
/// In the last case, the updates of the lone node overflow its own log, and the cluster reports a partial merge. The
/// range covers the test's seed, and 16 seeds at a tenth of the size.
#[test]
#[ignore = "takes minutes"]
fn outages_at_full_size_charge_at_most_three_percent_too_much() {
    for length in [30, 60, 600] {
        for fault in [Fault::Pause, Fault::Cut(1), Fault::IdleCut] {
            let errors = outage(1, fault, secs(length), 1);
            assert!(errors.too_much <= 3.0 && errors.is_reported == (errors != Errors::default()), "{errors:?}");
        }
    }
}

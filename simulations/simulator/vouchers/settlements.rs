//! Vouchers that clients reserve, and mostly give back. None may have two holders. Only a crash or a cut may leave a
//! voucher taken without a holder.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use peerlimit::Op;
use peerlimit_testkit::sim::network::{Cut, Link};
use rand::RngExt as _;

use super::{Figures, Shop, faults::random_fault, millis, play, secs};

/// Only packet loss can cost the withdrawal of a request.
fn is_right(figures: &Figures) -> bool {
    figures.repeated.is_empty() && figures.lost <= if figures.has_packet_loss { 2 } else { 0 }
}

/// A refund is lost if its owner has just crashed, or has just become unreachable.
fn has_no_repeat(figures: &Figures) -> bool {
    figures.repeated.is_empty()
}

struct Counter {
    shop: Shop,
    /// The node and the end of each open reservation. Those that their clients keep have no end.
    held: BTreeMap<&'static str, (usize, Option<Duration>)>,
    figures: Figures,
    /// The tickets of refunds.
    refunds: BTreeSet<u64>,
}

impl Counter {
    fn open(seed: u64, link: Link) -> Self {
        let shop = Shop::open(seed, 5, link, 1, |_| {});
        Self { shop, held: BTreeMap::new(), figures: Figures::default(), refunds: BTreeSet::new() }
    }

    /// Makes 500 requests a second for the 20 newest vouchers. Each voucher is on offer for two seconds.
    fn serve(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / 2 {
            self.shop.issued = self.shop.issued.max(20) + usize::from(self.shop.cluster.rng.random_ratio(1, 50));
            let back = self.shop.cluster.rng.random_range(1..=20);
            self.shop.redeem(self.shop.issued - back);
            self.step();
        }
    }

    fn step(&mut self) {
        let cluster = &mut self.shop.cluster;
        cluster.run_for(millis(2));
        for answer in mem::take(&mut cluster.requests).into_iter().filter(|of| !self.refunds.contains(&of.ticket)) {
            self.figures.requests += 1;
            self.figures.timed_out += u64::from(answer.timed_out);
            let delay = [0, 5, 60, 300][cluster.rng.random_range(0..4)];
            let end = (!cluster.rng.random_ratio(1, 20)).then(|| cluster.now + millis(delay));
            if answer.allowed && self.held.insert(answer.key, (answer.node, end)).is_some() {
                self.figures.repeated.push(answer.decided);
            }
        }
        let serving = cluster.serving();
        let is_due =
            |(node, end): (usize, Option<Duration>), now| serving.contains(&node) && end.is_some_and(|end| end <= now);
        let now = cluster.now;
        let due: Vec<_> =
            self.held.iter().filter(|(_, held)| is_due(**held, now)).map(|(key, held)| (*key, held.0)).collect();
        for (key, node) in due {
            self.held.remove(key);
            self.refunds.insert(cluster.call(node, None, key, Op::Refund));
        }
    }

    /// Waits until the cluster has recovered, and then tries every voucher again.
    fn close(mut self) -> Figures {
        (0..500).for_each(|_| self.step());
        self.shop.cluster.run_until_true("the cluster is whole", secs(60), |cluster| cluster.all_see_all());
        (0..4_000).for_each(|_| self.step());
        (0..self.shop.issued).for_each(|voucher| self.shop.redeem(voucher));
        self.shop.cluster.run_for(secs(1));
        assert_eq!(self.shop.cluster.requests.len(), self.shop.issued);
        for answer in &self.shop.cluster.requests {
            self.figures.permits += 1;
            match (answer.allowed, self.held.contains_key(answer.key)) {
                (true, true) => self.figures.repeated.push(answer.decided),
                (false, false) => self.figures.lost += 1,
                _ => {}
            }
        }
        self.figures
    }
}

#[test]
fn settlements_outlast_stalls_of_their_owners() {
    let run = |seed, link| {
        let mut counter = Counter::open(seed, link);
        for turn in 0..10 {
            counter.serve(secs(1));
            counter.shop.cluster.freeze(turn % 5);
            counter.serve(millis(400));
            counter.shop.cluster.thaw(turn % 5);
        }
        counter.close()
    };
    play("settlements_outlast_stalls_of_their_owners", run, is_right);
}

#[test]
fn settlements_outlast_a_deploy() {
    let run = |seed, link| {
        let mut counter = Counter::open(seed, link);
        for old in 0..5 {
            counter.shop.add_node();
            counter.serve(secs(1));
            counter.shop.cluster.leave(old);
            counter.serve(secs(1));
        }
        counter.close()
    };
    play("settlements_outlast_a_deploy", run, is_right);
}

#[test]
fn settlements_free_no_other_permit_under_random_faults() {
    let run = |seed, link| {
        let (mut counter, mut frozen) = (Counter::open(seed, link), None);
        for _ in 0..34 {
            counter.serve(millis(500));
            random_fault(&mut counter.shop, &mut frozen);
        }
        frozen.into_iter().for_each(|node| counter.shop.cluster.thaw(node));
        counter.serve(secs(3));
        counter.close()
    };
    play("settlements_free_no_other_permit_under_random_faults", run, has_no_repeat);
}

/// One link is cut, and then an owner ends.
#[test]
fn settlements_free_no_other_permit_after_a_broken_link() {
    let run = |seed: u64, link| {
        let mut counter = Counter::open(seed, link);
        for (old, from) in [(4, 7), (3, 17), (2, 27)] {
            counter.shop.cluster.cuts.push(Cut::between(from, from + 2, [0], [1]));
            counter.serve(secs(from) + millis(1_000 + seed % 8 * 200) - counter.shop.cluster.now);
            if seed.is_multiple_of(3) {
                counter.shop.cluster.crash(old);
            } else {
                counter.shop.cluster.leave(old);
            }
            counter.shop.add_node();
        }
        counter.serve(secs(8));
        counter.close()
    };
    play("settlements_free_no_other_permit_after_a_broken_link", run, has_no_repeat);
}

/// If admissions and refunds came from different nodes, a copy of the bucket could get several admissions in a row, and
/// cut them at the debt limit.
#[test]
fn voucher_that_changes_hands_quickly_stays_taken_when_its_owner_leaves() {
    let run = |seed, link| {
        let mut shop = Shop::open(seed, 5, link, 1, |_| {});
        let mut figures = Figures::default();
        for old in 0..3 {
            let vouchers = old * 10..old * 10 + 10;
            let (mut refunds, mut passes) = (BTreeSet::new(), BTreeMap::new());
            for step in 0..1_200 {
                if step == 700 {
                    shop.cluster.leave(old);
                }
                vouchers.clone().for_each(|voucher| shop.redeem(voucher));
                shop.cluster.run_for(Duration::from_micros(if step < 700 { 250 } else { 2_000 }));
                for answer in mem::take(&mut shop.cluster.requests).into_iter().filter(|answer| answer.allowed) {
                    if refunds.contains(&answer.ticket) {
                        continue;
                    }
                    if step < 500 {
                        refunds.insert(shop.cluster.call(answer.node, None, answer.key, Op::Refund));
                    } else if passes.insert(answer.key, answer.decided).is_some() {
                        figures.repeated.push(answer.decided);
                    }
                }
            }
            figures.permits += 10;
            figures.lost += 10 - passes.len() as u64;
            figures.requests += refunds.len() as u64;
        }
        figures
    };
    play("voucher_that_changes_hands_quickly", run, is_right);
}

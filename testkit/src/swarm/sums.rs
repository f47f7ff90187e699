//! The clients of a quota per minute, in a window and in a bucket. Each key passes from quiet to spent, with refunds on
//! the way, so its permits reach the members first by its summer, and then by deltas.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::{Decision, PartitionPolicy, Quota, Window, crdt::Digest};

use super::{
    millis, secs,
    setup::{Fault, Feature},
    world::{ProcessId, Stage, World, name_of},
};

pub const SCOPES: [&str; 2] = ["minute", "minute-bucket"];
const QUOTA: u64 = 200;
/// The number of requests for each key. The last ones are beyond the quota.
const REQUESTS: usize = 300;
/// The documented excess: one request within the delay of an update, one more permit, and the refunds of half a second.
const EXCESS: u64 = 1 + 1 + 3;
/// The requests that the nodes get until a flush has arrived.
const UNPUBLISHED: u64 = 12;

#[derive(Debug, Default)]
pub struct Sums {
    requests: usize,
    /// The central bucket of each key in each window.
    counts: BTreeMap<Digest, Count>,
    /// The last stop of all nodes after which a node may start with an outdated file.
    pub last_unclean_stop: Duration,
}

#[derive(Debug, Default)]
struct Count {
    first_request: Duration,
    last_request: Duration,
    /// The admitted permits, minus those that were refunded or have refilled.
    used: f64,
    /// The permits that have refilled.
    refilled: f64,
    /// The refill that the key may have lost, because a file has brought its permits late.
    lost_refill: f64,
}

impl World<'_> {
    fn summed_scopes(&self) -> [(&'static str, Quota); 2] {
        let is_fixed = self.setup.has(Feature::FixedWindows);
        let window =
            if is_fixed { Quota::per_fixed(QUOTA, secs(47)) } else { Quota::per_calendar(QUOTA, Window::Minute) };
        [(SCOPES[0], window), (SCOPES[1], Quota::per_minute(QUOTA))]
    }

    pub fn create_summed_scope(&mut self, address: usize) {
        if self.setup.sums {
            self.summed_scopes()
                .into_iter()
                .for_each(|(scope, quota)| self.cluster.create_scope(address, scope, quota));
        }
    }

    /// Makes the next request, and checks its decision.
    pub fn use_sums(&mut self) {
        let (now, number) = (self.cluster.now, self.sums.requests);
        if !self.setup.sums || self.is_stopping() || !(secs(3)..self.setup.length).contains(&now) {
            return;
        }
        self.sums.requests += 1;
        let Some((process, address)) = self.serving(number % self.setup.seats) else { return };
        let key = name_of(number / REQUESTS);
        let (scope, quota) = self.summed_scopes()[(number / REQUESTS + self.setup.seed as usize % 2) % 2];
        let (digest, Decision { allowed: is_allowed, remaining, .. }) =
            self.cluster.on_terms(address, (scope, None, key), |terms, now| (terms.digest, terms.decide(1, || now)));
        let count = self.sums.counts.entry(digest).or_insert(Count {
            first_request: now,
            last_request: now,
            ..Count::default()
        });
        let idle = now - std::mem::replace(&mut count.last_request, now);
        let refilled = if !quota.is_token_bucket() { 0.0 } else { idle.as_secs_f64() * QUOTA as f64 / 60.0 };
        count.refilled += refilled.min(count.used.max(0.0));
        if now - idle < self.sums.last_unclean_stop {
            count.lost_refill = count.refilled;
        }
        count.used = (count.used - refilled).max(0.0) + f64::from(u8::from(is_allowed));
        let (since, used) = (count.first_request, count.used.ceil() as u64);
        let most_charged = used + count.lost_refill as u64;

        let may_be_reduced = self.setup.policy == PartitionPolicy::Conservative && !self.last_disorder.is_zero();
        // Faults delay updates, and a flood evicts counts.
        let is_calm = self.last_disorder.max(self.last_bad_link).max(self.last_split) + secs(2) < since;
        let is_calm = is_calm && !self.setup.faults.contains(&Fault::Flood);
        if !is_allowed && most_charged <= QUOTA * 8 / 10 && !may_be_reduced {
            self.fail(None, format!("key {key} of {scope} was refused at {now:?}, after only {used} permits"));
        } else if is_calm && used > QUOTA + QUOTA / 8 {
            self.fail(None, format!("key {key} of {scope} has got {used} permits at {now:?}"));
        }
        // If the summer changes, permits can be lost.
        let is_steady = !self.setup.is_extreme() && self.losses.is_steady_since(since);
        let lacked = used.saturating_sub(QUOTA - remaining);
        if is_steady && !may_be_reduced && (used > QUOTA + EXCESS || lacked > QUOTA / 2 + UNPUBLISHED) {
            self.fail(None, format!("key {key} of {scope} has got {used} permits at {now:?}, and {remaining} remain"));
        }
        // A refund ends the summing of its key for a moment, so half of the keys get few.
        if is_allowed && number.is_multiple_of([7, 23][number / REQUESTS / 2 % 2]) {
            self.after(millis(400), move |world| world.refund_sum(process, scope, key, digest));
        }
    }

    fn refund_sum(&mut self, process: ProcessId, scope: &str, key: &str, digest: Digest) {
        let address = self.processes[process].address;
        if self.processes[process].stage != Stage::Ready || self.cluster.is_frozen(address) {
            return;
        }
        let refund = self.cluster.on_terms(address, (scope, None, key), |terms, now| {
            (terms.digest == digest).then(|| terms.refund(1, || now))
        });
        self.sums.counts.entry(digest).and_modify(|count| count.used -= f64::from(u8::from(refund.is_some())));
    }
}

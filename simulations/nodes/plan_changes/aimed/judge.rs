//! The faults that a customer's calls and final counts show. Each allowance is one of `docs/exceptions.md`.

use std::{ops::RangeInclusive, time::Duration};

use peerlimit_testkit::{shop::Mode, virtual_net::TIMEOUT};

use super::{
    AIM,
    customer::{Call, Customer, WATCHED},
    fleet::{Event, Fleet},
    millis,
    offer::{Change, KEYS, Offer, Stage},
    program::{Answer, Program},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The customer is refused within the new quota, but served in the end.
    Late,
    Stuck,
    /// The customer is served beyond a lower quota.
    Over,
    Lost,
    Doubled,
}

struct Judge<'a> {
    fleet: &'a Fleet,
    customer: &'a Customer,
    offer: Offer,
    settled: Duration,
}

pub fn faults(fleet: &Fleet, customer: &Customer) -> Vec<Fault> {
    let judge = Judge::new(fleet, customer);
    let of_answers = if judge.offer.change.is_downgrade() { judge.excess() } else { judge.refusals() };
    of_answers.into_iter().chain(judge.wrong_count()).collect()
}

/// Returns whether the customer's calls allow only one count, apart from rounding.
pub fn knows_count(fleet: &Fleet, customer: &Customer) -> bool {
    Judge::new(fleet, customer).right_counts().is_some_and(|counts| counts.count() <= 2)
}

impl<'a> Judge<'a> {
    fn new(fleet: &'a Fleet, customer: &'a Customer) -> Self {
        Self { fleet, customer, offer: fleet.offer(customer.scope), settled: fleet.settled().unwrap() }
    }

    fn calls_since(&self, time: Duration) -> impl Iterator<Item = &Call> {
        self.customer.calls.iter().filter(move |call| call.sent >= time)
    }

    fn refusals(&self) -> Option<Fault> {
        let is_refused = |call: &Call| matches!(call.answer, Answer::Refused(_));
        let end = self.settled + WATCHED;
        let mut last = self.calls_since(end - millis(9_000)).filter(|call| call.sent < end);
        if (last.all(is_refused) && !self.was_served_early(end)) || !self.customer.refused_by.is_empty() {
            return Some(Fault::Stuck);
        }
        // This customer asks for more than its quota.
        if self.offer.change == Change::Faster(400) {
            return None;
        }
        let is_late = |call: &Call| is_refused(call) && !self.may_be_unanswered(call);
        // Three seconds refill a request, and a small debt.
        self.calls_since(self.moved()? + millis(3_000)).any(is_late).then_some(Fault::Late)
    }

    /// Returns when the bucket has moved at the latest. The first request under the new quota moves it.
    fn moved(&self) -> Option<Duration> {
        self.calls_since(self.settled).find(|call| call.answer != Answer::Unknown).map(|call| call.answered)
    }

    /// Returns whether the customer already has each permit that refills between the move and `end`.
    ///
    /// In a rollout, new nodes refill their copies at the new rate, and admit by them. The higher level of the last old
    /// node reaches them later, and the customer then waits for the permits that it has had.
    fn was_served_early(&self, end: Duration) -> bool {
        let (Event::Rollout, Change::Faster(400), Some(moved)) = (self.fleet.event(), self.offer.change, self.moved())
        else {
            return false;
        };
        let served = self.customer.calls[1..].iter().filter(|call| call.answer == Answer::Served && call.sent < end);
        served.count() as u64 >= end.saturating_sub(moved).as_secs() / 4
    }

    /// Checks that the calls from a second after the change fit into what the key had left.
    fn excess(&self) -> Option<Fault> {
        let since = self.settled + millis(1_000);
        let certain = |call: &Call| *self.permits_of(call).start();
        let later: u64 = self.calls_since(since).map(certain).sum();
        // The faster quota has refilled the earlier calls.
        let all =
            if self.offer.change == Change::Slower { later } else { self.customer.calls.iter().map(certain).sum() };
        // An underestimate is charged after its admission, and an approximate scope can lack the previous call.
        let most = self.offer.change.quota(Stage::New).burst_size() + 2 * self.customer.calls[1].cost;
        (later > 0 && all > most).then_some(Fault::Over)
    }

    fn wrong_count(&self) -> Option<Fault> {
        let right = self.right_counts()?;
        let nodes = self.fleet.nodes();
        let mut counts =
            nodes.iter().map(|node| node.limit(self.customer.scope).scope().usage(KEYS[self.customer.key]).used);
        let wrong = counts.find(|count| !right.contains(count))?;
        Some(if wrong < *right.start() { Fault::Lost } else { Fault::Doubled })
    }

    /// Returns `None` if the count refills during the run.
    fn right_counts(&self) -> Option<RangeInclusive<u64>> {
        if matches!(self.offer.change, Change::Faster(_) | Change::Slower) {
            return None;
        }
        let permits = || self.customer.calls.iter().map(|call| self.permits_of(call));
        let least: u64 = permits().map(|permits| *permits.start()).sum();
        let most = permits().map(|permits| *permits.end()).sum();
        // A count can be cut to twice the burst, and a day's bucket refills up to a permit.
        Some(least.min(2 * self.offer.change.quota(Stage::New).burst_size()).saturating_sub(1)..=most)
    }

    /// Returns what a call may have added to the count under the new quota.
    fn permits_of(&self, call: &Call) -> RangeInclusive<u64> {
        let estimate = call.cost + if self.offer.program == Program::Reserve { Program::MISESTIMATE } else { 0 };
        let change = self.fleet.time_of_change(self.customer.scope);
        let starts_at_zero = self.offer.change == Change::BucketToWindow;
        match call.answer {
            _ if starts_at_zero && call.answered < change.start => 0..=0,
            // An owner may have charged the request before the next one did, and a refund may be lost.
            _ if self.may_be_unanswered(call) => 0..=2 * estimate,
            Answer::Refused(_) | Answer::Unknown => 0..=0,
            Answer::Served if self.may_be_lost_in_a_crash(call) => 0..=estimate,
            // A call that began under the bucket can be charged or settled in the window.
            Answer::Served if starts_at_zero && call.sent <= change.end + millis(1) => 0..=estimate,
            Answer::Served => call.cost..=call.cost,
        }
    }

    /// Returns whether a call has waited long enough to bypass an owner.
    fn may_be_unanswered(&self, call: &Call) -> bool {
        let work = if call.answer == Answer::Served { self.offer.program.work() } else { Duration::ZERO };
        let waited = (call.answered - call.sent).saturating_sub(work);
        call.answer == Answer::Unknown || (self.offer.mode != Mode::Approximate && waited >= TIMEOUT / 2)
    }

    /// Returns whether the crashed node may have admitted a call, and not published it.
    fn may_be_lost_in_a_crash(&self, call: &Call) -> bool {
        matches!(self.fleet.event(), Event::Crash(_)) && call.sent <= AIM && call.answered + millis(400) >= AIM
    }
}

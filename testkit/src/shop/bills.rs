//! Judges each count against what its client has received.
//!
//! A count may differ only by an [`Excuse`], which names its cause in `docs/exceptions.md`, and its size.

use std::{ops::Range, sync::Arc, time::Duration};

use crate::virtual_net::DELIVERY_TIME;

use super::{
    Event::{Crash, Reload},
    Mode,
    app::{App, ESTIMATE, Route, Stage, Told},
    clients::{Record, Role, Visit},
    fleet::Incident,
    ledger::{ABSENCES, BREAKS, Ledger, within},
    millis,
    streams::PIECE,
};

#[derive(Clone, Copy, Debug)]
enum Cause {
    /// "Crashes": the request's node was killed before it had settled, and sent its updates.
    OpenHoldOnKilledNode,
    /// "Crashes": the owner was killed before it had sent its latest admissions.
    UnsentAdmission,
    /// "Unanswered calls": the owner was killed or cut off just before a refund, or before it had sent it on.
    RefundInFlight,
    /// "Refunds": the owner fell silent before it had sent the admission, so the refund found nothing at the next one.
    RefundBeforeItsAdmission,
    /// "Unanswered calls": an owner has counted an admission or a charge whose answer was lost.
    AdmissionInFlight,
    /// "Dropped calls": the client has left during a decision that reserves nothing.
    DroppedCall,
    /// "Refunds": a token bucket has dropped copies of a request at its debt limit, and still refunded each of them.
    CutAtDebtLimit,
}

#[derive(Clone, Copy, Debug)]
struct Excuse {
    #[expect(dead_code, reason = "a failure prints it")]
    cause: Cause,
    /// The permits by which the count may be too low.
    under: u64,
    /// The permits by which the count may be too high.
    over: u64,
}

impl Record {
    /// Returns the permits that one admission of the request holds.
    fn hold(&self) -> u64 {
        match self.route {
            Route::Answer { .. } => ESTIMATE,
            Route::Stream(stream) => stream.estimate.unwrap_or(PIECE),
            Route::Job { .. } | Route::Export | Route::Voucher | Route::Login { .. } => 1,
            Route::LoginForm | Route::Report { .. } | Route::Reset { .. } => 0,
        }
    }

    /// Returns the price of what the client has received. A handler that was dropped has named its cost.
    fn cost(&self) -> u64 {
        let cost = match self.route {
            Route::Stream(_) => return self.delivered,
            Route::Answer { tokens, .. } => tokens,
            Route::Login { is_right } => u64::from(!is_right),
            _ => self.hold(),
        };
        match (self.told, self.stage) {
            (Told::Served, _) | (Told::Nothing, Stage::Settlement) => cost,
            (Told::Nothing, Stage::Handler) => self.hold(),
            _ => 0,
        }
    }

    /// Returns the most permits that the request has to get back.
    fn refund(&self) -> u64 {
        if self.is_metered() { PIECE } else { self.hold().saturating_sub(self.cost()) }
    }

    fn is_metered(&self) -> bool {
        matches!(self.route, Route::Stream(stream) if stream.estimate.is_none())
    }

    /// Returns the time in which the request has asked for permits.
    pub(super) fn admissions(&self) -> Range<Duration> {
        if self.is_metered() { self.time.clone() } else { self.time.start..self.admitted.unwrap_or(self.time.end) }
    }

    /// Returns the time in which the request has begun its refunds and its charges.
    fn settlement(&self) -> Range<Duration> {
        match self.stage {
            Stage::Admission => self.time.clone(),
            Stage::Handler => self.time.end..self.time.end,
            Stage::Settlement => self.entered_stage..self.entered_stage,
        }
    }
}

/// Returns whether the update of a call in this time may be unsent when an incident begins.
fn is_unsent(calls: &Range<Duration>, incident: &Incident) -> bool {
    (calls.start..=calls.end + DELIVERY_TIME).contains(&incident.time.start)
}

impl Ledger<'_> {
    pub(super) fn check_bill(&self, visit: &Visit, apps: &[Arc<App>]) -> Result<(), String> {
        let bills: Vec<_> = apps.iter().map(|app| app.bill(visit.client, visit.records[0].route)).collect();
        let cost: u64 = visit.records.iter().map(Record::cost).sum();
        let excuses = Vec::from_iter(visit.records.iter().flat_map(|record| self.excuses(visit, record)));
        let (under, over) = excuses.iter().fold((0, 0), |(under, over), it| (under + it.under, over + it.over));
        let mut allowed = cost.saturating_sub(under)..=cost + over;
        if visit.role == Role::Forgiven {
            // A reset misses the admissions that its node lacks, and is lost with its node.
            let is_exact = self.is_informed(visit) && visit.records.iter().all(|record| record.told == Told::Served);
            allowed = 0..=if is_exact { 0 } else { *allowed.end() };
        }
        let what = format!("the bill for {cost}, with the excuses {excuses:?}");
        bills.iter().try_for_each(|bill| within(&what, *bill, allowed.clone()))?;
        if bills.iter().any(|bill| *bill != bills[0]) && !visit.records.iter().any(|record| self.may_be_cut(record)) {
            return Err(format!("the nodes disagree: {bills:?}"));
        }
        Ok(())
    }

    /// Returns the most that a request can cost if its refund is lost.
    pub(super) fn highest_price(&self, record: &Record) -> u64 {
        record.cost() + record.refund() + if self.may_count_twice(record) { record.hold() } else { 0 }
    }

    fn excuses(&self, visit: &Visit, record: &Record) -> Vec<Excuse> {
        let mode = self.mode_of(record.route);
        let asks_owner = mode != Mode::Approximate;
        let (hold, refund) = (record.hold(), record.refund());
        // The pieces of a metered request cover its cost, unless its key has become exempt.
        let is_covered = record.is_metered() && visit.role != Role::Exempted;
        let excess = if is_covered { 0 } else { record.cost().saturating_sub(hold) };
        let mut excuses = Vec::new();
        let mut excuse = |cause, under, over| excuses.push(Excuse { cause, under, over });

        for kill in self.incidents_at(&record.time, &[Crash]) {
            let is_serving = kill.node == record.node;
            if is_serving && is_unsent(&record.time, kill) {
                excuse(Cause::OpenHoldOnKilledNode, excess, refund);
            } else if asks_owner && is_unsent(&record.settlement(), kill) {
                excuse(Cause::UnsentAdmission, excess, 0);
            }
            // A limit that fails closed has each admission on a second node.
            if (is_serving || asks_owner) && mode != Mode::FailClosed && is_unsent(&record.admissions(), kill) {
                excuse(Cause::UnsentAdmission, hold, 0);
            }
        }
        // An owner is quiet 10 ms after the arrival of its last answer.
        let until_quiet = millis(self.setup.longest_delay + 10);
        let settlement = record.settlement();
        let in_flight = settlement.start.saturating_sub(until_quiet)..settlement.end + DELIVERY_TIME;
        if asks_owner && self.incidents_at(&record.time, BREAKS).any(|incident| incident.begins_in(&in_flight)) {
            excuse(Cause::RefundInFlight, 0, refund);
        }
        let holds_back =
            |absence: &Incident| is_unsent(&record.admissions(), absence) && absence.time.contains(&settlement.start);
        if asks_owner && mode != Mode::FailClosed && self.incidents_at(&record.time, ABSENCES).any(holds_back) {
            excuse(Cause::RefundBeforeItsAdmission, 0, refund);
        }
        if self.may_count_twice(record) {
            excuse(Cause::AdmissionInFlight, 0, hold);
        }
        if asks_owner && self.may_lose_answer(&(settlement.start..settlement.end + DELIVERY_TIME)) {
            excuse(Cause::AdmissionInFlight, 0, excess);
        }
        let reserves = matches!(record.route, Route::Answer { .. } | Route::Stream(_));
        if asks_owner && !reserves && (record.told, record.stage) == (Told::Nothing, Stage::Admission) {
            excuse(Cause::DroppedCall, 0, hold);
        }
        if self.may_be_cut(record) {
            excuse(Cause::CutAtDebtLimit, record.cost(), 0);
        }
        excuses
    }

    /// Returns whether a guest's bucket may drop copies of a request at its debt limit, and still refund each of them.
    /// A node that receives the copies together with their refunds drops nothing.
    fn may_be_cut(&self, record: &Record) -> bool {
        matches!(record.route, Route::Answer { plan: None, .. }) && self.may_be_withdrawn(record)
    }

    /// Returns whether a stream may lack a further piece, because its plan has ended or its customer has outgrown it.
    pub(super) fn may_end_early(&self, visit: &Visit, record: &Record) -> bool {
        let is_reloaded = || self.meets(&record.time, &[Reload]);
        matches!(record.route, Route::Stream(_))
            && (is_reloaded() || (visit.role == Role::Upgrader && record.is_metered()))
    }
}

//! Judges each visit from both sides: an abuser gets no more, and an obedient client no less.
//!
//! Each allowance is one that `docs/guarantees.md` or `docs/exceptions.md` states, and ends with its event.

use std::{
    ops::{Range, RangeInclusive},
    sync::Arc,
    time::Duration,
};

use peerlimit::PartitionPolicy;

use crate::virtual_net::{DELIVERY_TIME, Direction};

use super::{
    Event::{
        self, Close, Crash, Deploy, Flapping, Freeze, LateThaw, LongCut, Loss, OldVolume, Pause, PowerCut, Restart,
        ShortCut, Stall, WrongBoot,
    },
    Mode, Setup,
    app::{App, GUEST_ANSWERS, LOGIN_TIMEOUT, MEMBER_JOBS, REPORT_SLOTS, Route, Told, WRONG_PASSWORDS},
    clients::{Record, Role, Visit},
    fleet::Incident,
    millis,
    restarts::SAVE_INTERVAL,
};

/// The events in which a node does not answer in time.
const SILENCES: &[Event] = &[Pause, Stall, Crash, ShortCut, Flapping, LongCut, Freeze, LateThaw];
/// The events in which a call or its answer never arrives.
pub(super) const BREAKS: &[Event] = &[Crash, ShortCut, Flapping, LongCut, Freeze, LateThaw];
/// The events in which a running node can be declared down.
pub(super) const ABSENCES: &[Event] = &[LongCut, Freeze, LateThaw];
const DEPLOYS: &[Event] = &[Deploy, Close, WrongBoot, OldVolume];

#[derive(Debug)]
pub(super) struct Ledger<'a> {
    pub(super) setup: &'a Setup,
    pub(super) incidents: Vec<Incident>,
}

pub(super) fn within(what: &str, value: u64, allowed: RangeInclusive<u64>) -> Result<(), String> {
    if allowed.contains(&value) { Ok(()) } else { Err(format!("{what}: {value}, expected {allowed:?}")) }
}

impl Record {
    fn is_refused(&self) -> bool {
        matches!(self.told, Told::OverQuota | Told::Banned)
    }
}

impl Visit {
    fn time(&self) -> Range<Duration> {
        self.records[0].time.start..self.records.iter().map(|record| record.time.end).max().expect("a record")
    }

    fn count(&self, matches: impl Fn(&Record) -> bool) -> u64 {
        self.records.iter().filter(|record| matches(record)).count() as u64
    }
}

impl Ledger<'_> {
    pub(super) fn judge(&self, visit: &Visit, apps: &[Arc<App>]) -> Result<(), String> {
        let check = || {
            visit.records.iter().try_for_each(|record| self.check_availability(record))?;
            if self.may_count_in_wrong_window(visit) || self.may_be_unsaved(visit) {
                return self.check_loosely(visit, apps);
            }
            self.check_admissions(visit)?;
            self.check_bill(visit, apps)
        };
        check().map_err(|fault| format!("{fault}, in {visit:?}"))
    }

    /// Judges a time in which a running node has learned that it was declared down.
    pub(super) fn judge_expulsion(&self, time: &Range<Duration>) -> Result<(), String> {
        if self.meets(time, ABSENCES) { Ok(()) } else { Err(format!("a healthy node is declared down at {time:?}")) }
    }

    /// Returns whether two parts of the cluster may decide at this time, although a limit fails closed. A frozen machine
    /// whose clocks both lack the freeze cannot tell that it was away, so it even believes in its majority.
    fn is_split(&self, time: &Range<Duration>) -> bool {
        (self.setup.on_partition != PartitionPolicy::Majority && self.meets(time, &[LongCut]))
            || self.meets(time, &[LateThaw])
    }

    /// Returns the incidents of these kinds that can have affected a call at this time.
    pub(super) fn incidents_at(&self, time: &Range<Duration>, events: &[Event]) -> impl Iterator<Item = &Incident> {
        self.incidents.iter().filter(move |incident| {
            // Nodes then try a silent owner again, repair their counts, and hand over.
            let recovery = if SILENCES.contains(&incident.event) { millis(2_000) } else { DELIVERY_TIME };
            events.contains(&incident.event)
                && time.start <= incident.time.end + recovery
                && incident.time.start <= time.end + DELIVERY_TIME
        })
    }

    pub(super) fn meets(&self, time: &Range<Duration>, events: &[Event]) -> bool {
        self.incidents_at(time, events).next().is_some()
    }

    /// Returns whether a node with a wrong time may have counted, or refunded, one of the visit's requests in a window.
    fn may_count_in_wrong_window(&self, visit: &Visit) -> bool {
        let has_window = match visit.records[0].route {
            Route::Answer { plan, .. } => plan.is_some(),
            Route::Stream(_) => !self.setup.tokens[0].is_token_bucket(),
            Route::Job { .. } | Route::Login { .. } | Route::LoginForm | Route::Reset { .. } => true,
            Route::Voucher => !self.setup.voucher.is_token_bucket(),
            Route::Export | Route::Report { .. } => false,
        };
        let meets = |incident: &Incident, record: &Record| {
            record.time.start <= incident.time.end && incident.time.start <= record.time.end
        };
        let mut misdating = self.incidents.iter().filter(|incident| incident.had_wrong_time);
        has_window && misdating.any(|incident| visit.records.iter().any(|record| meets(incident, record)))
    }

    /// Returns whether a power cut may have lost one of the visit's requests or refunds.
    fn may_be_unsaved(&self, visit: &Visit) -> bool {
        let is_unsaved = |cut: &Incident, record: &Record| {
            record.time.start <= cut.time.start && cut.time.start <= record.time.end + SAVE_INTERVAL + DELIVERY_TIME
        };
        let mut cuts = self.incidents.iter().filter(|incident| incident.event == PowerCut);
        visit.role != Role::Reporter && cuts.any(|cut| visit.records.iter().any(|record| is_unsaved(cut, record)))
    }

    /// Judges a visit whose count may lack any request or refund. It can get a second quota. But a client below its quota
    /// is still served, and pays at most its estimates.
    fn check_loosely(&self, visit: &Visit, apps: &[Arc<App>]) -> Result<(), String> {
        let route = visit.records[0].route;
        let passed = visit.count(|record| record.route == route && record.told == Told::Served);
        match self.quota_of(visit) {
            Some(quota) => within("admissions", passed, 0..=(self.quotas_for(visit) + 1) * quota + self.refill(visit))?,
            None => self.check_refusals(visit)?,
        }
        let most = visit.records.iter().map(|record| self.highest_price(record)).sum();
        apps.iter().try_for_each(|app| within("the bill", app.bill(visit.client, route), 0..=most))
    }

    pub(super) fn mode_of(&self, route: Route) -> Mode {
        match route {
            Route::Answer { .. } | Route::Stream(_) | Route::Job { .. } | Route::Reset { .. } => self.setup.mode,
            Route::Export => Mode::Approximate,
            Route::Login { .. } | Route::LoginForm | Route::Voucher | Route::Report { .. } => Mode::FailClosed,
        }
    }

    fn check_availability(&self, record: &Record) -> Result<(), String> {
        // No other node takes the owner's place in a reset.
        let needs_owner = self.mode_of(record.route) == Mode::FailClosed || matches!(record.route, Route::Reset { .. });
        // A close ends the streams of its node, and a restart the majority of the last nodes.
        let is_closed = matches!(record.route, Route::Stream(_))
            && self
                .incidents_at(&record.time, &[Close, Restart])
                .any(|it| it.event == Restart || it.node == record.node);
        let may_fail = is_closed || (needs_owner && self.meets(&record.time, SILENCES));
        // While the pause lasts, so late an answer cannot come from the owner.
        let has_timed_out = record.time.end - record.time.start >= LOGIN_TIMEOUT
            && self.incidents_at(&record.time, &[Pause]).any(|pause| pause.time.contains(&record.time.end));
        match (record.route, record.told) {
            (_, Told::Unavailable) if !may_fail => Err(format!("a healthy cluster fails {record:?}")),
            (Route::LoginForm, Told::Served) if has_timed_out => Err(format!("the limit fails open for {record:?}")),
            _ => Ok(()),
        }
    }

    /// Returns whether each node knows of the visit's first requests when its last one arrives.
    pub(super) fn is_informed(&self, visit: &Visit) -> bool {
        !self.meets(&visit.time(), SILENCES) && !self.meets(&visit.time(), &[Loss])
    }

    fn check_admissions(&self, visit: &Visit) -> Result<(), String> {
        let last = visit.records.last().expect("a record");
        let is_informed = self.is_informed(visit);
        match (visit.role, self.quota_of(visit)) {
            (Role::Team, _) if is_informed && last.is_refused() => Err("a spent member keeps a colleague out".into()),
            (Role::Guesser, _) if is_informed && last.told != Told::Banned => Err("no lockout starts".into()),
            (Role::Reporter, _) => visit.records.iter().try_for_each(|record| self.check_slot(visit, record)),
            (_, Some(quota)) => self.check_limit(visit, quota),
            (_, None) => self.check_refusals(visit),
        }
    }

    fn check_refusals(&self, visit: &Visit) -> Result<(), String> {
        let refusals = visit.count(|record| record.is_refused() && !self.may_end_early(visit, record));
        within("refusals below the quota", refusals, 0..=0)
    }

    /// Returns the quota on the visit's first route, if the visit asks for more.
    fn quota_of(&self, visit: &Visit) -> Option<u64> {
        match visit.role {
            Role::Regular | Role::Impatient | Role::Forgiven | Role::Quitter | Role::User | Role::Reporter => None,
            Role::Reader | Role::Exempted | Role::Upgrader => None,
            Role::Burster => Some(self.setup.minute.count()),
            Role::Guest => Some(GUEST_ANSWERS),
            Role::Team => Some(MEMBER_JOBS),
            Role::Guesser => Some(WRONG_PASSWORDS),
            Role::Redeemer => Some(1),
        }
    }

    /// Returns the permits that return during a visit.
    fn refill(&self, visit: &Visit) -> u64 {
        let (time, minute) = (visit.time(), self.setup.minute);
        match minute.window() {
            _ if visit.role != Role::Burster => 0,
            Some(_) => minute.count() * (time.end.as_secs() / 60 - time.start.as_secs() / 60),
            None if minute.is_token_bucket() => minute.count() * (time.end - time.start).as_secs() / 60,
            None => 0,
        }
    }

    /// Checks that a report runs only in a free slot, and is refused only without one.
    fn check_slot(&self, visit: &Visit, record: &Record) -> Result<(), String> {
        let limit = u64::from(REPORT_SLOTS);
        if let Some(start) = record.got_slot {
            let runs = |other: &Record| other.got_slot.is_some_and(|since| (since..other.time.end).contains(&start));
            if self.is_split(&(record.time.start..start)) {
                return within("running reports", visit.count(runs), 0..=2 * limit);
            }
            // The slots of a node that is declared down come on top.
            let cut_off = self.incidents_at(&(record.time.start..start), ABSENCES).next().map(|cut| cut.node);
            let is_on_same_side = |other: &Record| (Some(other.node) == cut_off) == (Some(record.node) == cut_off);
            return within("running reports", visit.count(|other| runs(other) && is_on_same_side(other)), 0..=limit);
        }
        if record.told != Told::OverQuota {
            return Ok(());
        }
        let may_hold_slot = |other: &Record| {
            let end = other.time.end..other.time.end;
            let delays = self.incidents_at(&end, SILENCES).chain(self.incidents_at(&end, &[Loss]));
            let released = delays.map(|incident| incident.time.end + millis(1_000)).fold(end.end, Duration::max);
            other.told != Told::OverQuota
                && other.time.start <= record.time.end
                && record.time.start <= released + DELIVERY_TIME
        };
        within("reports that keep another out", visit.count(may_hold_slot), limit..=u64::MAX)
    }

    /// Returns how many nodes may each grant the quota on the visit's first route.
    fn quotas_for(&self, visit: &Visit) -> u64 {
        let time = visit.time();
        match self.mode_of(visit.records[0].route) {
            Mode::Approximate => self.setup.nodes as u64 + u64::from(self.meets(&time, DEPLOYS)),
            Mode::FailClosed => 1 + u64::from(self.is_split(&time)),
            Mode::Exact | Mode::MostlyLocal => 1 + u64::from(self.meets(&time, SILENCES) || self.meets(&time, DEPLOYS)),
        }
    }

    /// Checks how many requests on the visit's first route have passed, of more than the quota.
    fn check_limit(&self, visit: &Visit, quota: u64) -> Result<(), String> {
        let route = visit.records[0].route;
        let passed = visit.count(|record| record.route == route && record.told == Told::Served);
        let unanswered = visit.count(|record| matches!(record.told, Told::Unavailable | Told::Nothing));
        let doubled = visit.count(|record| self.may_count_twice(record) || self.may_be_withdrawn(record));
        within(
            "admissions",
            passed,
            quota.saturating_sub(unanswered + doubled)..=self.quotas_for(visit) * quota + self.refill(visit),
        )
    }

    /// Returns whether an owner may have admitted a request whose answer was lost, so that another node decided again.
    pub(super) fn may_count_twice(&self, record: &Record) -> bool {
        self.mode_of(record.route) != Mode::Approximate && self.may_lose_answer(&record.admissions())
    }

    /// Returns whether an owner may have performed a call of this time, and got no withdrawal although its answer was lost.
    pub(super) fn may_lose_answer(&self, time: &Range<Duration>) -> bool {
        // No withdrawal reaches an owner that is declared down, although it may still have received the request.
        let drops_answers = |incident: &Incident| incident.event == LongCut && incident.direction != Direction::Both;
        self.incidents_at(time, BREAKS).any(|incident| incident.begins_in(time) || drops_answers(incident))
    }

    /// Returns whether a one-way cut may have dropped only the answers to a request, or a silent owner has decided on it
    /// after its timeout. Each owner that it has tried then counts it until it is withdrawn.
    pub(super) fn may_be_withdrawn(&self, record: &Record) -> bool {
        let mut cuts = self.incidents_at(&record.time, &[ShortCut, Flapping, LongCut]);
        let waited = record.time.end - record.time.start;
        let has_failed_closed = self.mode_of(record.route) == Mode::FailClosed && record.told != Told::Served;
        (waited >= self.setup.timeout / 2 && cuts.any(|cut| cut.direction != Direction::Both))
            || (waited >= LOGIN_TIMEOUT && has_failed_closed && self.meets(&record.time, &[Pause, Stall]))
    }
}

//! What the manual promises for a burst.

use peerlimit::OnTimeout;
use peerlimit_server::decide::{Counting, Outcome, Verdict};

use super::{
    cluster::INSTANCES,
    draw::{Burst, Call, Item, Limit, Mode},
};

/// One limit of one client, during a burst.
#[derive(Clone, Debug)]
pub(super) struct Account<'a> {
    pub(super) client: usize,
    pub(super) mode: Mode,
    pub(super) limit: &'a Limit,
    pub(super) before: u64,
    /// The highest count that any instance has shown. It is watched only in a burst that [is doomed](is_doomed).
    pub(super) peak: u64,
    pub(super) after: u64,
}

impl Account<'_> {
    fn outcome(&self, call: &Call, verdict: &Verdict) -> Option<Outcome> {
        let is_own = |position: usize| call.costs[position].0 == self.client;
        let mut statuses = verdict.statuses.iter().filter(|status| is_own(status.position));
        Some(statuses.find(|status| self.limit.is(status.limit.unwrap()))?.outcome)
    }

    fn has_room(&self, used: u64, call: &Call) -> bool {
        call.cost_for(self.client).is_none_or(|cost| used + cost <= self.limit.size)
    }
}

/// Returns whether the instances know before the burst that they will refuse each call, and need to count none.
pub(super) fn is_doomed(burst: &Burst, accounts: &[Account<'_>]) -> bool {
    let used: Vec<_> = accounts.iter().map(|account| account.before).collect();
    burst.is_equal && burst.counting != Counting::Every && !fits(burst, accounts, &used, &burst.calls[0])
}

/// Returns whether a call would pass, if the accounts had these counts.
fn fits(burst: &Burst, accounts: &[Account<'_>], used: &[u64], call: &Call) -> bool {
    let rooms = |mode| {
        let own =
            accounts.iter().zip(used).filter(move |(it, _)| it.mode == mode && call.cost_for(it.client).is_some());
        own.map(|(account, used)| account.has_room(*used, call))
    };
    call.costs.iter().all(|(client, _)| !burst.clients[*client].is_banned)
        && rooms(Mode::Enforced).all(|has_room| has_room)
        && (rooms(Mode::Quota).count() == 0 || rooms(Mode::Quota).any(|has_room| has_room))
}

/// What a burst has cost its clients.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Losses {
    /// The permits that were counted without an admission, in limits that had room for another call.
    pub(super) permits: u64,
    /// The permits that were counted without an admission, and beyond the size of a limit without `debt`.
    pub(super) excess: u64,
    /// The refused calls that all their limits still have room for, if only admissions count.
    pub(super) refusals: u64,
    /// The calls that a proxy has admitted without an answer, although a limit had no room for them.
    pub(super) escapes: u64,
}

/// A burst that has ended.
pub(super) struct Trial<'a> {
    pub(super) items: &'a [Item],
    pub(super) on_timeout: OnTimeout,
    pub(super) burst: &'a Burst,
    pub(super) accounts: &'a [Account<'a>],
    /// One for each call. A caller that has left has none.
    pub(super) verdicts: &'a [Option<Verdict>],
}

impl Trial<'_> {
    /// Returns the promises that the burst has broken.
    pub(super) fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        let mut require = |holds: bool, promise: &str, account: Option<&Account<'_>>| {
            if !holds {
                faults.push(format!("{promise}: {account:?}, sold {:?}", account.map(|it| self.sold(it))));
            }
        };
        let Burst { counting, clients, calls, .. } = self.burst;
        let before: Vec<_> = self.accounts.iter().map(|account| account.before).collect();
        for (call, verdict) in self.answers() {
            let could_pass = fits(self.burst, self.accounts, &before, call);
            require(could_pass || !verdict.allowed, "a ban or a spent limit refuses each call", None);
            let is_shadow = |(client, _): &(usize, u64)| {
                self.items[clients[*client].item].mode == Mode::Shadow && !clients[*client].is_banned
            };
            require(verdict.allowed || !call.costs.iter().all(is_shadow), "shadow mode refuses nothing", None);
        }

        let has_leavers = self.verdicts.iter().any(Option::is_none);
        let is_over = |verdict: &Verdict| verdict.statuses.iter().any(|status| status.outcome != Outcome::Allowed);
        let has_refusals = has_leavers || self.answers().any(|(_, verdict)| is_over(verdict));
        let is_doomed = is_doomed(self.burst, self.accounts);
        for account in self.accounts {
            let Account { limit, before, peak, after, mode, .. } = *account;
            let mut require = |holds, promise| require(holds, promise, Some(account));
            let earned = before + self.sold(account);
            let has_debt = limit.has_debt && *counting != Counting::Admitted;
            require(!limit.is_exact() || earned <= limit.size, "an exact limit admits at most its size");
            require(!limit.is_exact() || has_debt || after <= limit.size, "an exact count stops at its size");
            // Three instances can hold three bursts of an approximate bucket, which stores two, and refunds each permit.
            let can_overflow = limit.is_bucket && !limit.is_exact() && has_refusals;
            let least = if can_overflow { earned.saturating_sub(limit.size) } else { earned };
            require(after >= least.min(limit.size), "each admission counts");
            let counts_only_admissions = *counting == Counting::Admitted && mode != Mode::Shadow && !has_leavers;
            require(!counts_only_admissions || after <= earned, "only admissions count");
            if self.burst.fails_open && self.precedes_all_round_trips(account) {
                let passed = self.passed().count() as u64;
                require(after >= (before + passed).min(limit.size), "a call that passes without an answer counts");
            }
            if is_doomed && !has_debt && account.has_room(before, &calls[0]) {
                require(peak == before, "a call that is known to be refused holds no permit");
            }
            if self.is_orderly() && mode == Mode::Enforced && account.has_room(earned, &calls[0]) {
                let has_refused = self.answers().any(|(call, it)| account.outcome(call, it) == Some(Outcome::Refused));
                require(!has_refused, "a limit with room refuses nothing");
                require(after == earned, "a limit with room counts no refused call");
            }
        }
        if self.burst.is_equal && self.is_joint() {
            require(self.losses().refusals == 0, "equal calls get the room of the tightest limit", None);
        }
        if self.is_race_for_two_owners() {
            require(self.losses().refusals == 0, "two owners give their last permits to the same call", None);
        }
        faults
    }

    /// Returns whether an approximate limit is asked first, and no other limit causes a refund.
    fn precedes_all_round_trips(&self, account: &Account<'_>) -> bool {
        let room = |it: &Account<'_>| it.limit.size - it.before;
        let is_wider = |it: &Account<'_>| {
            let has_room = room(it) >= room(account).max(self.burst.calls.len() as u64);
            it.client == account.client && it.limit.unit.seconds() > account.limit.unit.seconds() && has_room
        };
        !account.limit.is_exact()
            && self.accounts.iter().all(|it| it.mode == Mode::Enforced && !it.limit.has_debt)
            && self.accounts.iter().all(|it| std::ptr::eq(it, account) || is_wider(it))
    }

    /// Returns whether one call on each instance asks the same two owners. The call at the first owner is then a round
    /// trip ahead of the others, unless its limit fails closed, and so waits for a second instance.
    fn is_race_for_two_owners(&self) -> bool {
        let Burst { is_equal, pause, calls, .. } = self.burst;
        let is_plain = |it: &Account<'_>| it.mode == Mode::Enforced && it.limit.asks_owner() && !it.limit.has_debt;
        let is_race = *is_equal && pause.is_none() && calls.len() == INSTANCES && self.on_timeout == OnTimeout::Decide;
        is_race && self.accounts.len() == 2 && self.accounts.iter().all(is_plain)
    }

    /// Returns whether the burst's calls are equal, and each count depends only on whether a call is admitted.
    fn is_joint(&self) -> bool {
        let Burst { counting, is_equal, calls, .. } = self.burst;
        let enforced = || self.accounts.iter().filter(|account| account.mode != Mode::Shadow);
        *is_equal
            && (*counting != Counting::Every || calls[0].costs.len() == 1)
            && enforced().all(|account| account.mode == Mode::Enforced)
            && (*counting == Counting::Admitted || enforced().all(|account| !account.limit.has_debt))
    }

    /// Returns whether the instances can ask the limits in an order in which none with room refuses a call.
    ///
    /// That fails if a limit that the burst spends has a longer period than a limit of another descriptor. An
    /// approximate limit overshoots, so a burst can spend more limits than the one with the least room.
    pub(super) fn is_orderly(&self) -> bool {
        let enforced = || self.accounts.iter().filter(|account| account.mode == Mode::Enforced);
        let is_spent = |it: &&Account<'_>| !it.has_room(it.before + self.sold(it), &self.burst.calls[0]);
        let waits = |tight: &Account<'_>| {
            enforced().any(|it| it.client != tight.client && it.limit.unit.seconds() < tight.limit.unit.seconds())
        };
        self.is_joint() && (is_doomed(self.burst, self.accounts) || !enforced().filter(is_spent).any(waits))
    }

    pub(super) fn losses(&self) -> Losses {
        let mut losses = Losses::default();
        let mut used: Vec<_> = self.accounts.iter().map(|account| account.before + self.sold(account)).collect();
        let unanswered = self.passed().filter(|(_, verdict)| verdict.is_none());
        for (call, _) in unanswered {
            losses.escapes += u64::from(!fits(self.burst, self.accounts, &used, call));
            self.count(call, &mut used);
        }
        for (account, earned) in self.accounts.iter().zip(&used) {
            if account.mode == Mode::Shadow || account.limit.has_debt {
                continue;
            }
            let size = account.limit.size;
            if self.burst.calls.iter().all(|call| account.has_room(*earned, call)) {
                losses.permits += account.after.min(size).saturating_sub(*earned);
            }
            losses.excess += account.after.saturating_sub(size.max(*earned));
        }
        for (call, _) in self.answers().filter(|(_, verdict)| !verdict.allowed) {
            if fits(self.burst, self.accounts, &used, call) {
                losses.refusals += 1;
                self.count(call, &mut used);
            }
        }
        losses
    }

    fn count(&self, call: &Call, used: &mut [u64]) {
        for (account, used) in self.accounts.iter().zip(used) {
            *used += call.cost_for(account.client).unwrap_or(0);
        }
    }

    /// Returns the calls that reach the service.
    fn passed(&self) -> impl Iterator<Item = (&Call, &Option<Verdict>)> {
        let passes = |verdict: &Option<Verdict>| verdict.as_ref().map_or(self.burst.fails_open, |it| it.allowed);
        self.burst.calls.iter().zip(self.verdicts).filter(move |(_, verdict)| passes(verdict))
    }

    fn answers(&self) -> impl Iterator<Item = (&Call, &Verdict)> {
        self.burst.calls.iter().zip(self.verdicts).filter_map(|(call, verdict)| Some((call, verdict.as_ref()?)))
    }

    /// Returns the costs of the admitted calls that an account had room for.
    fn sold(&self, account: &Account<'_>) -> u64 {
        let is_sold = |(call, verdict): &(&Call, &Verdict)| {
            // A list in shadow mode counts as if it were enforced.
            let mut list = self.accounts.iter().filter(|other| other.client == account.client);
            verdict.allowed && list.all(|it| it.outcome(call, verdict) == Some(Outcome::Allowed))
        };
        self.answers().filter(is_sold).filter_map(|(call, _)| call.cost_for(account.client)).sum()
    }
}

//! The differences between ways that the documents state. Any other difference is a fault.

use super::{
    outcome::Aspect,
    way::{Entry, Feature, Handle, Mode, Place, Play, Way},
};

/// A difference between some ways and `Configured::check`.
pub struct Intended {
    pub what: &'static str,
    /// The page or the item of the rustdoc that states the difference.
    pub page: &'static str,
    /// The plays in which the difference shows. A test looks for it in the first play, which must need no store.
    pub plays: &'static [Play],
    applies: fn(&Way) -> bool,
    effect: Effect,
}

enum Effect {
    /// The way equals a reference with this change.
    Like(fn(&mut Way)),
    /// These aspects have no single right value.
    Ignores(&'static [Aspect]),
}

const ADMISSIONS: Effect =
    Effect::Ignores(&[Aspect::Admitted, Aspect::Cause, Aspect::Remaining, Aspect::Counts, Aspect::Bans, Aspect::Stats]);

pub const INTENDED: &[Intended] = &[
    Intended {
        what: "a check without `await` asks no owner",
        page: "the guide's Configuration",
        plays: &[Play::Burst, Play::Outage, Play::Cluster],
        applies: |way| way.handle.is_synchronous() && matches!(way.entry, Entry::Check | Entry::CheckAll),
        effect: Effect::Like(|reference| reference.mode = Mode::Approximate),
    },
    Intended {
        what: "waits and peeks start no lockout",
        page: "`Rules::lockout`",
        plays: Play::ALL,
        applies: |way| way.feature == Feature::Lockout && (way.entry.waits() || way.entry.peeks_and_charges()),
        effect: Effect::Like(|reference| reference.locks_out = false),
    },
    Intended {
        what: "requests that may still be refunded start no lockout",
        page: "`Rules::lockout`",
        plays: &[Play::Burst, Play::StoredBurst],
        applies: |way| way.feature == Feature::Lockout && may_be_refunded(way),
        effect: Effect::Ignores(&[Aspect::Bans]),
    },
    Intended {
        what: "peeks, charges and dropped waits are no requests",
        page: "`ScopeStats`",
        plays: Play::ALL,
        applies: |way| {
            way.entry.peeks_and_charges() || matches!(way.entry, Entry::UntilReady | Entry::UntilReadyBlocking)
        },
        effect: Effect::Ignores(&[Aspect::Stats]),
    },
    Intended {
        what: "a `Scope` or a `Limiter` refuses where the file says `fail`",
        page: "`RateLimiter`",
        plays: &[Play::Outage],
        applies: |way| {
            let has_own_method = way.entry.waits() || matches!(way.entry, Entry::Check | Entry::CheckAll);
            way.mode == Mode::Fail && way.handle.is_scope() && !has_own_method
        },
        effect: Effect::Like(|reference| reference.mode = Mode::Refuse),
    },
    Intended {
        what: "a refund in the debt of shadow mode can remove other permits",
        page: "`Scope::set_shadow`",
        plays: &[Play::Cluster],
        applies: |way| way.feature == Feature::Shadow && way.costs.are_corrected(),
        effect: Effect::Ignores(&[Aspect::Counts]),
    },
    Intended {
        what: "unlike a settlement, the plain refund of the reference can reach other requests",
        page: "`Limiter::refund`",
        plays: &[Play::Cluster],
        applies: |way| way.mode == Mode::MostlyLocal && way.costs.are_corrected(),
        effect: Effect::Like(|reference| reference.mode = Mode::Exact),
    },
    Intended {
        what: "concurrent peeks all pass before the first is charged",
        page: "`ByResponse::count_if`",
        plays: &[Play::Burst, Play::StoredBurst],
        applies: admits_by_peek,
        effect: ADMISSIONS,
    },
    Intended {
        what: "a cut-off owner that fails closed still passes the peeks for its own keys",
        page: "`OnTimeout`",
        plays: &[Play::Outage],
        applies: |way| way.mode.fails_closed() && admits_by_peek(way),
        effect: ADMISSIONS,
    },
    Intended {
        what: "the fallback decides after an error of the primary",
        page: "`stores::failover`",
        plays: &[Play::Outage],
        applies: |way| way.mode == Mode::Fail && way.handle == Handle::Primary,
        effect: ADMISSIONS,
    },
];

fn may_be_refunded(way: &Way) -> bool {
    let awaits_later_limit = way.entry == Entry::Layer && way.place == Place::First;
    awaits_later_limit || way.entry.reserves() || matches!(way.entry, Entry::CheckAll | Entry::LayerRefunds)
}

fn admits_by_peek(way: &Way) -> bool {
    way.entry.peeks_and_charges() || way.entry == Entry::LayerFailures
}

impl Intended {
    pub fn covers(&self, way: &Way) -> bool {
        self.plays.contains(&way.play) && (self.applies)(way)
    }
}

/// What the outcome of a way must equal.
pub struct Expectation {
    pub reference: Way,
    pub ignored: Vec<Aspect>,
}

/// Returns the expectation for a way if the differences in `rows` are allowed.
pub fn expectation(way: &Way, rows: &[&Intended]) -> Expectation {
    let mut expected = Expectation { reference: way.reference(), ignored: Vec::new() };
    for row in rows.iter().filter(|row| row.covers(way)) {
        match row.effect {
            Effect::Like(change) => change(&mut expected.reference),
            Effect::Ignores(aspects) => expected.ignored.extend(aspects),
        }
    }
    expected
}

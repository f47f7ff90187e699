//! Tests of requests that overlap a change of the rules or of a quota, at each step of the request or the change.

use std::{cell::Cell, rc::Rc};

use crate::{
    Decision, Limiter, ManualClock, Op, Quota, Rules, Scope, Window,
    table::interrupts::{self, Step},
};

const SMALL: Quota = Quota::per_day(5);
const BUCKET: Quota = Quota::per_day(1_000).burst(500);
const MONTHLY: Quota = Quota::per_calendar(2_000, Window::Month);
const CHANGES: [(Quota, Quota); 5] = [
    (BUCKET, Quota::per_hour(3_000)),
    (BUCKET, MONTHLY),
    (MONTHLY, BUCKET),
    (MONTHLY, Quota::per_calendar(4_000, Window::Month)),
    (MONTHLY, Quota::per_calendar(100, Window::Day)),
];

type Request = fn(&Limiter, &Scope) -> Decision;

const REQUESTS: [(&str, Request); 7] = [
    ("check", |_, scope| scope.check("ann")),
    ("check_keeping", |_, scope| scope.check_keeping("ann", 1, 1)),
    ("check_all", |limiter, scope| limiter.check_all(&[(scope, "ann")])),
    ("charge", |_, scope| scope.perform(Op::Charge, b"ann", 20)),
    ("refund", |_, scope| scope.perform(Op::Refund, b"ann", 2)),
    ("starting_on", |_, scope| scope.starting_on(9).unwrap().check("ann")),
    ("with_limit", |_, scope| scope.check("ann")),
];

fn limiter_with(quota: Quota) -> Limiter {
    Limiter::local_with_clock(quota, ManualClock::new())
}

fn plans(free: u64, pro: Quota) -> Rules {
    Rules::new().plan("free", Quota::per_day(free)).plan("pro", pro)
}

/// Asserts that each request has the result that it has before or after `change`, whichever of its reads that follows.
fn assert_old_or_new(case: &str, start: impl Fn() -> (Limiter, Scope), change: impl Fn(&Limiter) + Copy + 'static) {
    for ((name, request), used) in REQUESTS.into_iter().flat_map(|request| [(request, 0), (request, 7)]) {
        let start = || {
            let (limiter, scope) = start();
            let has_limit = name == "with_limit" && scope.quota().carrier().is_some();
            let scope = if has_limit { scope.with_limit(777).unwrap() } else { scope };
            // The fast path needs a window that has been calculated.
            assert!(scope.starting_on(9).unwrap().peek("ann").allowed && scope.check_n("ann", used).allowed);
            (limiter, scope)
        };
        let result = |decision: Decision| {
            (decision.allowed, decision.policy, decision.limit, decision.remaining, decision.window)
        };
        let expected = [false, true].map(|is_changed| {
            let (limiter, scope) = start();
            is_changed.then(|| change(&limiter));
            result(request(&limiter, &scope))
        });
        for at in 1.. {
            let (limiter, scope) = start();
            let reads = Rc::new(Cell::new(0));
            let changed = limiter.clone();
            let counted = Rc::clone(&reads);
            let interrupt = move || {
                if !interrupts::has_locked_key(&changed.shared.table) && counted.replace(counted.get() + 1) + 1 == at {
                    change(&changed);
                }
            };
            let seen = result(interrupts::during(Step::Read, interrupt, || request(&limiter, &scope)));
            assert!(expected.contains(&seen), "{case}, {name}, {used} used, read {at}: {seen:?}, not in {expected:?}");
            if reads.get() <= at {
                assert!(reads.get() > 0, "{case}, {name}: never interrupted");
                break;
            }
        }
    }
}

/// Changes the plan `pro`, and then loads the rules again for each count of the plan `free`.
fn assert_plan_is_old_or_new(later: &'static [u64]) {
    for (old, new) in CHANGES {
        let start = || {
            let limiter = limiter_with(SMALL);
            limiter.default.set_rules(plans(1, old)).unwrap();
            let pro = limiter.default.plan("pro").unwrap();
            (limiter, pro)
        };
        assert_old_or_new(&format!("{old} to {new}"), start, move |limiter| {
            [1].iter().chain(later).for_each(|free| limiter.default.set_rules(plans(*free, new)).unwrap());
        });
    }
}

#[test]
fn request_during_a_reload_has_a_quota_of_its_plan() {
    assert_plan_is_old_or_new(&[]);
}

/// The second reload frees the tier of the old quota.
#[test]
fn request_that_outlasts_its_tier_has_a_quota_of_its_plan() {
    assert_plan_is_old_or_new(&[1]);
}

/// The second reload frees the tier of the old quota, and adds one for another plan.
#[test]
fn stalled_request_never_has_the_quota_of_another_plan() {
    assert_plan_is_old_or_new(&[2]);
}

#[test]
fn request_during_set_quota_has_the_old_or_the_new_quota() {
    for (old, new) in CHANGES {
        let start = || {
            let limiter = limiter_with(old);
            let scope = limiter.default.clone();
            (limiter, scope)
        };
        assert_old_or_new(&format!("{old} to {new}"), start, move |limiter| limiter.default.set_quota(new));
    }
}

#[test]
fn key_between_a_plan_and_a_rule_never_has_the_scope_quota() {
    let start = || {
        let limiter = limiter_with(SMALL);
        limiter.default.set_rules(plans(1, BUCKET)).unwrap();
        let pro = limiter.default.plan("pro").unwrap();
        (limiter, pro)
    };
    let change = |limiter: &Limiter| limiter.default.set_rules(Rules::new().quota_for("ann", MONTHLY)).unwrap();
    assert_old_or_new("plan to rule", start, change);
    let with_rule = || {
        let (limiter, pro) = start();
        change(&limiter);
        (limiter, pro)
    };
    assert_old_or_new("rule to plan", with_rule, |limiter| limiter.default.set_rules(plans(1, BUCKET)).unwrap());

    let (limiter, pro) = start();
    let writes = Rc::new(Cell::new(0));
    let counted = Rc::clone(&writes);
    let peek = move || {
        counted.set(counted.get() + 1);
        assert!([500, 2_000].contains(&pro.peek("ann").limit), "{:?}", pro.peek("ann"));
    };
    interrupts::during(Step::Write, peek, || change(&limiter));
    assert!(writes.get() > 0);
}

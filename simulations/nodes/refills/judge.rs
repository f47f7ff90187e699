//! The rule of a token bucket: in each interval, the calls that began and ended in it get at most
//! `burst + rate * length`. A late answer therefore never counts as an excess.

use std::time::Duration;

pub const BURST: u64 = 100;

/// The latest that a withdrawal arrives after its call has timed out: no test keeps two members apart for longer.
const LONGEST_FAULT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Admitted,
    OverQuota,
    TimedOut,
}

#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub began: Duration,
    pub ended: Duration,
    pub cost: u64,
    pub answer: Answer,
}

/// Whether an interval may have the permits that a withdrawal frees, because they had refilled before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LateWithdrawals {
    Allowed,
    Forbidden,
}

/// The permits that an interval has beyond the rule.
#[derive(Clone, Copy, Debug)]
pub struct Excess {
    pub permits: f64,
    pub from: Duration,
    pub to: Duration,
}

/// Returns the largest excess among the calls of one key, which are in the order of their ends.
pub fn excess(calls: &[Call], refill_time: Duration, withdrawals: LateWithdrawals) -> Option<Excess> {
    // All amounts are in the time that they take to refill, which keeps the sums exact.
    let time_of = |call: &Call| refill_time * call.cost as u32 / BURST as u32;
    let with_answer = |answer| calls.iter().filter(move |call| call.answer == answer);
    let mut worst: Option<Excess> = None;
    for from in with_answer(Answer::Admitted).map(|call| call.began) {
        let mut admitted = Duration::ZERO;
        for last in with_answer(Answer::Admitted).filter(|call| call.began >= from) {
            admitted += time_of(last);
            let mut allowed = refill_time + (last.ended - from);
            if admitted > allowed && withdrawals == LateWithdrawals::Allowed {
                let late = with_answer(Answer::TimedOut)
                    .filter(|call| call.ended <= last.ended && call.ended + LONGEST_FAULT >= from);
                allowed += late.map(|call| time_of(call).min(from.saturating_sub(call.began))).sum::<Duration>();
            }
            let permits = admitted.saturating_sub(allowed).div_duration_f64(refill_time) * BURST as f64;
            if permits > worst.map_or(0.0, |worst| worst.permits) {
                worst = Some(Excess { permits, from, to: last.ended });
            }
        }
    }
    worst
}

#[test]
fn judge_allows_the_refill_and_the_refilled_part_of_a_withdrawn_call() {
    let millis = Duration::from_millis;
    let call = |began, ended, cost, answer| Call { began: millis(began), ended: millis(ended), cost, answer };
    let permits = |calls: &[Call]| {
        excess(calls, millis(1_000), LateWithdrawals::Allowed).map_or(0, |excess| excess.permits.round() as u64)
    };
    let burst = call(300, 310, BURST, Answer::Admitted);
    let then = |cost| call(590, 600, cost, Answer::Admitted);
    assert_eq!([30, 31].map(|cost| permits(&[burst, then(cost)])), [0, 1]);

    let withdrawn = |began, cost| call(began, 500, cost, Answer::TimedOut);
    let beside = |withdrawn| permits(&[burst, withdrawn, then(90)]);
    assert_eq!([withdrawn(0, 20), withdrawn(0, 50), withdrawn(300, 50)].map(beside), [40, 30, 60]);
}

//! The sliding log: the server stores an entry for each admitted request.

use std::{sync::LazyLock, time::Duration};

use crate::{
    bucket::{Decision, Quota},
    rate_limiter::{Op, Refill},
};

use super::{
    deadline::{self, AfterDeadline},
    limiter::{Algorithm, most},
    script::Script,
};

pub(super) static SLIDING_LOG: Algorithm = Algorithm {
    kind: "log",
    refill: Refill::Window,
    script: LazyLock::new(|| Script::new(include_str!("sliding_log.lua"))),
    expiring_script: LazyLock::new(|| deadline::script(include_str!("sliding_log.lua"), AfterDeadline::Nothing)),
    terms: |quota| vec![quota.burst_size(), window(quota)],
    request,
    decision,
};

/// Returns the length of the window in microseconds, rounded up.
pub(super) fn window(quota: &Quota) -> u64 {
    let micros = quota.refill_time().as_nanos().div_ceil(1_000);
    // A refill takes at most ten years, so its microseconds always fit into a `u64`.
    u64::try_from(micros).unwrap_or(u64::MAX)
}

fn is_impossible(quota: &Quota, op: Op, permits: u64) -> bool {
    matches!(op, Op::Decide { .. } | Op::Peek) && permits > most(quota, op)
}

fn request(quota: &Quota, op: Op, permits: u64) -> (Op, u64) {
    match op {
        _ if is_impossible(quota, op, permits) => (Op::Peek, 0),
        Op::Decide { keep } if permits == 0 => (Op::Peek, keep.min(quota.burst_size())),
        _ => (op, permits),
    }
}

/// Converts the script's answer, whose times are in microseconds. Returns `None` if the answer is malformed.
fn decision(quota: &Quota, op: Op, permits: u64, answer: &[u64]) -> Option<Decision> {
    const NO_WAIT: u64 = 0;
    let (used, reset, wait, first_return) = match *answer {
        // The window is empty.
        [used, reset] => (used, reset, None, reset),
        // The call fits. The oldest permit leaves the window after `first_return`.
        [used, reset, NO_WAIT, first_return] => (used, reset, None, first_return),
        // The request is refused, or a charge or a refund has left the key in debt.
        [used, reset, wait] => (used, reset, Some(Duration::from_micros(wait)), reset),
        _ => return None,
    };
    let most = most(quota, op);
    let limit = quota.burst_size().saturating_sub(op.keep());
    let remaining = most.min(limit.saturating_sub(used));
    let reset_after = Duration::from_micros(reset);
    Some(if is_impossible(quota, op, permits) {
        Decision::refuse(most, remaining, reset_after, None)
    } else if wait.is_some() {
        Decision::refuse(most, remaining, reset_after, wait)
    } else {
        Decision::allow(most, remaining, reset_after).with_first_return(Duration::from_micros(first_return))
    })
}

//! The token bucket: the server stores when the bucket is full again, and how it was last written.

use std::sync::LazyLock;

use crate::{
    bucket::{Decision, Gcra, Quota, Tat, Timestamp},
    rate_limiter::{Op, Refill},
};

use super::{
    deadline::{self, AfterDeadline},
    limiter::{Algorithm, most},
    script::Script,
};

pub(super) static TOKEN_BUCKET: Algorithm = Algorithm {
    kind: "bucket",
    refill: Refill::Steady,
    script: LazyLock::new(|| Script::new(include_str!("token_bucket.lua"))),
    expiring_script: LazyLock::new(|| deadline::script(include_str!("token_bucket.lua"), AfterDeadline::Nothing)),
    terms: |quota| {
        let interval = Gcra::new(quota).interval();
        let (micros, ticks) = split(interval);
        // The script compares the last number with a stored float, so it has to be rounded in the same way.
        vec![quota.burst_size(), micros, ticks, interval as f32 as u64]
    },
    request,
    decision,
};

/// Ticks per microsecond; a tick is the time unit of [`Gcra`]. Derived from the maximum rate, which is exactly one
/// permit per microsecond.
pub(super) const TICKS_PER_MICRO: u64 = Gcra::new(&Quota::per_second(Quota::MAX_RATE_PER_SECOND)).interval();

/// The script returns relative times, so the current time is always zero.
const NOW: Timestamp = Timestamp::ZERO;

/// Converts a duration in ticks to the script's format: `(whole microseconds, leftover ticks)`.
pub(super) const fn split(ticks: u64) -> (u64, u64) {
    (ticks / TICKS_PER_MICRO, ticks % TICKS_PER_MICRO)
}

fn request(quota: &Quota, op: Op, permits: u64) -> (Op, u64) {
    let is_impossible = matches!(op, Op::Decide { .. }) && permits > most(quota, op);
    if op == Op::Peek || permits == 0 || is_impossible { (Op::Peek, 0) } else { (op, permits) }
}

fn decision(quota: &Quota, op: Op, permits: u64, answer: &[u64]) -> Option<Decision> {
    let (code, ticks) = match *answer {
        [code] => (code, 0),
        [code, ticks] => (code, ticks),
        _ => return None,
    };
    let gcra = Gcra::new(quota).keeping(op.keep());
    let tat = Tat::from_raw((code / 2).saturating_mul(TICKS_PER_MICRO).saturating_add(ticks));
    let admitted = match request(quota, op, permits) {
        (Op::Peek, _) => gcra.admit(tat, NOW, permits).is_some(),
        _ => code % 2 == 1,
    };
    Some(match op {
        Op::Charge | Op::Refund => gcra.state(tat, NOW),
        Op::Decide { .. } | Op::Peek if admitted => gcra.allowed(tat, NOW),
        Op::Decide { .. } | Op::Peek => gcra.refused(tat, NOW, permits),
    })
}

//! The token bucket of a scope. Unlike that of a `RedisLimiter`, it records its quota.

use std::sync::LazyLock;

use ::redis::Value;

use crate::{
    bucket::{Decision, Gcra, Tat, Timestamp},
    rate_limiter::Op,
    stores::redis::{
        Redis, RedisError,
        limiter::{Script, doubles},
    },
};

use super::Call;

static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("bucket.lua")));

/// The script returns a level, so the current time is always zero.
const NOW: Timestamp = Timestamp::ZERO;

impl Redis {
    /// Performs a call on a token bucket. Its quota `is_named` unless it is the scope's. Returns the used permits
    /// afterwards, and the decision.
    pub(crate) async fn call_bucket(&self, call: Call<'_>, is_named: bool) -> Result<(u64, Decision), RedisError> {
        let (name, gcra) = (self.name_of(&call, "level"), &call.gcra);
        let quota = doubles(&[gcra.interval(), gcra.most_missing() / 2, is_named.into(), gcra.burst()]);
        let cmd = SCRIPT.call(call.op, &quota, &name, call.permits);
        self.run(&call, (&SCRIPT, &name, cmd), |answer| read(&call, answer)).await
    }
}

fn read(call: &Call<'_>, answer: &Value) -> Option<(u64, Decision)> {
    let Value::BulkString(bytes) = answer else { return None };
    let (&[passed, missing, interval], []) = bytes.as_chunks() else { return None };
    let [passed, missing, interval] = [passed, missing, interval].map(f64::from_be_bytes);
    if !(missing >= 0.0 && interval >= 1.0) {
        return None;
    }
    let gcra = if interval < call.gcra.interval() as f64 {
        call.gcra.at_rate_of(&Gcra::from_parts([interval as u64, interval as u64, 0, 0], false))
    } else {
        call.gcra
    };
    // Whole permits are converted exactly, and a fraction is rounded up. So both sides agree on what fits.
    let fraction = ((missing.fract() * interval).ceil() as u64).min(gcra.interval());
    let tat = Tat::from_raw((missing as u64).saturating_mul(gcra.interval()).saturating_add(fraction));
    let decision = match call.op {
        Op::Decide { .. } if passed > 0.0 => gcra.allowed(tat, NOW),
        Op::Peek if gcra.admit(tat, NOW, call.permits).is_some() => gcra.allowed(tat, NOW),
        Op::Decide { .. } | Op::Peek if call.permits > 0 => gcra.refused(tat, NOW, call.permits),
        _ => gcra.state(tat, NOW),
    };
    Some((gcra.consumed(tat, NOW), decision))
}

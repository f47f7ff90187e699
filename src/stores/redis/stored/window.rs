//! The count of a scope's window.

use std::{ops::Range, sync::LazyLock, time::Duration};

use ::redis::Value;

use crate::{
    bucket::{Decision, Gcra, Tat, Timestamp, WindowId},
    rate_limiter::Op,
    stores::redis::{
        Redis, RedisError,
        limiter::{Script, doubles},
    },
};

use super::Call;

static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("window.lua")));

/// A count outlives its window by two lengths, but at most by this time. Nodes whose clocks are behind still need it.
const MAX_GRACE: Duration = Duration::from_secs(60 * 60);

impl Redis {
    /// Performs a call in a window of Unix times, which ends after `left`. `local` is what the nodes have counted
    /// without Redis. Returns the used permits afterwards, and the decision.
    pub(crate) async fn call_window(
        &self,
        call: Call<'_>,
        (id, Range { start, end }): (WindowId, Range<i64>),
        left: Duration,
        local: u64,
    ) -> Result<(u64, Decision), RedisError> {
        let length = Duration::from_secs(end.abs_diff(start));
        // As in a scope, calendar windows of one unit that end together share a count.
        let name = match id.calendar_kind() {
            Some(kind) => self.name_of(&call, format_args!("{kind}-{end}")),
            None => self.name_of(&call, format_args!("{}s-{end}", length.as_secs())),
        };
        let mut cmd = SCRIPT.call(call.op, &doubles(&[call.gcra.burst(), local]), &name, call.permits);
        cmd.arg((left + MAX_GRACE.min(length * 2)).as_millis());
        let read = |answer: &Value| if let Value::Int(used) = answer { u64::try_from(*used).ok() } else { None };
        let used = self.run(&call, (&SCRIPT, &name, cmd), read).await?;
        Ok(apply_to_count(&call.gcra, used, call.op, call.permits))
    }
}

/// Does to a count what the script does. Returns the new count, and a decision that lacks the window's times.
pub(crate) fn apply_to_count(gcra: &Gcra, used: u64, op: Op, permits: u64) -> (u64, Decision) {
    // The clock of a count stands still.
    const NOW: Timestamp = Timestamp::ZERO;
    let before = gcra.charge(Tat::FULL, NOW, used);
    let corrected = |after| (after, gcra.state(after, NOW));
    let (after, decision) = match (op, gcra.admit(before, NOW, permits)) {
        (Op::Decide { .. }, Some(after)) => (after, gcra.allowed(after, NOW)),
        (Op::Peek, Some(_)) => (before, gcra.allowed(before, NOW)),
        (Op::Decide { .. } | Op::Peek, None) => (before, gcra.refused(before, NOW, permits)),
        (Op::Charge, _) => corrected(gcra.charge(before, NOW, permits)),
        (Op::Refund, _) => corrected(gcra.refund(before, NOW, permits).0),
    };
    (gcra.consumed(after, NOW), decision)
}

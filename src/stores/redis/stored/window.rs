//! The count of a scope's window.

use std::{fmt, sync::LazyLock, time::Duration};

use ::redis::Value;

use crate::{
    bucket::{Decision, Gcra, Tat, Timestamp, WindowId},
    rate_limiter::Op,
    stores::redis::{
        deadline::{self, AfterDeadline, Deadline},
        request::Request,
        script::{Script, doubles},
    },
};

use super::{Call, Reply};

static SCRIPT: LazyLock<Script> = LazyLock::new(|| deadline::script(include_str!("window.lua"), AfterDeadline::Peek));

/// A count outlives its window by two lengths, but at most by this time. Nodes whose clocks are behind still need it.
const MAX_GRACE: Duration = Duration::from_hours(1);

/// A calendar window or a fixed window. It is displayed as its part of the key's name.
#[derive(Clone, Copy)]
pub(crate) struct Window {
    pub(crate) id: WindowId,
    pub(crate) length: Duration,
    /// A Unix time.
    pub(crate) end: i64,
    /// The time until the end.
    pub(crate) left: Duration,
    /// What the nodes have counted without Redis.
    pub(crate) local: u64,
}

impl Window {
    pub(super) fn request(&self, call: &Call, name: String, deadline: Deadline) -> Request {
        let mut cmd = SCRIPT.call(call.op, &doubles(&[call.gcra.burst(), self.local]), &name, call.permits);
        cmd.arg((self.left + MAX_GRACE.min(self.length * 2)).as_millis());
        deadline.append_to(&mut cmd);
        Request::of_script(&SCRIPT, cmd, name)
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // As in a scope, calendar windows of one unit that end together share a count.
        match self.id.calendar_kind() {
            Some(kind) => write!(f, "{kind}-{}", self.end),
            None => write!(f, "{}s-{}", self.length.as_secs(), self.end),
        }
    }
}

pub(super) fn read(call: &Call, answer: &Value) -> Option<Reply> {
    let Value::Int(number) = *answer else { return None };
    let was_missing = number < 0;
    let before = if was_missing { -1 - number } else { number };
    let (used, decision) = apply_to_count(&call.gcra, before.unsigned_abs(), call.op, call.permits);
    Some(Reply { was_missing, ..Reply::new(used, decision) })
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

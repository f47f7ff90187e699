//! Sliding windows, which use the script and the format of the sliding log. Each period has a separate key.

use std::{sync::LazyLock, time::Duration};

use ::redis::Value;

use crate::{
    bucket::{Decision, Quota},
    rate_limiter::Op,
    stores::redis::{
        deadline::{self, AfterDeadline, Deadline},
        limiter::least_micros,
        request::Request,
        script::{Script, doubles, numbers},
        sliding_log::SLIDING_LOG,
    },
};

use super::{Call, Reply};

static SCRIPT: LazyLock<Script> =
    LazyLock::new(|| deadline::script(include_str!("../sliding_log.lua"), AfterDeadline::Nothing));

#[derive(Clone, Copy)]
pub(crate) struct Log {
    pub(crate) quota: Quota,
    /// The tag of the node's current segment, which the decision names.
    pub(crate) tag: u32,
    /// The least age of the permits that a refund returns.
    pub(crate) age: Option<Duration>,
}

impl Log {
    /// As in a scope, a debt counts in full, because the key may also have a larger plan.
    const MAX_COUNT: u64 = 2 * Quota::MAX_BURST;

    pub(super) fn request(&self, call: &Call, name: String, deadline: Deadline) -> Request {
        let (op, permits) = (SLIDING_LOG.request)(&self.quota, call.op, call.permits);
        let quota = doubles(&(SLIDING_LOG.terms)(&self.quota));
        let mut cmd = SCRIPT.call(op, &quota, &name, permits.min(Self::MAX_COUNT));
        cmd.arg(if op == Op::Charge { Some(Self::MAX_COUNT.into()) } else { self.age.map(least_micros) });
        deadline.append_to(&mut cmd);
        Request::of_script(&SCRIPT, cmd, name)
    }

    pub(super) fn read(&self, call: &Call, answer: &Value) -> Option<Reply> {
        let numbers = numbers(answer)?;
        let decision = (SLIDING_LOG.decision)(&self.quota, call.op, call.permits, &numbers)?;
        Some(Reply::new(*numbers.first()?, Decision { window: self.tag, ..decision }))
    }
}

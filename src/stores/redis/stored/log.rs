//! Sliding windows, which use the script and the format of the sliding log. Each period has a separate key.

use crate::{
    bucket::{Decision, Quota},
    rate_limiter::Op,
    stores::redis::{
        Redis, RedisError,
        limiter::{doubles, least_micros, numbers},
        sliding_log::SLIDING_LOG,
    },
};

use super::Call;

impl Redis {
    /// Returns the used permits after the call, and a decision with real times that names the segment `tag`.
    pub(crate) async fn call_log(&self, call: Call<'_>, quota: Quota, tag: u32) -> Result<(u64, Decision), RedisError> {
        let name = self.name_of(&call, format_args!("log-{}s", quota.period().as_secs()));
        let (op, permits) = (SLIDING_LOG.request)(&quota, call.op, call.permits);
        // As in a scope, a debt counts in full, because the key may also have a larger plan.
        let (most, permits) = (2 * Quota::MAX_BURST, permits.min(2 * Quota::MAX_BURST));
        let mut cmd = SLIDING_LOG.script.call(op, &doubles(&(SLIDING_LOG.terms)(&quota)), &name, permits);
        cmd.arg(if op == Op::Charge { Some(most.into()) } else { call.age.map(least_micros) });
        self.run(&call, (&SLIDING_LOG.script, &name, cmd), |answer| {
            let numbers = numbers(answer)?;
            let decision = (SLIDING_LOG.decision)(&quota, call.op, call.permits, &numbers)?;
            Some((*numbers.first()?, Decision { window: tag, ..decision }))
        })
        .await
    }
}

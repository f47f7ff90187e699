//! The quota of a key that does not have its scope's quota, as deltas and records carry it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    bucket::{Quota, Window},
    crdt::ScopeId,
    table::KeyQuota,
};

use super::FrameError;

/// A window is written as the closest token bucket, so that a node without windows can decode the frame. That
/// bucket's period is in whole seconds. [`KeyQuotaWire::WINDOW`] plus the kind's code are added to it, in nanoseconds.
#[derive(Serialize, Deserialize)]
pub(super) struct KeyQuotaWire {
    plan: Option<[u8; 8]>,
    count: u64,
    period_nanos: u64,
    burst: u64,
}

impl KeyQuotaWire {
    /// Maximum encoded length.
    pub(super) const LEN: usize = 4 * 9;
    const WINDOW: u64 = 720;

    pub(super) fn new(of: &KeyQuota) -> Self {
        let [count, period_nanos, burst] = Self::numbers(of.quota);
        Self { plan: of.plan.map(|id| id.raw().to_le_bytes()), count, period_nanos, burst }
    }

    fn numbers(quota: Quota) -> [u64; 3] {
        let [count, period_nanos, burst, _flags] = quota.as_bucket().words();
        [count, period_nanos + quota.carrier().map_or(0, |window| Self::WINDOW + window.code()), burst]
    }

    fn window(&self) -> Option<Quota> {
        let window = Window::from_code((self.period_nanos % 1_000_000_000).checked_sub(Self::WINDOW)?)?;
        let quota = Quota::calendar(self.count, window).ok()?;
        (Self::numbers(quota) == [self.count, self.period_nanos, self.burst]).then_some(quota)
    }

    pub(super) fn check(self) -> Result<KeyQuota, FrameError> {
        let quota = Quota::new(self.count, Duration::from_nanos(self.period_nanos));
        let quota = quota.and_then(|quota| quota.with_burst(self.burst)).map_err(|_| FrameError::Malformed)?;
        Ok(KeyQuota {
            plan: self.plan.map(|id| ScopeId::from_raw(u64::from_le_bytes(id))),
            quota: self.window().unwrap_or(quota),
        })
    }
}

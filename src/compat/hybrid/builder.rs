//! Settings of a [`Hybrid`].

use std::{error::Error, fmt, sync::Arc, time::Duration};

use crate::{
    node::Clock,
    rate_limiter::RateLimiter,
    stores::failover::{self, Failover},
};

use super::{
    Hybrid, HybridSettingsError, Side, State, WhenBothFail,
    events::{Events, guarded},
};

#[must_use = "a builder does nothing until `build` is called"]
pub struct HybridBuilder<P, F> {
    failover: failover::Builder<P, F>,
    when_both_fail: WhenBothFail,
}

impl<P, F> HybridBuilder<P, F>
where
    P: RateLimiter + Send + Sync + 'static,
    F: RateLimiter + Send + Sync + 'static,
{
    pub(super) fn new(primary: P, fallback: F) -> Self {
        Self { failover: Failover::builder(primary, fallback), when_both_fail: WhenBothFail::Error }
    }

    pub fn timeout(self, timeout: Duration) -> Self {
        Self { failover: self.failover.timeout(timeout), ..self }
    }

    pub fn cool_off(self, cool_off: Duration) -> Self {
        Self { failover: self.failover.cool_off(cool_off), ..self }
    }

    pub fn clock(self, clock: impl Into<Clock>) -> Self {
        Self { failover: self.failover.clock(clock), ..self }
    }

    pub fn on_state_change(self, callback: impl Fn(State, State) + Send + Sync + 'static) -> Self {
        let callback = move |from, to| guarded("on_state_change", || callback(from, to));
        Self { failover: self.failover.on_state_change(callback), ..self }
    }

    pub fn on_error(self, callback: impl Fn(Side, &(dyn Error + 'static)) + Send + Sync + 'static) -> Self {
        let failover = self.failover.on_error(move |side, error| guarded("on_error", || callback(side, error)));
        Self { failover, ..self }
    }

    pub fn when_both_fail(self, when_both_fail: WhenBothFail) -> Self {
        Self { when_both_fail, ..self }
    }

    #[deprecated(note = "has no effect; five failures in a row open the breaker")]
    pub fn failures(self, _failures: u32) -> Self {
        self
    }

    #[deprecated(note = "has no effect; three successful probes close the breaker")]
    pub fn successes(self, _successes: u32) -> Self {
        self
    }

    #[deprecated(note = "has no effect; the cool-off grows to at most twelve times `cool_off`")]
    pub fn max_cool_off(self, _max_cool_off: Duration) -> Self {
        self
    }

    #[deprecated(note = "has no effect; the fallback is always charged")]
    pub fn warm_fallback(self, _warm: bool) -> Self {
        self
    }

    #[deprecated(note = "has no effect; after an outage, a request must pass both limiters instead")]
    pub fn repay_primary(self, _repay: bool) -> Self {
        self
    }

    #[deprecated(note = "has no effect; the primary is not repaid")]
    pub fn max_owed_keys(self, _keys: usize) -> Self {
        self
    }

    #[deprecated(note = "has no effect; the primary is not repaid")]
    pub fn may_be_done(self, _may_be_done: impl Fn(&P::Error) -> bool + Send + Sync + 'static) -> Self {
        self
    }

    pub fn build(mut self) -> Result<Hybrid<P, F>, HybridSettingsError> {
        let events = self.observe();
        Ok(Hybrid { failover: self.failover.build()?, events, when_both_fail: self.when_both_fail })
    }

    /// Creates the limiter without checking the settings.
    pub(super) fn assemble(mut self) -> Hybrid<P, F> {
        let events = self.observe();
        Hybrid { failover: self.failover.assemble(), events, when_both_fail: self.when_both_fail }
    }

    fn observe(&mut self) -> Arc<Events> {
        let events = Arc::new(Events::default());
        self.failover.observer = Some(Arc::<Events>::clone(&events));
        events
    }
}

impl<P, F> fmt::Debug for HybridBuilder<P, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HybridBuilder")
            .field("failover", &self.failover)
            .field("when_both_fail", &self.when_both_fail)
            .finish_non_exhaustive()
    }
}

//! The log lines about requests to which the layer cannot apply a limit.

use std::{fmt::Display, time::Duration};

use parking_lot::Mutex;

use crate::{bucket::Timestamp, node::wall_millis};

use super::warning::is_power_of_ten;

/// Logs that a request passes a limit because the limiter has failed. All layers and threads share one count.
#[cold]
pub(super) fn log_skipped_limit(limit: &str, error: &dyn Display) {
    static OUTAGE: Mutex<Outage> = Mutex::new(Outage::NONE);

    tracing::debug!(%error, "rate limiter unavailable; allowing request");
    let Some(count) = OUTAGE.lock().record(now()) else { return };
    tracing::warn!(
        limit,
        %error,
        count,
        remedy = "to refuse them, give the layer OnError::Refuse",
        "rate limiter failed; admitting requests without this limit"
    );
}

/// Logs that the function of [`Limit::from_extension`](super::Limit::from_extension) has failed.
#[cold]
pub(super) fn log_unknown_limit(extension: &str, error: &dyn Display) {
    /// Maximum number of characters of the error, which may quote the request.
    const MAX_ERROR_LEN: usize = 256;
    static OUTAGE: Mutex<Outage> = Mutex::new(Outage::NONE);

    let Some(count) = OUTAGE.lock().record(now()) else { return };
    let error: String = error.to_string().chars().take(MAX_ERROR_LEN).collect();
    tracing::error!(extension, error, count, "cannot choose the caller's limit; refusing request");
}

/// The layer has no clock of its own. A step of the wall clock at most repeats or omits a few lines.
fn now() -> Timestamp {
    Timestamp::from_millis(wall_millis())
}

/// The errors since the last quiet period. A success ends no outage, because a silent owner affects only its own keys.
struct Outage {
    errors: u64,
    last_error: Timestamp,
}

impl Outage {
    const NONE: Self = Self { errors: 0, last_error: Timestamp::ZERO };
    /// After this time without an error, the next error begins another outage.
    const QUIET_PERIOD: Duration = Duration::from_secs(60);

    /// Counts an error. Returns the count of this outage if it is 1, 10, 100 and so on.
    fn record(&mut self, now: Timestamp) -> Option<u64> {
        if now.saturating_since(self.last_error) >= Self::QUIET_PERIOD {
            self.errors = 0;
        }
        self.errors = self.errors.saturating_add(1);
        self.last_error = now;
        is_power_of_ten(self.errors).then_some(self.errors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outage_causes_a_few_warnings() {
        let mut outage = Outage::NONE;
        let mut warnings = |seconds: std::ops::Range<u64>| -> Vec<u64> {
            seconds.filter_map(|second| outage.record(Timestamp::from_millis(second * 1_000))).collect()
        };
        assert_eq!(warnings(0..3_600), [1, 10, 100, 1_000]);
        assert!(warnings(3_658..3_700).is_empty(), "a pause of 59 s ends no outage");
        assert_eq!(warnings(3_759..3_800), [1, 10]);
    }
}

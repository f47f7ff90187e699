//! The `Retry-After` field of refusals.

use http::{HeaderMap, header::RETRY_AFTER};

use super::{super::headers::whole_seconds, Refusal};

impl Refusal<'_> {
    /// Sets `Retry-After` in seconds, rounded up, if a retry can succeed. Keeps an existing value.
    pub(in crate::http) fn write_retry_after(&self, headers: &mut HeaderMap) {
        if let Some(wait) = self.decision().and_then(|decision| decision.retry_after)
            && !headers.contains_key(RETRY_AFTER)
        {
            headers.insert(RETRY_AFTER, whole_seconds(wait).into());
        }
    }
}

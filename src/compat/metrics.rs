//! Deprecated names of metrics.

use metrics::{Unit, describe_gauge, gauge};

use crate::limiter::Limiter;

impl Limiter {
    /// Reports the renamed gauges under their deprecated names. Both are about peers, so a local limiter has neither.
    pub(crate) fn record_deprecated_metrics(&self, node: &str, unpublished: u64) {
        if self.local_addr().is_none() {
            return;
        }
        describe_gauge!("peerlimit_unsent_permits", "Deprecated name of peerlimit_unpublished_permits");
        describe_gauge!("peerlimit_news_age_seconds", Unit::Seconds, "Deprecated name of peerlimit_sync_age_seconds");
        gauge!("peerlimit_unsent_permits", "node" => node.to_owned()).set(unpublished as f64);
        for peer in self.health().peers {
            if let Some(age) = peer.sync_age {
                let labels = [("node", node.to_owned()), ("peer", peer.member.addr.to_string())];
                gauge!("peerlimit_news_age_seconds", &labels).set(age.as_secs_f64());
            }
        }
    }
}

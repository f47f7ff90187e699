//! The end of an outage in a cluster, where the answers of other masters show nothing about the one that has failed.

use std::{sync::Weak, time::Duration};

use tokio::time::sleep;

use crate::stores::redis::link::Link;

/// The pause before each probe.
const PAUSE: Duration = Duration::from_millis(500);

/// Probes the master of `key`, whose call has opened the breaker for the timeout `within`. Ends the outage when that
/// master answers within the timeout, because the scope's own calls may be too rare to close the breaker.
///
/// A request for a master that is gone stalls the requests for all other masters on its connection. So a probe shares the
/// callers' connection only while the master is merely slow, which can last too long to keep opening new connections.
pub(super) async fn watch(link: Weak<Link>, key: String, within: Duration) {
    // Once false, this stays false, because a later check of the connection may concern another master.
    let mut is_only_slow = true;
    for turn in 0..usize::MAX {
        sleep(PAUSE).await;
        let Some(link) = link.upgrade() else { return };
        if !link.circuit.remembers_outage(within, link.clock.now()) {
            return;
        }
        let has_answered = if is_only_slow && let Some(has_answered) = link.probe_slow_master(&key, within).await {
            has_answered
        } else {
            is_only_slow = false;
            link.probe_on_new_connection(&key, within, turn).await
        };
        if has_answered {
            return link.circuit.forget_outage(within);
        }
    }
}

//! The end of an outage in a cluster, where the answers of other masters show nothing about the one that has failed.

use std::{sync::Weak, time::Duration};

use tokio::time::{sleep, timeout};

use crate::stores::redis::{error::is_connection_lost, link::Link, silence::Probe};

/// The pause before each probe.
const PAUSE: Duration = Duration::from_millis(500);

/// Probes the master of `key`, whose call has opened the breaker for the timeout `within`. Ends the outage when that
/// master answers within the timeout, because the scope's own calls may be too rare to close the breaker.
pub(super) async fn watch(link: Weak<Link>, key: String, within: Duration) {
    loop {
        sleep(PAUSE).await;
        let Some(link) = link.upgrade() else { return };
        if !link.circuit.remembers_outage(within, link.clock.now()) {
            return;
        }
        // After a failover or a restart, only a new connection reaches the key's master, and no call may come to open it.
        let deadline = link.clock.now().saturating_add(within);
        let Ok((mut connection, _)) = link.connection(deadline).await else { continue };
        match timeout(within, connection.ask(&Probe::command(link.topology(), Some(&key)))).await {
            Ok(Err(error)) if is_connection_lost(&error) => {}
            Ok(_answer) => return link.circuit.forget_outage(within),
            Err(_elapsed) => {}
        }
    }
}

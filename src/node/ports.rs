//! Tries the TCP ports of silent addresses while the node waits for the counts.

use std::{io::ErrorKind, net::SocketAddr, time::Duration};

use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    gossip::{CountsStatus, Port},
    snapshot::LockEngine as _,
};

use super::{Clock, SharedEngine};

/// The pause before each round. Members answer an announcement sooner, and so get no connection.
const PAUSE: Duration = Duration::from_millis(100);
/// One in this many rounds repeats the ports that have a result.
const REPEAT_EVERY: u32 = 10;
/// Maximum number of connections in one round.
const MAX_CONNECTIONS: usize = 64;

/// Runs until the wait has ended. Each connection may take the time `patience`.
pub(super) async fn try_ports(mut engine: SharedEngine, clock: Clock, patience: Duration) {
    for round in (1..=REPEAT_EVERY).cycle() {
        sleep(PAUSE).await;
        if engine.with(|engine| engine.counts_status()) != CountsStatus::Awaited {
            return;
        }
        let mut ports = engine.with(|engine| engine.ports_to_try());
        ports.retain(|(_, last)| last.is_none() || round == REPEAT_EVERY);
        // The ports that hold up the node go first.
        ports.sort_by_key(|(_, last)| last.map(|port| port != Port::Open));
        let mut tries: JoinSet<_> =
            ports.iter().take(MAX_CONNECTIONS).map(|(addr, _)| connect(*addr, patience)).collect();
        // A task fails only if the runtime shuts down.
        while let Some(Ok((addr, port))) = tries.join_next().await {
            engine.with(|engine| engine.handle_port(clock.now(), addr, port));
            engine.wake();
        }
    }
}

async fn connect(addr: SocketAddr, patience: Duration) -> (SocketAddr, Port) {
    let port = match timeout(patience, TcpStream::connect(addr)).await {
        Ok(Ok(_)) => Port::Open,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Port::Closed,
        Ok(Err(_)) | Err(_) => Port::Unreachable,
    };
    (addr, port)
}

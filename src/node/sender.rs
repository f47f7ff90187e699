//! The sending of datagrams, which no destination can hold up.
//!
//! While the kernel waits for a host to answer ARP, it charges the datagrams for that host to the socket's send buffer.
//! One vanished host can fill that buffer for seconds. A busy link frees some room within a millisecond, so a socket
//! that does not is bypassed by a spare one, which is replaced in the same way. Peers ignore the source port, and the
//! kernel bounds its queue for each host.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use socket2::Socket;

use crate::{bucket::Timestamp, gossip::Transmit};

use super::{Sockets, host::Endpoint, sockets::bind_spare};

/// Sends on the caller's thread, without blocking. It needs no runtime.
#[derive(Debug)]
pub(super) struct Sender {
    main: Arc<dyn Endpoint>,
    local: SocketAddr,
    spare: Option<Socket>,
    /// The datagram for which no socket had room, and since when.
    blocked: Option<(Transmit, Timestamp)>,
}

impl Sender {
    /// How long a datagram waits for room.
    pub(super) const PATIENCE: Duration = Duration::from_millis(1);

    pub(super) fn new(sockets: &Sockets) -> Self {
        Self { main: Arc::clone(&sockets.endpoint), local: sockets.local_addr(), spare: None, blocked: None }
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.blocked.is_some()
    }

    /// Sends datagrams until none is left, or one has to wait for up to `patience`. Returns the failures, which the
    /// caller logs after it has released the sender.
    pub(super) fn send_all(
        &mut self,
        mut next: impl FnMut() -> Option<Transmit>,
        patience: Duration,
        now: Timestamp,
    ) -> Vec<(SocketAddr, io::Error)> {
        let mut failures = Vec::new();
        while let Some((transmit, since)) = self.blocked.take().or_else(|| Some((next()?, now))) {
            let mut sent = self.send(&transmit);
            if is_full(&sent) {
                if now.saturating_since(since) < patience {
                    self.blocked = Some((transmit, since));
                    break;
                }
                sent = bind_spare(self.local).and_then(|spare| {
                    self.spare = Some(spare);
                    self.send(&transmit)
                });
            }
            // An error affects only one datagram, not the socket. For example, the host is unreachable, or an earlier
            // datagram went to a closed port.
            if let Err(error) = sent {
                failures.push((transmit.to, error));
            }
        }
        failures
    }

    fn send(&self, transmit: &Transmit) -> io::Result<usize> {
        let to = Sockets::reachable(self.local, transmit.to).ok_or(io::ErrorKind::NetworkUnreachable)?;
        let sent = self.main.send_to(&transmit.payload, to);
        match &self.spare {
            Some(spare) if is_full(&sent) => spare.send_to(&transmit.payload, &to.into()),
            _ => sent,
        }
    }
}

fn is_full(sent: &io::Result<usize>) -> bool {
    sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

//! Virtual TCP connections: ordered and reliable, but delayed by the network and held up by partitions.

use std::{
    future::pending,
    io::{self, ErrorKind},
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use peerlimit::host::Connection;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex},
    task::JoinSet,
    time::sleep,
};

use super::Process;

const BUFFER: usize = 64 << 10;
/// TCP repeats a lost segment after this time, which then doubles.
const FIRST_RETRANSMISSION: Duration = Duration::from_millis(200);
const KEEPALIVE: Duration = Duration::from_secs(4);

/// A fault of a host's connections that spares its datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcpFault {
    /// A firewall drops each attempt to connect.
    Blocked,
    /// A proxy closes a connection once one direction exceeds this many bytes.
    BreaksAfter(usize),
    /// No more than this many bytes arrive in each direction, as if the MTU were wrong.
    HangsAfter(usize),
}

/// One end of a connection.
#[derive(Debug)]
pub(super) struct End {
    incoming: DuplexStream,
    outgoing: DuplexStream,
    /// The way of the incoming bytes. It exists until their end has arrived.
    way_here: Weak<Way>,
}

/// One direction of a connection.
#[derive(Debug)]
struct Way {
    from: Process,
    to: SocketAddr,
}

pub(super) async fn open(client: Process, to: SocketAddr) -> io::Result<Box<dyn Connection>> {
    let forth = Arc::new(Way { from: client.clone(), to });
    if forth.fault() == Some(TcpFault::Blocked) {
        return pending().await;
    }
    forth.carry(b"SYN").await;
    forth.carry(b"ACK").await;
    let port = client.network.port(to).ok_or(ErrorKind::ConnectionRefused)?;
    let back = Arc::new(Way { from: port.process.clone(), to: client.addr() });
    let (from_client, to_server) = forth.pipe();
    let (from_server, to_client) = back.pipe();
    port.offer(End { incoming: to_server, outgoing: from_server, way_here: Arc::downgrade(&forth) });
    Ok(Box::new(End { incoming: to_client, outgoing: from_client, way_here: Arc::downgrade(&back) }))
}

impl Way {
    /// Returns the sender's and the receiver's stream.
    fn pipe(self: &Arc<Self>) -> (DuplexStream, DuplexStream) {
        let (of_sender, sent) = duplex(BUFFER);
        let (arrived, of_receiver) = duplex(BUFFER);
        let mut sender_lives = JoinSet::new();
        self.from.abort_at_kill(sender_lives.spawn(pending()));
        // An error means that the receiver has closed. The sender's next write then fails.
        tokio::spawn(Arc::clone(self).relay(sent, arrived, sender_lives));
        (of_sender, of_receiver)
    }

    async fn relay(
        self: Arc<Self>,
        mut sent: DuplexStream,
        mut arrived: DuplexStream,
        mut sender_lives: JoinSet<()>,
    ) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(BUFFER);
        let mut total = 0;
        loop {
            bytes.clear();
            let length = tokio::select! {
                biased;
                length = sent.read_buf(&mut bytes) => length?,
                _ = sender_lives.join_next() => 0,
            };
            self.carry(&bytes).await;
            if length == 0 {
                return Ok(());
            }
            total += length;
            match self.fault() {
                Some(TcpFault::BreaksAfter(most)) if total > most => return Ok(()),
                Some(TcpFault::HangsAfter(most)) if total > most => return pending().await,
                _ => arrived.write_all(&bytes).await?,
            }
        }
    }

    fn fault(&self) -> Option<TcpFault> {
        let faults = &self.from.network.state().tcp_faults;
        match (faults.get(&self.from.addr()), faults.get(&self.to)) {
            (Some(fault), None) | (None, Some(fault)) => Some(*fault),
            (Some(_), Some(_)) | (None, None) => None,
        }
    }

    /// Waits until these bytes have arrived.
    async fn carry(&self, bytes: &[u8]) {
        let mut pause = FIRST_RETRANSMISSION;
        while self.cut_for().is_some() {
            sleep(pause).await;
            pause *= 2;
        }
        sleep(self.from.network.carry(bytes)).await;
    }

    fn cut_for(&self) -> Option<Duration> {
        let state = self.from.network.state();
        let since = state.cut_since(self.from.addr(), self.to).or(state.cut_since(self.to, self.from.addr()));
        since.map(|since| since.elapsed())
    }
}

impl Connection for End {
    fn disable_delay(&self) -> io::Result<()> {
        Ok(())
    }

    fn enable_keepalive(&self) -> io::Result<()> {
        Ok(())
    }

    fn is_alive(&self) -> bool {
        self.way_here.upgrade().is_some_and(|way| way.cut_for().is_none_or(|time| time < KEEPALIVE))
    }
}

impl AsyncRead for End {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.incoming).poll_read(cx, buffer)
    }
}

impl AsyncWrite for End {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.outgoing).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.outgoing).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.outgoing).poll_shutdown(cx)
    }
}

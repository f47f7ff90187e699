//! The nodes of the cluster. Each has its own sockets and tasks.

use std::{
    error::Error,
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use peerlimit::{Limiter, Quota, StartError, StaticDiscoverer};
use tokio::time::sleep;

/// Shorter intervals to speed up the demo. By default, detecting a crash takes about five seconds, and discovery runs
/// every ten seconds.
pub(crate) const DISCOVER_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(500);
pub(crate) const SUSPICION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a restarted node waits for its former port to become free.
const PORT_DEADLINE: Duration = Duration::from_secs(5);

/// The uptime of a node, and the number of frames and bytes that it has sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) up: Duration,
    pub(crate) frames: u64,
    pub(crate) bytes: u64,
}

/// A node, running or crashed.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) name: String,
    /// Requests admitted since the last line was printed.
    pub(crate) recent: u64,
    pub(crate) admitted: u64,
    addr: SocketAddr,
    running: Option<Running>,
    /// The node's total uptime and traffic up to its latest crash.
    past: Traffic,
}

#[derive(Debug)]
struct Running {
    limiter: Limiter,
    since: Instant,
}

impl Slot {
    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn allow(&mut self, key: &str) -> bool {
        let allowed = self.running.as_ref().is_some_and(|running| running.limiter.allow(key));
        self.recent += u64::from(allowed);
        self.admitted += u64::from(allowed);
        allowed
    }

    pub(crate) fn traffic(&self) -> Traffic {
        let Some(Running { limiter, since }) = &self.running else { return self.past };
        let stats = limiter.stats();
        Traffic {
            up: self.past.up + since.elapsed(),
            frames: self.past.frames + stats.frames_out,
            bytes: self.past.bytes + stats.bytes_out,
        }
    }

    /// Returns the number of members that this node sees, including itself; `None` if the node is down.
    pub(crate) fn sees(&self) -> Option<usize> {
        self.running.as_ref().map(|running| running.limiter.members().len())
    }

    fn is_ready(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.limiter.is_ready())
    }
}

#[derive(Debug)]
pub(crate) struct Fleet {
    quota: Quota,
    pub(crate) slots: Vec<Slot>,
}

impl Fleet {
    pub(crate) fn new(quota: Quota) -> Self {
        Self { quota, slots: Vec::new() }
    }

    /// Adds a node on a free port. Returns its name.
    pub(crate) async fn add(&mut self) -> Result<String, Box<dyn Error>> {
        let name = format!("node-{}", self.slots.len() + 1);
        let limiter = self.start(&name, SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await?;
        let addr = limiter.advertised_addr().ok_or("the node has no address")?;
        let running = Some(Running { limiter, since: Instant::now() });
        self.slots.push(Slot { name: name.clone(), recent: 0, admitted: 0, addr, running, past: Traffic::default() });
        Ok(name)
    }

    /// Simulates a crash. Peers get no leave message and no final update.
    pub(crate) fn crash(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        slot.past = slot.traffic();
        if let Some(running) = slot.running.take() {
            running.limiter.simulate_crash();
        }
    }

    /// Restarts a crashed node with the same name and port.
    pub(crate) async fn restart(&mut self, index: usize) -> Result<SocketAddr, Box<dyn Error>> {
        let Slot { name, addr, .. } = &self.slots[index];
        let limiter = self.start(name, *addr).await?;
        let addr = *addr;
        self.slots[index].running = Some(Running { limiter, since: Instant::now() });
        Ok(addr)
    }

    /// Starts a node, with all running nodes as its peers.
    async fn start(&self, name: &str, bind: SocketAddr) -> Result<Limiter, StartError> {
        let peers = || self.slots.iter().filter(|slot| slot.is_running()).map(|slot| slot.addr.to_string());
        let deadline = Instant::now() + PORT_DEADLINE;
        loop {
            let started = Limiter::builder(self.quota)
                .node(name)
                .bind(bind)
                .discover(StaticDiscoverer::new(peers()))
                .discover_interval(DISCOVER_INTERVAL)
                .probe_interval(PROBE_INTERVAL)
                .suspicion_timeout(SUSPICION_TIMEOUT)
                .start()
                .await;
            match started {
                // The crashed node may not have released the port yet, so retry.
                Err(StartError::Bind { .. }) if Instant::now() < deadline => sleep(Duration::from_millis(10)).await,
                outcome => return outcome,
            }
        }
    }

    /// Returns the nodes that are ready. Only these receive requests, as with a load balancer.
    pub(crate) fn serving(&self) -> Vec<usize> {
        (0..self.slots.len()).filter(|index| self.slots[*index].is_ready()).collect()
    }

    /// Returns whether all running nodes are ready and have an up-to-date member list.
    pub(crate) fn has_converged(&self) -> bool {
        let running = self.slots.iter().filter(|slot| slot.is_running()).count();
        self.slots.iter().filter(|slot| slot.is_running()).all(|slot| slot.is_ready() && slot.sees() == Some(running))
    }

    pub(crate) async fn close(&self) {
        for running in self.slots.iter().filter_map(|slot| slot.running.as_ref()) {
            running.limiter.close().await;
        }
    }
}

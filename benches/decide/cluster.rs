//! Measures how much gossip slows down a decision, by comparing a cluster node with a standalone table.
//!
//! The measured node is a [`Limiter`] on loopback with nine peers. The peers run in a child process, because they would
//! otherwise share the allocator and the caches of the measured node. All peers share one thread, so they occupy only
//! one CPU core.
//!
//! Each peer admits a few hundred requests per second for the same keys, so the node keeps merging updates. The peers
//! also run while the standalone table is measured, so that both measurements see the same background load.

use std::{
    env,
    io::Read as _,
    net::SocketAddr,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use peerlimit::{Limiter, StartError, StaticDiscoverer};
use peerlimit_benches::{
    keys::{Accesses, Spread, names, short},
    options::Options,
    rivals::{BareTable, Rival},
    rounds::{Contestant, interleave},
};

use crate::{
    single::{AMPLE, nanos},
    threads::{Sample, sample},
};

/// This environment variable is set only in the child process. It contains the address of the measured node, and the
/// number of keys.
const PEERS_OF: &str = "PEERLIMIT_BENCH_PEERS_OF";
const PEERS: usize = 9;
/// The number of requests that each peer admits in every [`TICK`].
const EACH_TICK: usize = 4;
const TICK: Duration = Duration::from_millis(10);

pub fn run(options: &Options) {
    let cells = [1_000, 100_000].map(|keys| (keys, format!("cluster {}", short(keys))));
    let cells: Vec<_> = cells.into_iter().filter(|(_, name)| options.selects(name)).collect();
    if cells.is_empty() {
        return;
    }
    println!("\nns per decision with {PEERS} peers, each with {EACH_TICK} admissions every {TICK:?}");
    println!("cell         |   bare  whole | whole / bare | merged and received per second");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    for (keys, name) in cells {
        let limiter = runtime.block_on(start(None)).expect("a node on loopback");
        let peers = Peers::start(&limiter, keys);
        measure(options, &name, keys, &limiter);
        drop(peers);
        runtime.block_on(limiter.close());
    }
}

fn measure(options: &Options, name: &str, keys: usize, limiter: &Limiter) {
    let names = names(keys);
    let bare = BareTable::local(AMPLE);
    assert!(names.iter().all(|name| limiter.allow(name) && bare.allow(0, name)), "each key's first request passes");
    let accesses = Accesses::new(&names, Spread::Uniform);
    let (before, begun) = (limiter.stats(), Instant::now());
    let decisions = options.size(1 << 22, 1 << 20);
    let measured = interleave(
        options.rounds(),
        &mut [contestant(&bare, &accesses, decisions), contestant(limiter, &accesses, decisions)],
    );
    let (after, took) = (limiter.stats(), begun.elapsed().as_secs_f64());
    let each_second = |of: fn(&peerlimit::Stats) -> u64| (of(&after) - of(&before)) as f64 / took;
    println!(
        "{name:12} | {:6.1} {:6.1} | {:12.3} | {:.0} cells, {:.0} frames",
        measured.median(0, nanos),
        measured.median(1, nanos),
        measured.ratio(1, 0, nanos),
        each_second(|stats| stats.merges),
        each_second(|stats| stats.frames_in),
    );
}

pub fn contestant<'a, R: Rival>(rival: &'a R, accesses: &'a Accesses, decisions: usize) -> Contestant<'a, Sample> {
    let mut turn = 0;
    Box::new(move || {
        turn += 1;
        let work = |thread, keys: &[String]| keys.iter().filter(|key| rival.allow(thread, key)).count();
        sample(1, accesses, turn, decisions, work)
    })
}

async fn start(peer: Option<SocketAddr>) -> Result<Limiter, StartError> {
    let builder = Limiter::builder(AMPLE).bind(SocketAddr::from(([127, 0, 0, 1], 0)));
    let builder = builder.cluster("bench");
    match peer {
        Some(peer) => builder.discover(StaticDiscoverer::new([peer.to_string()])).start().await,
        None => builder.start().await,
    }
}

/// The child process that runs the peers. It exits when its stdin closes, so it cannot outlive the parent.
struct Peers(Child);

impl Peers {
    const JOIN_DEADLINE: Duration = Duration::from_secs(30);

    /// Starts the peers, and waits until all of them have joined the cluster.
    fn start(limiter: &Limiter, keys: usize) -> Self {
        let addr = limiter.local_addr().expect("a node on the network");
        let program = env::current_exe().expect("this program has a path");
        let child = Command::new(program).env(PEERS_OF, format!("{addr} {keys}")).stdin(Stdio::piped()).spawn();
        let peers = Self(child.expect("this program can be started again"));
        let deadline = Instant::now() + Self::JOIN_DEADLINE;
        while limiter.members().len() <= PEERS {
            assert!(Instant::now() < deadline, "only {} members joined in time", limiter.members().len());
            std::thread::sleep(TICK);
        }
        peers
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        // The exit status does not matter for the measurement.
        let _status = self.0.wait();
    }
}

/// If this is the child process, runs the peers until stdin closes, and then exits. Otherwise returns `false`.
pub fn serves_as_peers() -> bool {
    let Ok(value) = env::var(PEERS_OF) else { return false };
    let (addr, keys) = value.split_once(' ').expect("an address and a number");
    let (addr, keys) = (addr.parse().expect("an address"), keys.parse().expect("a number"));
    std::thread::spawn(|| {
        // Treat a read error like the end of input.
        let _closed = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(run_peers(addr, keys));
    true
}

async fn run_peers(addr: SocketAddr, keys: usize) {
    let mut peers = Vec::new();
    for _ in 0..PEERS {
        peers.push(start(Some(addr)).await.expect("a peer on loopback"));
    }
    let accesses = Accesses::new(&names(keys), Spread::Uniform);
    let mut ticks = tokio::time::interval(TICK);
    for turn in 0.. {
        ticks.tick().await;
        for (index, peer) in peers.iter().enumerate() {
            let keys = accesses.chunks_from(turn * PEERS + index, EACH_TICK).take(1).flatten();
            let passed = keys.filter(|key| peer.allow(key)).count();
            debug_assert_eq!(passed, EACH_TICK, "all requests should be admitted");
        }
    }
}

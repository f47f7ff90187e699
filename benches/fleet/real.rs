//! A fleet of real limiters on loopback. All gossip tasks share one thread, and the load has another.

use std::time::{Duration, Instant};

use peerlimit::{Builder, Limiter, StaticDiscoverer, Stats, bucket::Gcra};
use peerlimit_testkit::sim::fleet::{
    Figures, Fleet,
    load::{Ledger, Load, Request},
};
use tokio::time::sleep;

/// Returns the figures, and the part of a core that the gossip task of one node takes.
pub fn run(fleet: &Fleet) -> (Figures, f64) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let mut limiters = Vec::new();
        grow(&mut limiters, fleet, |builder, _| builder).await;
        let (load, callers, fleet) = (Load::new(fleet, 0), limiters.clone(), *fleet);
        let caller = std::thread::spawn(move || play(&fleet, load, |node, key| callers[node].allow(key)));
        let stats = || limiters.iter().map(Limiter::stats).collect::<Vec<_>>();
        sleep(Fleet::WARM_UP).await;
        let (before, cpu, began) = (stats(), cpu_seconds(), Instant::now());
        sleep(fleet.length).await;
        let (after, cpu, seconds) = (stats(), cpu_seconds() - cpu, began.elapsed().as_secs_f64());
        let ledger = caller.join().expect("the load does not panic");
        let rates = |of: fn(&Stats) -> u64| {
            before.iter().zip(&after).map(move |(before, after)| (of(after) - of(before)) as f64 / seconds)
        };
        let mean = |of| rates(of).sum::<f64>() / fleet.nodes as f64;
        let figures = Figures {
            ratio: ledger.ratio(),
            wrongly_refused: ledger.wrongly_refused,
            kilobytes: mean(|of| of.bytes_out) / 1e3,
            datagrams: mean(|of| of.frames_out),
            merges: mean(|of| of.merges),
            most_merges: rates(|of| of.merges).fold(0.0, f64::max),
            overload: after.iter().find_map(|stats| stats.overload),
            ..Figures::default()
        };
        (figures, cpu / seconds / fleet.nodes as f64)
    })
}

/// Starts nodes until the fleet is complete, and waits until all are ready. `tune` also gets the number of the node.
pub async fn grow(limiters: &mut Vec<Limiter>, fleet: &Fleet, tune: impl Fn(Builder, usize) -> Builder) {
    for node in limiters.len()..fleet.nodes {
        let seeds = limiters.iter().take(3).filter_map(Limiter::local_addr).map(|addr| addr.to_string());
        let builder = Limiter::builder(fleet.quota).bind(([127, 0, 0, 1], 0).into()).summing(fleet.summing);
        limiters.push(tune(builder, node).discover(StaticDiscoverer::new(seeds)).start().await.expect("a node"));
    }
    let began = Instant::now();
    while !limiters.iter().all(|limiter| limiter.is_ready() && limiter.stats().members == fleet.nodes as u64) {
        assert!(began.elapsed() < Duration::from_secs(60), "the nodes have not found each other");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Performs the requests in real time. `allow` gets the number of a node, and a key.
pub fn play(fleet: &Fleet, mut load: Load, mut allow: impl FnMut(usize, &str) -> bool) -> Ledger {
    let (mut ledger, began) = (Ledger::new(Gcra::new(&fleet.quota), load.names.len()), Instant::now());
    loop {
        let Request { at, node, key } = load.next_request();
        if at >= Fleet::WARM_UP + fleet.length {
            return ledger;
        }
        if at > began.elapsed() {
            std::thread::sleep(Duration::from_micros(500));
        }
        ledger.record(began.elapsed(), key, allow(node, &load.names[key]));
    }
}

/// Returns the CPU time of this thread. It is not a number on other systems than Linux.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    stat.split(' ').next().and_then(|nanos| nanos.parse().ok()).unwrap_or(f64::NAN) / 1e9
}

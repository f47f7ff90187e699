//! A soak test: ten nodes run in one process, under a steady load and a flood of random keys. Meanwhile, nodes are
//! replaced. Memory must stay constant, no task may panic, and the nodes must forget former members and unused keys.
//!
//! ```sh
//! PEERLIMIT_SOAK_SECONDS=600 cargo test --release --test isolated soak -- --ignored --nocapture
//! ```
//!
//! `PEERLIMIT_SOAK_SECONDS` sets the length of the test in seconds; the default is 600. Every `cargo test` also
//! includes a short run of ten seconds.

mod fleet;
mod load;

use std::{
    env, panic,
    sync::{
        Once,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use fleet::{Fleet, NODES};
use load::{Load, STEADY_KEYS};
use peerlimit::Quota;

use crate::{in_own_process, own_address, resident, wait::eventually};

/// Allowed memory growth between the first and the last quarter of the samples (medians): 5 % plus 4 MB.
///
/// The margin absorbs noise: the allocator frees pages late and keeps per-thread arenas, and the replica logs vary in
/// size.
///
/// The test still finds leaks. About one node is replaced every second, and each node takes a few megabytes. If 1 % of
/// this memory leaked, the growth would exceed the bound within ten minutes.
const GROWTH: f64 = 1.05;
const GROWTH_BYTES: f64 = 4e6;

/// Returns how many panics have occurred in this process, including task panics that tokio has caught.
fn panics() -> usize {
    static HOOK: Once = Once::new();
    static PANICS: AtomicUsize = AtomicUsize::new(0);
    HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANICS.fetch_add(1, Ordering::Relaxed);
            report(info);
        }));
    });
    PANICS.load(Ordering::Relaxed)
}

fn median(samples: &[f64]) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

fn soak(length: Duration, seed: u64) {
    let panics_before = panics();
    println!("seed {seed}");
    let (fleet, load) = (Fleet::start(), Load::default());
    let (churning, flooding, loading) = (AtomicBool::new(true), AtomicBool::new(true), AtomicBool::new(true));
    thread::scope(|threads| {
        // Stop the other threads if this one panics. Otherwise `thread::scope` would wait for them forever.
        let _stop = StopOnDrop([&churning, &flooding, &loading]);
        let churn = threads.spawn(|| fleet.churn(&churning, seed));
        threads.spawn(|| load.offer(&fleet, &flooding, &loading, seed));
        check_memory(&sample_memory(&load, length));

        churning.store(false, Ordering::Relaxed);
        let replaced = churn.join().expect("no panic");
        flooding.store(false, Ordering::Relaxed);
        println!("{replaced} nodes replaced; {load}");
        check_membership(&fleet);
        // The steady load is still running, so its keys are expected to survive the cleanup.
        check_cleanup(&fleet);
    });
    check_departure(&fleet);
    check_updates(&fleet);
    assert_eq!(panics(), panics_before, "a task or thread panicked");
}

/// A guard that stops the worker threads on drop, by clearing their flags.
struct StopOnDrop<'a, const N: usize>([&'a AtomicBool; N]);

impl<const N: usize> Drop for StopOnDrop<'_, N> {
    fn drop(&mut self) {
        self.0.iter().for_each(|flag| flag.store(false, Ordering::Relaxed));
    }
}

/// Samples resident memory after each second's worth of the flood, skipping the first fifth as warm-up. A slow host thus
/// takes longer, but gives the nodes the same warm-up. Also checks that the nodes keep admitting requests.
fn sample_memory(load: &Load, length: Duration) -> Vec<f64> {
    let mut samples = Vec::new();
    for second in 1..=length.as_secs() {
        let admitted = load.steady.admitted();
        eventually("the flood goes on", || load.flood_seconds() >= second);
        eventually("more requests are admitted", || load.steady.admitted() > admitted);
        if second >= length.as_secs() / 5 {
            samples.push(resident() as f64);
        }
    }
    samples
}

fn check_memory(samples: &[f64]) {
    let quarter = samples.len().div_ceil(4);
    let (first, last) = (median(&samples[..quarter]), median(&samples[samples.len() - quarter..]));
    let (least, most) =
        samples.iter().fold((f64::MAX, 0.0_f64), |(least, most), sample| (least.min(*sample), most.max(*sample)));
    println!(
        "memory in MB: median {:.1} in the first quarter, {:.1} in the last; lowest {:.1}, highest {:.1}; {} samples",
        first / 1e6,
        last / 1e6,
        least / 1e6,
        most / 1e6,
        samples.len()
    );
    assert!(last <= GROWTH * first + GROWTH_BYTES, "memory grew from {first} to {last} bytes");
}

/// Checks that every node sees all running nodes and no former members. Also checks that every node receives messages.
fn check_membership(fleet: &Fleet) {
    let nodes = fleet.nodes();
    let mut running: Vec<_> = nodes.iter().map(|node| node.local_addr().expect("on the network")).collect();
    running.sort_unstable();
    eventually("every member list matches the running nodes", || {
        nodes.iter().all(|node| {
            let mut members: Vec<_> = node.members().into_iter().map(|member| member.addr).collect();
            members.sort_unstable();
            members == running
        })
    });
    let before: Vec<_> = nodes.iter().map(|node| node.stats().frames_in).collect();
    eventually("all nodes receive frames", || {
        nodes.iter().zip(&before).all(|(node, before)| node.stats().frames_in > *before)
    });
}

/// Checks that the nodes forget unused keys.
fn check_cleanup(fleet: &Fleet) {
    let nodes = fleet.nodes();
    let most = |what: fn(&peerlimit::Stats) -> u64| nodes.iter().map(|node| what(&node.stats())).max().unwrap_or(0);
    println!("before the cleanup: at most {} runs, {} cells", most(|stats| stats.runs), most(|stats| stats.cells));
    eventually("old cells are removed", || most(|stats| stats.cells) <= (NODES * STEADY_KEYS) as u64);
}

/// Checks that all nodes forget the run of a member that has closed.
///
/// This needs a quiet cluster. During the flood, leave messages get lost, and a closed node then looks like one behind a
/// partition. Its run stays for an hour, which only simulations can test.
fn check_departure(fleet: &Fleet) {
    check_membership(fleet);
    let runs = || fleet.nodes().iter().map(|node| node.stats().runs).collect::<Vec<_>>();
    eventually("all nodes know all runs", || {
        fleet.nodes().iter().all(|node| node.is_ready() && node.stats().runs >= NODES as u64)
    });
    let before = runs();
    fleet.close_newest();
    eventually("the run is removed", || runs().iter().zip(&before).all(|(now, before)| now < before));
    fleet.start_node(own_address());
    check_membership(fleet);
}

/// Checks that the admissions of each node reach all other nodes.
fn check_updates(fleet: &Fleet) {
    let nodes = fleet.nodes();
    // The quota is so slow that no permit is refilled during the check.
    let scopes: Vec<_> = nodes.iter().map(|node| node.scope("slow", Quota::per_day(100))).collect();
    for (index, scope) in scopes.iter().enumerate() {
        assert!(scope.check_n(format!("slow:{index}"), 60).allowed);
    }
    eventually("updates of all nodes arrive", || {
        scopes.iter().all(|scope| (0..NODES).all(|index| scope.peek(format!("slow:{index}")).remaining == 40))
    });
}

#[test]
fn short_soak_keeps_memory_constant() {
    in_own_process(|| soak(Duration::from_secs(10), 1));
}

#[test]
#[ignore = "takes ten minutes: see the top of this file"]
fn long_soak_keeps_memory_constant() {
    let seconds = env::var("PEERLIMIT_SOAK_SECONDS").map_or(600, |text| text.parse().expect("a number of seconds"));
    in_own_process(|| soak(Duration::from_secs(seconds), 2));
}

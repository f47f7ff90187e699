//! A soak test: ten nodes run in one process, under a steady load and a flood of random keys. Meanwhile, nodes are
//! replaced, and their threads stall. Memory must stay within its rule, no task may panic, and the nodes must forget
//! former members and unused keys.
//!
//! ```sh
//! PEERLIMIT_SOAK_SECONDS=600 cargo test -p peerlimit-testkit --profile optimised --test load soak -- --ignored --nocapture
//! ```
//!
//! `PEERLIMIT_SOAK_SECONDS` sets the length of the test in seconds; the default is 600. `.ci/slow-tests`
//! includes a short run of ten seconds.

mod fleet;
mod load;

use std::{
    alloc::System,
    env, panic,
    sync::{
        Once,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use cap::Cap;
use fleet::{Fleet, MAX_MEMORY, NODES};
use load::{Load, STEADY_KEYS};
use peerlimit::Quota;
use peerlimit_testkit::{
    process::{in_own_process, own_address},
    wait::eventually,
};

/// Counts the bytes that are in use. Resident memory also has what the allocator keeps from earlier peaks.
#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);

/// The guide's rule for the memory of a node. A node needs the most when it catches up after a stall.
const MAX_PEAK: usize = NODES * (MAX_MEMORY * 3 / 2 + (16 << 20));
/// After the flood, the queues are empty, and a node holds little more than its table and its log.
const MAX_AT_REST: usize = NODES * MAX_MEMORY;
/// What may remain once all nodes have ended, such as the clock's calibration. One node that leaks takes much more.
const MAX_RESIDUE: usize = 64 << 10;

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

fn soak(length: Duration, seed: u64) {
    let panics_before = panics();
    println!("seed {seed}");
    let heap_before = HEAP.allocated();
    let (fleet, load) = (Fleet::start(), Load::default());
    let (churning, flooding, loading) = (AtomicBool::new(true), AtomicBool::new(true), AtomicBool::new(true));
    thread::scope(|threads| {
        // Stop the other threads if this one panics. Otherwise `thread::scope` would wait for them forever.
        let _stop = StopOnDrop([&churning, &flooding, &loading]);
        let churn = threads.spawn(|| fleet.churn(&churning, seed));
        threads.spawn(|| load.offer(&fleet, &flooding, &loading, seed));
        keep_flooding(&fleet, &load, length);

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
    let at_rest = HEAP.allocated();
    drop(fleet);
    // The thread that watches a node frees its memory.
    eventually("all nodes have ended", || HEAP.allocated().saturating_sub(heap_before) <= MAX_RESIDUE);
    let heap = [HEAP.max_allocated(), at_rest, HEAP.allocated()].map(|bytes| bytes.saturating_sub(heap_before));
    let limits = [MAX_PEAK, MAX_AT_REST, MAX_RESIDUE];
    println!("bytes at the peak, at rest and without nodes: {heap:?} of {limits:?}");
    assert!(heap.iter().zip(limits).all(|(bytes, limit)| *bytes <= limit));
    assert_eq!(panics(), panics_before, "a task or thread panicked");
}

/// A guard that stops the worker threads on drop, by clearing their flags.
struct StopOnDrop<'a, const N: usize>([&'a AtomicBool; N]);

impl<const N: usize> Drop for StopOnDrop<'_, N> {
    fn drop(&mut self) {
        self.0.iter().for_each(|flag| flag.store(false, Ordering::Relaxed));
    }
}

/// Waits until the flood has had the requests of `length`, and checks that the nodes keep admitting requests. Stalls the
/// gossip of all nodes now and then, so that tables, logs and queues fill up as on a busy machine.
fn keep_flooding(fleet: &Fleet, load: &Load, length: Duration) {
    for second in 1..=length.as_secs() {
        let admitted = load.steady.admitted();
        if second % 10 == 3 {
            fleet.stall(Duration::from_secs(5));
        }
        eventually("the flood goes on", || load.flood_seconds() >= second);
        eventually("more requests are admitted", || load.steady.admitted() > admitted);
    }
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

/// Checks that all nodes drop a member that has closed, and accept its successor.
///
/// This needs a quiet cluster. During the flood, leave messages get lost, and a closed node then looks like one behind a
/// partition. The nodes remember its run either way; only simulations replace enough nodes to reach the bound of that.
fn check_departure(fleet: &Fleet) {
    check_membership(fleet);
    fleet.close_newest();
    check_membership(fleet);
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
fn short_soak_keeps_memory_within_its_rule() {
    in_own_process(|| soak(Duration::from_secs(10), 1));
}

#[test]
#[ignore = "takes ten minutes: see the top of this file"]
fn long_soak_keeps_memory_within_its_rule() {
    let seconds = env::var("PEERLIMIT_SOAK_SECONDS").map_or(600, |text| text.parse().expect("a number of seconds"));
    in_own_process(|| soak(Duration::from_secs(seconds), 2));
}

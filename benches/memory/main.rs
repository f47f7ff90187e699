//! Measures the memory per bucket in this library and in other limiters. Also measures a cell of the update log, an
//! empty limiter, a rule, a plan, a ban and a tracked key.
//!
//! The allocator of this program counts all allocations of a thread, so the results are exact, and the same in every
//! run. The column "peak" shows the most memory that was in use while the table grew. If a full table was copied into a
//! larger one, the peak includes both tables.
#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

use std::time::Duration;

use allocation_counter::measure;
use peerlimit::{Limiter, Quota, Rules};
use peerlimit_benches::{
    keys::{names, short},
    log,
    options::Options,
    rivals::{BareTable, MutexMap, Rival, governor},
};

const QUOTA: Quota = Quota::per_hour(1);

/// Heap bytes per item.
#[derive(Clone, Copy)]
struct Bytes {
    live: f64,
    peak: f64,
}

/// Calls `build`, which creates a collection of `count` items. Returns the heap bytes per item.
fn bytes_each<T>(count: usize, build: impl FnOnce() -> T) -> Bytes {
    let mut built = None;
    let info = measure(|| built = Some(build()));
    // Drop the collection only after its bytes were counted.
    drop(built);
    let each = |bytes: u64| bytes as f64 / count as f64;
    Bytes { live: each(u64::try_from(info.bytes_current).unwrap_or_default()), peak: each(info.bytes_max) }
}

fn main() {
    let options = Options::read();
    println!("heap bytes per bucket\ncell                 |   live    peak | live / table's");
    for keys in [10_000, 100_000, 1_000_000] {
        let selects = |name: &str| if keys < 1_000_000 { options.selects(name) } else { options.selects_slow(name) };
        if selects(&format!("bucket {}", short(keys))) {
            buckets(keys);
        }
    }
    println!("\nheap bytes per cell\ncell                 |   live    peak");
    let cells = options.size(1_000_000, 100_000);
    for runs in [1, 10] {
        let keys = cells / runs;
        let name = format!("cell {runs:>2} x {}", short(keys));
        if options.selects(&name) {
            let digests = log::digests(keys);
            print(&name, bytes_each(cells, || log::of_others(runs as u64, &digests)), None);
        }
    }
    let name = format!("cell own {}", short(cells));
    if options.selects(&name) {
        let digests = log::digests(cells);
        print(&name, bytes_each(cells, || log::of_own(&digests)), None);
    }
    if options.selects("limiter") {
        parts_of_a_limiter();
    }
}

fn parts_of_a_limiter() {
    println!("\nheap bytes per item, with its key\ncell                 |   live    peak");
    print("empty limiter", bytes_each(1, || Limiter::local(QUOTA)), None);

    let (limiter, names) = (Limiter::local(QUOTA), names(1_000));
    let scope = limiter.scope("rules", QUOTA);
    let rules = || names.iter().fold(Rules::new(), |rules, name| rules.block(name.as_str()));
    print("rule for a key", bytes_each(names.len(), || scope.set_rules(rules()).expect("valid rules")), None);

    let scope = limiter.scope("plans", QUOTA);
    let set_plans = || {
        let plans = (0..names.len()).fold(Rules::new(), |rules, number| rules.plan(format!("plan{number}"), QUOTA));
        scope.set_rules(plans).expect("valid rules");
    };
    print("plan", bytes_each(names.len(), set_plans), None);

    let (scope, day) = (limiter.scope("bans", QUOTA), Duration::from_hours(24));
    scope.set_rules(Rules::new().longest_ban(day)).expect("valid rules");
    let banned = peerlimit_benches::keys::names(90_000);
    let ban = || banned.iter().for_each(|name| scope.ban(name, day).expect("room for the ban"));
    print("ban", bytes_each(banned.len(), ban), None);

    // The first round creates the buckets, so the second one allocates only for tracking.
    let scope = limiter.scope("top", QUOTA);
    let admitted = || names.iter().filter(|name| scope.allow(name)).count();
    assert_eq!(admitted(), names.len());
    let track = || {
        scope.track_top_keys(names.len());
        admitted()
    };
    print("tracked key", bytes_each(names.len(), track), None);
}

fn buckets(keys: usize) {
    let names = names(keys);
    let fill =
        |rival: &dyn Rival| assert!(names.iter().all(|name| rival.allow(0, name)), "each key's first request passes");
    let table = bytes_each(keys, || filled(BareTable::local(QUOTA), fill));
    let governor = bytes_each(keys, || filled(governor(QUOTA), fill));
    let mutex = bytes_each(keys, || filled(MutexMap::new(QUOTA), fill));
    for (name, bytes) in [("table", table), ("governor", governor), ("mutex", mutex)] {
        print(&format!("bucket {:<4} {name}", short(keys)), bytes, Some(table));
    }
}

fn filled<R: Rival>(rival: R, fill: impl Fn(&dyn Rival)) -> R {
    fill(&rival);
    rival
}

fn print(name: &str, bytes: Bytes, than: Option<Bytes>) {
    let ratio = than.map_or_else(String::new, |than| format!(" | {:.2}", bytes.live / than.live));
    println!("{name:20} | {:6.1} {:7.1}{ratio}", bytes.live, bytes.peak);
}

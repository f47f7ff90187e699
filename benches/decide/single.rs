//! Measures calls that decide on a single key.

use peerlimit::{Limiter, Quota};
use peerlimit_benches::{
    keys::{Accesses, Spread, names, short},
    options::Options,
    rivals::{BareTable, Floor, Governor, MutexMap, Rateguard, Rival, governor},
    rounds::{Contestant, interleave},
};

use crate::threads::{Sample, sample};

/// A quota that admits every request, thanks to its huge burst. The low rate keeps buckets from refilling completely.
/// Full buckets could be evicted, and an empty table would be unrealistically fast.
pub const AMPLE: Quota = Quota::per_second(1).burst(300_000_000);
/// A quota that admits the first request for a key, and refuses the rest.
pub const SPENT: Quota = Quota::per_hour(1);

const SPREADS: [Spread; 2] = [Spread::Uniform, Spread::Zipf];
const THREADS: [usize; 2] = [1, 2];
/// The largest key count. Quick runs skip it by default, because the setup takes seconds.
pub const MANY: usize = 1_000_000;

pub fn run(options: &Options) {
    let cells = cells(options);
    if cells.is_empty() {
        return;
    }
    println!("ns per decision and thread. floor: clock, digest and compare-and-swap; bare: only the table;");
    println!("check: Limiter::check; governor: keyed, DashMap; rateguard: Guard::check; mutex: a hash map in a mutex");
    println!("outcome  keys   spread threads  |  floor   bare  check governor rateguard  mutex | check is faster than");
    println!("{:81}|  governor rateguard    mutex; whole / bare", "");
    // Reuse the limiters where possible, because filling them takes longer than the measurement itself.
    for cells in cells.chunk_by(|one, other| (one.outcome, one.keys) == (other.outcome, other.keys)) {
        let (outcome, names) = (cells[0].outcome, names(cells[0].keys));
        let rivals = Rivals::new(outcome, &names);
        for cells in cells.chunk_by(|one, other| one.spread == other.spread) {
            let accesses = Accesses::new(&names, cells[0].spread);
            cells.iter().for_each(|cell| cell.measure(options, &rivals, &accesses));
        }
    }
}

/// Returns the parameter combinations to measure, ordered so that neighbours can share their setup.
fn cells(options: &Options) -> Vec<Cell> {
    let mut cells = Vec::new();
    for outcome in [Outcome::Allow, Outcome::Refuse] {
        for keys in [1, 1_000, 100_000, MANY] {
            // With a single key, the key distribution makes no difference, so measure only one distribution.
            let spreads = if keys == 1 { &SPREADS[..1] } else { &SPREADS };
            for spread in spreads.iter().copied() {
                cells.extend(THREADS.map(|threads| Cell { outcome, keys, spread, threads }));
            }
        }
    }
    let selects = |cell: &Cell| {
        let name = cell.name();
        if cell.keys < MANY { options.selects(&name) } else { options.selects_slow(&name) }
    };
    cells.retain(selects);
    cells
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Allow,
    Refuse,
}

impl Outcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Refuse => "refuse",
        }
    }

    pub fn quota(self) -> Quota {
        match self {
            Self::Allow => AMPLE,
            Self::Refuse => SPENT,
        }
    }

    /// rateguard's largest burst is too small for [`AMPLE`], so it gets a rate that no thread can reach instead.
    pub fn rateguard_limit(self) -> rateguard::Limit {
        match self {
            Self::Allow => rateguard::Limit::per_second(u32::MAX),
            Self::Refuse => rateguard::Limit::per_hour(1),
        }
    }

    /// The expected share of admitted requests.
    fn passes(self) -> f64 {
        match self {
            Self::Allow => 1.0,
            Self::Refuse => 0.0,
        }
    }
}

struct Cell {
    outcome: Outcome,
    keys: usize,
    spread: Spread,
    threads: usize,
}

struct Rivals {
    limiter: Limiter,
    bare: BareTable,
    governor: Governor,
    rateguard: Rateguard,
    mutex: MutexMap,
}

impl Rivals {
    /// Creates the limiters, and sends one request for each key to each limiter.
    fn new(outcome: Outcome, names: &[String]) -> Self {
        let quota = outcome.quota();
        let rivals = Self {
            limiter: Limiter::local(quota),
            bare: BareTable::local(quota),
            governor: governor(quota),
            rateguard: Rateguard::new(outcome.rateguard_limit(), names.len()),
            mutex: MutexMap::new(quota),
        };
        let all: [&dyn Rival; 5] = [&rivals.limiter, &rivals.bare, &rivals.governor, &rivals.rateguard, &rivals.mutex];
        for rival in all {
            assert!(names.iter().all(|name| rival.allow(0, name)), "each key's first request passes");
        }
        rivals
    }
}

impl Cell {
    fn name(&self) -> String {
        format!("{:<7} {:>5} {:>8} {:>7}", self.outcome.name(), short(self.keys), self.spread.name(), self.threads)
    }

    fn measure(&self, options: &Options, rivals: &Rivals, accesses: &Accesses) {
        let floor = Floor::new(self.keys, self.threads);
        let decisions = options.size(1 << 20, 1 << 16);
        let measured = interleave(
            options.rounds(),
            &mut [
                self.contestant(&floor, accesses, decisions),
                self.contestant(&rivals.bare, accesses, decisions),
                self.contestant(&rivals.limiter, accesses, decisions),
                self.contestant(&rivals.governor, accesses, decisions),
                self.contestant(&rivals.rateguard, accesses, decisions),
                self.contestant(&rivals.mutex, accesses, decisions),
            ],
        );
        let [floor, bare, check, governor, rateguard, mutex] = [0, 1, 2, 3, 4, 5].map(|of| measured.median(of, nanos));
        let faster = |than| measured.ratio(than, 2, nanos);
        println!(
            "{:31} | {floor:6.1} {bare:6.1} {check:6.1} {governor:8.1} {rateguard:9.1} {mutex:6.1} | \
             {:7.2} x {:7.2} x {:6.2} x; {:5.2}",
            self.name(),
            faster(3),
            faster(4),
            faster(5),
            measured.ratio(2, 1, nanos),
        );
        let expected = self.outcome.passes();
        for (rival, name) in [(1, "bare"), (2, "check"), (3, "governor"), (4, "rateguard"), (5, "mutex")] {
            let passed = measured.median(rival, |sample: &Sample| sample.passed);
            // Allow a small error: a million keys nearly fill the table, so a few keys may not get a bucket.
            assert!((passed - expected).abs() < 0.01, "{name} admitted {passed:.3} of the requests");
        }
    }

    fn contestant<'a, R: Rival>(
        &self,
        rival: &'a R,
        accesses: &'a Accesses,
        decisions: usize,
    ) -> Contestant<'a, Sample> {
        let (threads, mut turn) = (self.threads, 0);
        Box::new(move || {
            turn += 1;
            let work = |thread, keys: &[String]| keys.iter().filter(|key| rival.allow(thread, key)).count();
            sample(threads, accesses, turn, decisions, work)
        })
    }
}

pub fn nanos(sample: &Sample) -> f64 {
    sample.nanos
}

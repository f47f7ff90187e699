//! The background work that runs while decisions are measured.

use std::{
    num::NonZeroU32,
    thread::sleep,
    time::{Duration, Instant},
};

use peerlimit::{
    Quota,
    bucket::Missing,
    crdt::Digest,
    table::{Charge, SweepPosition, TableOptions},
};

use crate::support::{
    keys::named,
    options::Options,
    rivals::{BareTable, Governor, Rival, governor},
};

/// Refills one permit per millisecond. After a single request, a bucket is soon full and can be evicted. After a
/// request for [`DEEP`] permits, a bucket stays in the table for 15 minutes.
const QUOTA: Quota = Quota::per_second(1_000).burst(1_000_000);
const DEEP: u64 = 900_000;
/// Long enough for a bucket to refill after a single request.
const FULL_AGAIN: Duration = Duration::from_millis(2);

/// The number of deltas in a datagram. The gossip task handles a whole datagram without interruption.
const DATAGRAM: usize = 45;
/// The number of records in a frame of a stream. The gossip task handles a whole frame without interruption.
const STREAM_FRAME: usize = 600;
/// The size of one step: the number of slots that a sweep scans, or of keys that a flush collects.
const STEP: usize = 1024;

/// The amount of background work of each kind.
pub struct Sizes {
    /// The number of keys that stay in the table. The measured decisions use these keys.
    pub kept: usize,
    /// The number of idle keys. Each sweep evicts all of them.
    pub idle: usize,
    /// Number of keys per flush.
    pub dirty: usize,
    /// The number of keys in a state transfer from a peer. All of them are new to the table.
    pub records: usize,
    /// The number of deltas that are merged in each repetition of the work.
    pub deltas: usize,
    /// How long the background thread spins in the control run, which does no real work.
    pub nothing: Duration,
}

impl Sizes {
    pub fn of(options: &Options) -> Self {
        let full = Self {
            kept: 500_000,
            idle: 500_000,
            dirty: 100_000,
            records: 100_000,
            deltas: 10_000,
            nothing: Duration::from_millis(20),
        };
        let quick = Self {
            kept: 50_000,
            idle: 50_000,
            dirty: 10_000,
            records: 10_000,
            deltas: 10_000,
            nothing: Duration::from_millis(5),
        };
        options.size(full, quick)
    }
}

/// One kind of background work. `prepare` runs before each repetition of `work`.
pub struct Load<'a> {
    pub name: &'static str,
    /// Whether this is a control run without real work. The loads listed after it are compared against it.
    pub is_baseline: bool,
    pub prepare: Box<dyn FnMut() + 'a>,
    pub work: Box<dyn FnMut() + Send + 'a>,
}

fn load<'a>(name: &'static str, prepare: impl FnMut() + 'a, work: impl FnMut() + Send + 'a) -> Load<'a> {
    Load { name, is_baseline: false, prepare: Box::new(prepare), work: Box::new(work) }
}

fn nothing<'a>(name: &'static str, time: Duration) -> Load<'a> {
    let spin = move || {
        let begun = Instant::now();
        while begun.elapsed() < time {
            std::hint::spin_loop();
        }
    };
    Load { is_baseline: true, ..load(name, || {}, spin) }
}

/// The table of a node with peers.
pub struct Library {
    bare: BareTable,
    kept: Vec<Digest>,
    idle: Vec<Digest>,
    records: Vec<Digest>,
}

impl Library {
    pub fn new(kept: &[String], sizes: &Sizes) -> Self {
        // The table has room for all keys, so it never has to evict one key to add another.
        let max_keys = 2 * (sizes.kept + sizes.idle + sizes.records);
        let bare = BareTable::new(QUOTA, TableOptions { max_keys, publish: true, seed: [1, 2] });
        let digests = |names: &[String]| names.iter().map(|name| bare.digest(name)).collect();
        let (kept, idle) = (digests(kept), digests(&named("idle", sizes.idle)));
        let records = digests(&named("record", sizes.records));
        let library = Self { bare, kept, idle, records };
        for digest in &library.kept {
            library.use_up(*digest, DEEP);
        }
        library
    }

    pub fn decide(&self, key: &String) -> bool {
        self.bare.allow(0, key)
    }

    pub fn loads<'a>(&'a self, sizes: &Sizes) -> Vec<Load<'a>> {
        let dirty = &self.kept[..sizes.dirty];
        // Skip through the keys to avoid sequential access to the table.
        let merged = self.kept.iter().cycle().step_by(7).copied().take(sizes.deltas);
        let merged: Vec<Digest> = merged.collect();
        vec![
            nothing("table nothing", sizes.nothing),
            load("table sweep", || self.add_idle(), || self.sweep()),
            load("table merge", || {}, move || self.merge(&merged)),
            load("table flush", || self.make_dirty(dirty), || self.flush()),
            load("table transfer", || self.drop_idle(), || self.take_transfer()),
        ]
    }

    fn use_up(&self, digest: Digest, permits: u64) {
        let decision = self.bare.table.decide(&self.bare.rule(), digest, permits, self.bare.clock.now());
        debug_assert!(decision.allowed || permits != DEEP, "each key spends DEEP permits only once");
    }

    fn flush(&self) {
        let (mut next, mut unpublished) = (Some(0), Vec::new());
        while let Some(from) = next {
            unpublished.clear();
            next = self.bare.table.drain_dirty_from(from, STEP, self.bare.clock.now(), &mut unpublished);
        }
    }

    fn make_dirty(&self, digests: &[Digest]) {
        self.flush();
        for digest in digests {
            self.use_up(*digest, 1);
        }
    }

    fn add_idle(&self) {
        for digest in &self.idle {
            self.use_up(*digest, 1);
        }
        // A sweep does not evict buckets with unpublished permits, so flush these permits first.
        self.flush();
        sleep(FULL_AGAIN);
    }

    fn sweep(&self) {
        let mut at = SweepPosition::default();
        loop {
            at = self.bare.table.sweep(at, STEP, Duration::ZERO, self.bare.clock.now());
            if at.is_start() {
                return;
            }
        }
    }

    fn drop_idle(&self) {
        sleep(FULL_AGAIN);
        self.flush();
        self.sweep();
    }

    fn merge(&self, digests: &[Digest]) {
        for datagram in digests.chunks(DATAGRAM) {
            let now = self.bare.clock.now();
            for digest in datagram {
                self.bare.table.charge(&self.bare.rule(), *digest, Charge::of(1, now), now);
            }
        }
    }

    fn take_transfer(&self) {
        // The peer reports that each bucket is one permit short of full.
        let missing = Missing::from_raw(1 << 16);
        for frame in self.records.chunks(STREAM_FRAME) {
            let now = self.bare.clock.now();
            for digest in frame {
                let charge = Charge { missing, as_of: now, ..Charge::default() };
                self.bare.table.charge(&self.bare.rule(), *digest, charge, now);
            }
        }
    }
}

/// The `governor` crate's limiter. Like this library, it removes idle keys in a sweep.
pub struct Other {
    governor: Governor,
    idle: Vec<String>,
}

impl Other {
    pub fn new(kept: &[String], sizes: &Sizes) -> Self {
        let governor = governor(QUOTA);
        let deep = u32::try_from(DEEP).ok().and_then(NonZeroU32::new).expect("not 0");
        for name in kept {
            let within = governor.check_key_n(name, deep).expect("within the burst");
            within.expect("each key's first request passes");
        }
        Self { governor, idle: named("idle", sizes.idle) }
    }

    pub fn decide(&self, key: &String) -> bool {
        self.governor.allow(0, key)
    }

    pub fn loads<'a>(&'a self, sizes: &Sizes) -> Vec<Load<'a>> {
        let add_idle = || {
            let added = self.idle.iter().filter(|name| self.decide(name)).count();
            debug_assert_eq!(added, self.idle.len(), "buckets of idle keys are full");
            sleep(FULL_AGAIN);
        };
        vec![
            nothing("governor nothing", sizes.nothing),
            load("governor sweep", add_idle, || self.governor.retain_recent()),
        ]
    }
}

//! Loom models that check the thread safety of the `table` module.
//!
//! loom executes each model many times. Together, the executions cover all thread schedules with at most a few
//! preemptions, and all values that a load may return. A model panics if a guarantee is broken.

mod decisions;
mod growth;
mod publishing;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicUsize as Count, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use loom::thread::{self, JoinHandle};

use super::{
    group::{Group, Seat},
    index::Chain,
    primitives::SharedWords,
    shared_buckets::SharedBuckets,
    *,
};
use crate::bucket::{Gcra, Quota, Tat};

use decisions::*;
use growth::*;
use publishing::*;

/// A scenario with several threads, to be executed by loom.
pub struct Model {
    /// The name of the function that implements the model.
    pub name: &'static str,
    /// The maximum number of preemptions in one execution. A preemption is a switch away from a thread that could
    /// continue.
    preemptions: usize,
    run: fn(),
}

impl Model {
    /// loom stops after this many executions (one or two minutes), and the model is reported as incomplete.
    const MAX_EXECUTIONS: usize = 1_000_000;

    /// Runs the model and prints one line with the result. Returns `true` if loom completed all executions without a
    /// failure.
    ///
    /// `LOOM_MAX_PREEMPTIONS` and `LOOM_MAX_PERMUTATIONS` in the environment replace the limits set here.
    pub fn check(&self) -> bool {
        let mut loom = loom::model::Builder::new();
        loom.preemption_bound = loom.preemption_bound.or(Some(self.preemptions));
        // Spinning on a lock causes many thread switches, so raise loom's limit.
        loom.max_branches = 20_000;
        // loom checks the number of executions only at checkpoints, so make each execution a checkpoint.
        let max_executions = *loom.max_permutations.get_or_insert(Self::MAX_EXECUTIONS);
        loom.checkpoint_interval = 1;

        let (executions, run, start) = (Arc::new(Count::new(0)), self.run, Instant::now());
        let counter = Arc::clone(&executions);
        let result = catch_unwind(AssertUnwindSafe(|| {
            loom.check(move || {
                counter.fetch_add(1, Relaxed);
                run();
            });
        }));
        let executions = executions.load(Relaxed);
        let outcome = match result {
            Err(_) => "FAILED",
            // loom stops after `max_executions - 1` executions.
            Ok(()) if executions + 1 >= max_executions => "INCOMPLETE",
            Ok(()) => "complete",
        };
        let seconds = start.elapsed().as_secs_f32();
        println!("{:<46} {executions:>7} executions in {seconds:>4.1} s: {outcome}", self.name);
        outcome == "complete"
    }
}

macro_rules! models {
    ($($name:ident: $preemptions:expr,)*) => {
        /// All models. The slowest ones come first.
        pub const MODELS: &[Model] = &[$(Model { name: stringify!($name), preemptions: $preemptions, run: $name }),*];
    };
}

models! {
    growth_makes_room_for_two_new_keys: 2,
    keys_are_counted_when_another_group_makes_room: 2,
    growth_never_hides_a_bucket: 2,
    growth_never_hides_buckets_locked_together: 2,
    growth_moves_a_bucket_in_use: 2,
    growth_keeps_unpublished_permits: 2,
    growth_keeps_urgent_permits: 2,
    overflow_group_is_reused_by_another_chain: 3,
    keys_are_counted_at_the_cap: 4,
    sweep_spares_a_bucket_in_use: 4,
    key_without_a_bucket_keeps_its_quota: 3,
    lock_keeps_all_updates: 3,
    lock_works_for_two_threads: 5,
    lock_works_for_three_threads: 1,
    decisions_share_one_quota: 4,
    decision_on_two_keys_is_atomic: 3,
    quota_change_keeps_missing_permits: 3,
    shared_words_are_read_whole: 3,
    shared_words_never_go_back: 3,
    marks_lose_no_permit: 4,
    marks_lose_no_permit_of_two_writers: 2,
    drain_loses_no_permit: 3,
    recall_misses_no_admission_in_a_share: 3,
    urgent_marks_raise_the_flag: 5,
    urgent_permits_are_drained: 4,
    urgent_permits_are_drained_once: 5,
    urgent_permits_of_two_writers_are_drained: 3,
    key_stays_urgent_while_it_has_unpublished_permits: 5,
    key_that_a_partial_drain_misses_stays_urgent: 3,
    key_becomes_urgent_again_after_a_refund: 3,
}

const NOW: Timestamp = Timestamp::from_millis(1_000);
/// Four seconds after [`NOW`]: long enough for an empty bucket to refill under [`meter`].
const LATER: Timestamp = Timestamp::from_millis(5_000);

/// A fixed hash seed, so that [`d`] can predict where each key is stored.
const SEED: [u64; 2] = [0; 2];

/// Returns a digest with a predictable position in the table: its salted hash modulo 16 is `key` (0 to 15). For
/// example, with two groups, even keys go to group 0 and odd keys to group 1.
fn d(key: u64) -> Digest {
    let salt = Salt::new(SEED);
    let has_hash = |digest: &Digest| salt.hash(*digest) % 16 == key;
    (0..).map(|word| Digest::from_words(word, 0)).find(has_hash).expect("about one digest in 16 matches")
}

/// Returns a table that records admitted permits for publishing.
fn table(max_keys: usize) -> Arc<Table> {
    table_of(max_keys, true)
}

fn table_of(max_keys: usize, publish: bool) -> Arc<Table> {
    let table = Table::new(TableOptions { max_keys, publish, seed: SEED });
    allocate(&table.index);
    Arc::new(table)
}

fn index(max_keys: usize) -> Arc<Index> {
    let index = Index::new(max_keys, Salt::new(SEED));
    allocate(&index);
    Arc::new(index)
}

/// Allocates the first group. A model must do this before it starts other threads; see `sync::OnceLock`.
fn allocate(index: &Index) {
    drop(index.lock_home(0));
}

fn meter() -> Meter {
    Meter::local(super::ScopeIndex(0), QuotaId::from_raw(0), &Quota::per_second(10), "model")
}

/// Like [`meter`], but each consumed permit is urgent: the node must publish it without delay.
fn urgent_meter() -> Meter {
    Meter { push_weight: u64::MAX / 4, ..meter() }
}

fn single_permit_meter() -> Meter {
    Meter { gcra: Gcra::new(&Quota::per_day(1)), ..meter() }
}

/// Adds a full bucket to a group. If the group is shared with other threads, the caller must hold its lock.
fn add(group: &Group, key: u64) -> Seat<'_> {
    let seat = group.free_seat().expect("the group has room");
    seat.fill(meter().quota_id, d(key));
    seat
}

/// Inserts a bucket and stores the key in its TAT field, so that a model can identify the bucket later.
fn insert(index: &Index, key: u64) {
    let chain = index.lock(index.place(d(key)));
    let seat = chain.free_seat().expect("the chain has room");
    seat.fill(meter().quota_id, d(key));
    seat.set_tat(Tat::from_raw(key));
}

fn find<'c>(chain: &'c Chain<'_>, key: u64) -> Seat<'c> {
    chain.find(d(key), |_| true).expect("the key has a bucket")
}

fn find_in(group: &Group, key: u64) -> Option<Seat<'_>> {
    group.find(d(key), |quota_id| quota_id == meter().quota_id)
}

/// Consumes one permit of a key. Panics if `meter` refuses the request.
fn admit(table: &Table, meter: &Meter, key: u64) {
    assert!(table.decide(meter, d(key), 1, NOW).allowed);
}

/// Increments the bucket's TAT non-atomically, so that a broken lock shows up as a lost update.
fn count(seat: &Seat<'_>) {
    seat.set_tat(Tat::from_raw(seat.tat().raw() + 1));
}

/// Runs `work` on a new thread, with a reference to `shared`.
fn spawn<S: 'static, T: 'static>(shared: &Arc<S>, work: impl FnOnce(&S) -> T + 'static) -> JoinHandle<T> {
    let shared = Arc::clone(shared);
    thread::spawn(move || work(&shared))
}

/// Returns the admitted permits minus the refunded ones.
fn permits(drained: &[Unpublished]) -> u64 {
    let sum = |is_refund| drained.iter().filter(|of| of.is_refund == is_refund).map(|of| of.permits).sum::<u64>();
    sum(false) - sum(true)
}

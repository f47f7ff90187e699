//! Measures decisions that several threads make at the same time.

use std::{
    ops::RangeInclusive,
    sync::{
        Barrier,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use crossbeam_utils::CachePadded;
use peerlimit_benches::{keys::Accesses, rounds::median};

/// How many decisions are timed together: enough to amortize reading the clock, but few enough that the thread is
/// rarely preempted. Taking the median of these timings removes outliers.
pub const STRETCH: usize = 4096;
/// Each thread reports its progress to the others after this many decisions (one step).
const STEP: usize = 256;
/// How many steps the other threads must each complete while one thread is being timed. Outside this range, the threads
/// did not really run in parallel, and the timing is discarded. The range is wide because locks can be unfair.
const TOGETHER: RangeInclusive<usize> = STRETCH / STEP / 8..=STRETCH / STEP * 8;
/// A thread that needs `n` valid timings gives up after `n * ATTEMPTS_PER_SAMPLE` attempts.
const ATTEMPTS_PER_SAMPLE: usize = 10;

/// The result of one sample.
#[derive(Clone, Copy)]
pub struct Sample {
    /// Nanoseconds that a thread needed per decision. NaN if the measured threads never ran at the same time.
    pub nanos: f64,
    /// The share of admitted requests.
    pub passed: f64,
}

/// Times decisions on several threads at once. `decisions` is the minimum number per thread. Increment `turn` between
/// calls to get a fresh part of the key sequence.
///
/// The `work` closure receives a thread index and a slice of keys. It must send one request per key, and return how
/// many were admitted.
pub fn sample(
    threads: usize,
    accesses: &Accesses,
    turn: usize,
    decisions: usize,
    work: impl Fn(usize, &[String]) -> usize + Sync,
) -> Sample {
    let race = Race::of(threads);
    let one_thread = |thread: usize| {
        let keys = accesses.chunks_from((turn * threads + thread) * (decisions / STEP), STEP);
        race.run(thread, decisions / STRETCH, keys, |keys| work(thread, keys))
    };
    if threads == 1 {
        return one_thread(0);
    }
    let cores = core_affinity::get_core_ids().unwrap_or_default();
    let samples: Vec<Sample> = std::thread::scope(|scope| {
        let spawn = |thread| {
            let (one_thread, core) = (&one_thread, cores.get(thread).copied());
            scope.spawn(move || {
                // Try to pin each thread to its own core, so that the threads really run in parallel.
                core.map(core_affinity::set_for_current);
                one_thread(thread)
            })
        };
        let handles: Vec<_> = (0..threads).map(spawn).collect();
        handles.into_iter().map(|handle| handle.join().expect("no decision panics")).collect()
    });
    let mean = |of: fn(&Sample) -> f64| samples.iter().map(of).sum::<f64>() / threads as f64;
    Sample { nanos: mean(|sample| sample.nanos), passed: mean(|sample| sample.passed) }
}

/// The state that the threads of one measurement share. All accesses are Relaxed, because no other data depends on
/// these numbers.
struct Race {
    start: Barrier,
    /// The progress of each thread, in steps of [`STEP`] decisions.
    steps: Vec<CachePadded<AtomicUsize>>,
    /// The number of threads still measuring. Finished threads keep working until it is 0, to keep the load constant.
    unfinished: AtomicUsize,
}

impl Race {
    fn of(threads: usize) -> Self {
        let steps = (0..threads).map(|_| CachePadded::default()).collect();
        Self { start: Barrier::new(threads), steps, unfinished: AtomicUsize::new(threads) }
    }

    fn run<'k>(
        &self,
        thread: usize,
        wanted: usize,
        mut keys: impl Iterator<Item = &'k [String]>,
        work: impl Fn(&[String]) -> usize,
    ) -> Sample {
        let mut stretches = Vec::with_capacity(wanted);
        let (mut passed, mut tried) = (0, 0);
        self.start.wait();
        while self.unfinished.load(Ordering::Relaxed) > 0 {
            let before: Vec<usize> = self.steps_of_others(thread).collect();
            let begun = Instant::now();
            for keys in keys.by_ref().take(STRETCH / STEP) {
                passed += work(keys);
                self.steps[thread].fetch_add(1, Ordering::Relaxed);
            }
            let took = begun.elapsed();
            tried += 1;
            let is_wanted = stretches.len() < wanted && tried <= wanted * ATTEMPTS_PER_SAMPLE;
            if is_wanted
                && self.steps_of_others(thread).zip(before).all(|(now, before)| TOGETHER.contains(&(now - before)))
            {
                stretches.push(took.as_nanos() as f64 / STRETCH as f64);
            }
            let needs_more = stretches.len() < wanted && tried < wanted * ATTEMPTS_PER_SAMPLE;
            if is_wanted && !needs_more {
                self.unfinished.fetch_sub(1, Ordering::Relaxed);
            }
        }
        Sample { nanos: median(stretches), passed: passed as f64 / (tried * STRETCH) as f64 }
    }

    fn steps_of_others(&self, thread: usize) -> impl Iterator<Item = usize> {
        let others = self.steps.iter().enumerate().filter(move |(index, _)| *index != thread);
        others.map(|(_, steps)| steps.load(Ordering::Relaxed))
    }
}

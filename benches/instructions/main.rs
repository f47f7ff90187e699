//! Makes a given number of decisions. `.ci/instructions` runs this program to count the CPU instructions of a decision.
//!
//! Usage: `instructions <case> <decisions>`. Without arguments, the program runs each case once. The limiter uses a
//! manual clock, so the instructions for reading the system's clock are not counted. The counts are nearly the same in
//! every run, because only the seeds of a few hash maps are random.
#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]

use std::hint::black_box;

use peerlimit::{
    Limiter, ManualClock, Quota, Window,
    bucket::Timestamp,
    table::{Table, TableOptions},
};

/// The number of keys: enough to spread requests across the table, while keeping the table small.
const KEYS: usize = 1_000;

/// Makes the given number of decisions for these keys. Returns the number of admitted requests.
type Case = fn(&[String], usize) -> usize;

const CASES: [(&str, Case); 4] = [("allow", allow), ("refuse", refuse), ("publish", publish), ("window", window)];

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let keys: Vec<String> = (0..KEYS).map(|key| format!("user:{key}")).collect();
    match args.as_slice() {
        [name, decisions] => {
            let (_, case) = CASES.iter().find(|(case, _)| case == name).expect("allow, refuse, publish or window");
            black_box(case(&keys, decisions.parse().expect("a number of decisions")));
        }
        _ => CASES.iter().for_each(|(name, case)| println!("{name}: {} of {KEYS} admitted", case(&keys, KEYS))),
    }
}

fn allow(keys: &[String], decisions: usize) -> usize {
    let ample = Quota::per_second(Quota::MAX_RATE_PER_SECOND).burst(Quota::MAX_BURST);
    check(&Limiter::local_with_clock(ample, ManualClock::new()), keys, decisions)
}

fn refuse(keys: &[String], decisions: usize) -> usize {
    check(&Limiter::local_with_clock(Quota::per_hour(1), ManualClock::new()), keys, decisions)
}

fn window(keys: &[String], decisions: usize) -> usize {
    let ample = Quota::per_calendar(Quota::MAX_BURST, Window::Month);
    check(&Limiter::local_with_clock(ample, ManualClock::new()), keys, decisions)
}

/// Calls [`Limiter::check`] for keys that already have a bucket.
fn check(limiter: &Limiter, keys: &[String], decisions: usize) -> usize {
    let used = keys.iter().filter(|key| limiter.allow(key)).count();
    assert_eq!(used, keys.len(), "each key's first request passes");
    keys.iter().cycle().take(decisions).filter(|key| black_box(limiter.check(key)).allowed).count()
}

/// Makes decisions as a cluster node does, including the bookkeeping for gossip.
fn publish(keys: &[String], decisions: usize) -> usize {
    let ample = Quota::per_second(Quota::MAX_RATE_PER_SECOND).burst(Quota::MAX_BURST);
    let table = Table::new(TableOptions { max_keys: 1 << 20, publish: true, seed: [1, 2] });
    let spec = table.scopes().get_or_add("", ample);
    table.scopes().set_peers(9, 0);
    let decide = |key: &String| {
        let digest = spec.digest(key.as_bytes());
        black_box(table.decide(&spec.meter(), digest, 1, Timestamp::from_millis(1))).allowed
    };
    let used = keys.iter().filter(|key| decide(key)).count();
    assert_eq!(used, keys.len(), "each key's first request passes");
    keys.iter().cycle().take(decisions).filter(|key| decide(key)).count()
}

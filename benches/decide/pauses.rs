//! Measures the longest time that one public call takes.
//!
//! All rows use the wall clock, so they include waits for locks, and any time in which the system runs another thread.
//!
//! `benches/times` prints these results, which are from the machine of `docs/performance.md`. A busy machine adds
//! several milliseconds. The last three rows use a local limiter.
//!
//! | longest call, in ms | median round | worst round |
//! |---|--:|--:|
//! | `check`, while a million keys arrive | 1.0 | 5.2 |
//! | governor, while a million keys arrive | 23.0 | 42.0 |
//! | the scan of 90,000 bans, each second | 4.6 | 8.4 |
//! | `check`, while `set_rules` loads a million rules | 21.8 | 34.0 |
//! | `block`, among a million calls | 214.1 | 313.5 |
//!
//! peerlimit's table grows a little with each new key, whereas governor's map copies a whole shard. With more cores, it
//! has more and smaller shards. peerlimit's lists of bans, rules and blocked keys do have long steps. Requests for the
//! keys in such a list wait meanwhile, and so do a few others.

use std::{
    hint::black_box,
    iter, thread,
    time::{Duration, Instant},
};

use peerlimit::{Limiter, ManualClock, Quota, Rules};
use peerlimit_benches::{keys::names, nodes::pair, options::Options, rivals::governor, rounds::median};

const KEYS: usize = 1_000_000;
const BANS: usize = 90_000;
/// No bucket refills during a round.
const QUOTA: Quota = Quota::per_hour(10);

/// Returns the longest call of one round, on a new limiter.
type Round = fn(&[String]) -> Duration;

const ROWS: [(&str, Round); 6] = [
    ("pause new keys, governor", new_keys_in_governor),
    ("pause new keys, local", |keys| new_keys(&Limiter::local(QUOTA), keys)),
    ("pause new keys, with a peer", new_keys_with_peer),
    ("pause 90k bans", bans),
    ("pause reload of 1M rules", reload),
    ("pause blocking 1M keys", block),
];

pub fn run(options: &Options) {
    let rows: Vec<_> = ROWS.into_iter().filter(|(name, _)| options.selects_slow(name)).collect();
    if rows.is_empty() {
        return;
    }
    let keys = names(KEYS);
    let all_rows = |_| rows.iter().map(|(_, round)| round(&keys).as_secs_f64() * 1e3).collect();
    let rounds: Vec<Vec<f64>> = (0..options.rounds()).map(all_rows).collect();
    println!("\nms for the longest call of a round\ncell                        |  median | each round");
    for (row, (name, _)) in rows.iter().enumerate() {
        let millis: Vec<_> = rounds.iter().map(|round| round[row]).collect();
        println!("{name:27} | {:7.2} | {millis:.2?}", median(millis.clone()));
    }
}

fn longest<'a>(keys: impl IntoIterator<Item = &'a String>, call: impl Fn(&String)) -> Duration {
    let time = |key| {
        let began = Instant::now();
        call(key);
        began.elapsed()
    };
    keys.into_iter().map(time).max().expect("at least one call")
}

fn new_keys_in_governor(keys: &[String]) -> Duration {
    let limiter = governor(QUOTA);
    longest(keys, |key| assert!(limiter.check_key(key).is_ok()))
}

fn new_keys(limiter: &Limiter, keys: &[String]) -> Duration {
    longest(keys, |key| assert!(limiter.check(key).allowed))
}

/// Both nodes gossip on one other thread, and have room for all keys.
fn new_keys_with_peer(keys: &[String]) -> Duration {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let [node, _peer] = runtime.block_on(pair(|| Limiter::builder(QUOTA).max_memory(128 << 20)));
    new_keys(&node, keys)
}

/// Bans a key in each second in which another ban ends. A node's task makes the same scan of all bans.
fn bans(keys: &[String]) -> Duration {
    const SECOND: Duration = Duration::from_secs(1);
    const LENGTH: Duration = Duration::from_secs(900);
    const STEPS: u32 = 20;
    let clock = ManualClock::new();
    let api = Limiter::local_with_clock(QUOTA, clock.clone()).scope("api", QUOTA);
    api.set_rules(Rules::new().longest_ban(LENGTH)).expect("valid rules");
    let ban = |key: &String| api.ban(key, LENGTH).expect("room for the ban");
    let one_each_second = |first| keys.iter().skip(first).take(STEPS as usize).inspect(|_| clock.advance(SECOND));
    one_each_second(0).for_each(ban);
    clock.advance(LENGTH - STEPS * SECOND);
    keys[STEPS as usize..BANS].iter().for_each(ban);
    longest(one_each_second(BANS), ban)
}

/// Checks a key with a rule, while another thread replaces the rules.
fn reload(keys: &[String]) -> Duration {
    let api = Limiter::local(QUOTA).scope("api", QUOTA);
    let rules = |quota| keys.iter().fold(Rules::new().plan("pro", quota), |rules, key| rules.assign(key, "pro"));
    api.set_rules(rules(QUOTA)).expect("valid rules");
    thread::scope(|threads| {
        let reload = threads.spawn(|| api.set_rules(rules(Quota::per_hour(20))).expect("valid rules"));
        longest(iter::repeat(&keys[0]).take_while(|_| !reload.is_finished()), |key| _ = black_box(api.check(key)))
    })
}

fn block(keys: &[String]) -> Duration {
    let api = Limiter::local(QUOTA).scope("api", QUOTA);
    longest(keys, |key| api.block(key))
}

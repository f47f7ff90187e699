//! Floods of datagrams and keys must not exhaust memory. The effect on the decision rate is printed, but not checked.
//!
//! The tests with the largest floods are ignored by default. To run them:
//! `cargo test -p peerlimit-testkit --profile optimised --test load floods -- --ignored --nocapture --test-threads 1`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Instant,
};

use bytes::Bytes;
use peerlimit::{Limiter, Quota, gossip::StreamCommand};
use peerlimit_testkit::{
    pair::{Node, at, pair},
    process::{in_own_process, resident},
};
use rand::{Rng, RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

/// Fills the buffer with random bytes or a corrupted copy of a real datagram. `number` selects the kind of corruption.
fn hostile(rng: &mut Xoshiro256PlusPlus, number: u64, real: &[Bytes], into: &mut Vec<u8>) {
    into.clear();
    let model = &real[rng.random_range(0..real.len())];
    match number % 4 {
        // Random bytes.
        0 => {
            into.resize(rng.random_range(0..1_400), 0);
            rng.fill_bytes(into);
        }
        // A truncated datagram.
        1 => into.extend_from_slice(&model[..rng.random_range(0..model.len())]),
        // A datagram with up to four flipped bits.
        2 => {
            into.extend_from_slice(model);
            for _ in 0..rng.random_range(1..5) {
                let place = rng.random_range(0..into.len());
                into[place] ^= 1 << rng.random_range(0..8);
            }
        }
        // A valid header followed by random bytes.
        _ => {
            into.resize(rng.random_range(19..1_200), 0);
            rng.fill_bytes(into);
            into[..18].copy_from_slice(&model[..18]);
        }
    }
}

/// Returns how many decisions per second another thread makes while `work` runs.
fn decisions_during(node: &Node, work: impl FnOnce()) -> f64 {
    let (table, scope) = (Arc::clone(&node.table), Arc::clone(&node.scope));
    let (done, decided) = (AtomicBool::new(false), AtomicU64::new(0));
    let begin = Instant::now();
    thread::scope(|threads| {
        threads.spawn(|| {
            let digests: Vec<_> = (0_u64..1_000).map(|key| scope.digest(&key.to_le_bytes())).collect();
            while !done.load(Ordering::Relaxed) {
                for digest in &digests {
                    // A decision with a cost of 0 does not change the table, so it causes no work for the engine.
                    assert!(table.decide(&scope.meter(), *digest, 0, at(3_000)).allowed);
                }
                decided.fetch_add(digests.len() as u64, Ordering::Relaxed);
            }
        });
        work();
        done.store(true, Ordering::Relaxed);
    });
    decided.into_inner() as f64 / begin.elapsed().as_secs_f64()
}

fn flood_of_datagrams(count: u64, seed: u64) {
    println!("seed {seed}");
    let (mut node, real, begin) = pair();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    // For comparison, first measure the decision rate without a flood: generate the same datagrams, but discard them.
    let mut datagram = Vec::new();
    let mut same = rng.clone();
    let quiet = decisions_during(&node, || {
        for number in 0..count {
            hostile(&mut same, number, &real, &mut datagram);
            std::hint::black_box(&datagram);
        }
    });
    let (before, memory) = (node.engine.stats(), resident());
    let mut engine = std::mem::replace(&mut node.engine, Node::new(3).engine);
    let mut largest = 0;
    let busy = decisions_during(&node, || {
        for number in 0..count {
            // Virtual time advances by one millisecond after every thousand datagrams.
            let now = at(begin + number / 1_000);
            hostile(&mut rng, number, &real, &mut datagram);
            engine.handle_datagram(now, &datagram);
            if number % 1_000 == 0 {
                engine.handle_timeout(now);
            }
            let mut answers = 0;
            while engine.poll_transmit().is_some() {
                answers += 1;
            }
            largest = largest.max(answers);
            while let Some(command) = engine.poll_stream() {
                if let StreamCommand::Open(id, _) = command {
                    engine.handle_stream_closed(now, id);
                }
            }
            while engine.poll_event().is_some() {}
        }
    });
    let (after, grown) = (engine.stats(), resident().saturating_sub(memory));
    let dropped = after.drops.total() - before.drops.total();
    println!(
        "{count} datagrams: {dropped} counted as dropped; \
         {busy:.0} decisions per second, {quiet:.0} without the flood ({:.2}); {} kB more memory; \
         {} members, {} runs, {} cells; at most {largest} datagrams at once",
        busy / quiet,
        grown / 1_000,
        after.members,
        after.runs,
        after.cells,
    );
    println!("{:?}", after.drops);
    assert_eq!(after.frames_in - before.frames_in, count, "received datagrams");
    // Half of the datagrams are random or truncated, and must be dropped. The rest may be valid by chance.
    assert!(dropped >= count / 2, "{dropped} of {count} dropped");
    assert!(after.cells <= 1 << 16 && after.runs <= 4_096, "{after:?}");
    assert!(grown < 64 << 20, "memory grew by {grown} bytes");
}

#[test]
fn flood_of_invalid_datagrams_uses_bounded_memory() {
    in_own_process(|| flood_of_datagrams(100_000, 1));
}

#[test]
#[ignore = "takes a minute: see the top of this file"]
fn flood_of_ten_million_datagrams_uses_bounded_memory() {
    in_own_process(|| flood_of_datagrams(10_000_000, 2));
}

/// Floods a default limiter with random keys. The argument `most` is the allowed memory growth, in bytes.
fn flood_of_keys(keys: u64, most: u64) {
    let before = resident();
    let limiter = Limiter::local(Quota::per_day(10));
    let spent: Vec<String> = (0..100).map(|number| format!("spent:{number}")).collect();
    for key in &spent {
        assert!(limiter.check_n(key, 10).allowed);
    }
    let begin = Instant::now();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(3);
    for _ in 0..keys {
        let _decision = limiter.check(rng.next_u64().to_le_bytes());
    }
    let (took, grown, stats) = (begin.elapsed(), resident().saturating_sub(before), limiter.stats());
    println!("{keys} keys in {took:?}: {} kept, {} MB; {:?}", stats.keys, grown / 1_000_000, stats.evictions);
    for key in &spent {
        assert!(!limiter.check(key).allowed, "the flood reset the empty bucket of {key}");
    }
    assert!(grown <= most, "memory grew by {grown} bytes for {} keys", stats.keys);
}

/// Maximum growth of memory in bytes: the default of `Builder::max_memory`, plus 16 MiB for the program itself.
const MAX_GROWTH: u64 = (64 << 20) + (16 << 20);

#[test]
fn flood_of_keys_stays_within_the_documented_memory() {
    in_own_process(|| flood_of_keys(2_000_000, MAX_GROWTH));
}

#[test]
#[ignore = "takes a minute: see the top of this file"]
fn flood_of_twenty_million_keys_stays_within_the_memory_limit() {
    in_own_process(|| flood_of_keys(20_000_000, MAX_GROWTH));
}

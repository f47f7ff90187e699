//! Runs the fuzz targets on stable Rust, with random inputs that are generated from seeds.
//!
//! Set `PEERLIMIT_SEED=7` to rerun a single seed, or `PEERLIMIT_SEEDS=100000` to change the number of seeds.
//!
//! `.ci/fuzz` lets libFuzzer search for inputs instead. The search starts from the corpus that
//! `write_corpus` writes.

use std::{
    env, fs,
    hash::{DefaultHasher, Hash, Hasher},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::Path,
};

use peerlimit_testkit::{fuzz, pair};
use rand::{Rng, RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

const SNAPSHOT: &[u8] = include_bytes!("../../fuzz/corpus/snapshot/format-1");

/// Runs a fuzz target once per seed. `make` builds each input from a seeded RNG and a random length.
fn with_seeds(
    default: u64,
    longest: usize,
    mut make: impl FnMut(&mut Xoshiro256PlusPlus, usize) -> Vec<u8>,
    target: impl Fn(&[u8]),
) {
    let number = |name| env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let seeds = match number("PEERLIMIT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("PEERLIMIT_SEEDS").unwrap_or(default),
    };
    for seed in seeds {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let length = rng.random_range(0..longest);
        let input = make(&mut rng, length);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| target(&input))) {
            println!("repeat with PEERLIMIT_SEED={seed}");
            resume_unwind(panic);
        }
    }
}

/// Returns random bytes.
fn noise(rng: &mut Xoshiro256PlusPlus, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    rng.fill_bytes(&mut bytes);
    bytes
}

#[test]
fn decoders_survive_noise_and_damaged_traffic() {
    with_seeds(20_000, 1_400, noise, fuzz::decoders);
    let (_, real, _) = pair::pair();
    // Real datagrams with up to three changed bytes, truncated to a random length.
    let damaged = |rng: &mut Xoshiro256PlusPlus, _| {
        let mut bytes = real[rng.random_range(0..real.len())].to_vec();
        for _ in 0..rng.random_range(0..4) {
            let place = rng.random_range(0..bytes.len());
            bytes[place] = rng.random();
        }
        bytes.truncate(rng.random_range(0..=bytes.len()));
        bytes
    };
    with_seeds(20_000, 1_400, damaged, fuzz::decoders);
}

#[test]
fn times_beyond_the_range_of_a_clock_survive_a_round_trip() {
    // A report that answers a poll from the time `u64::MAX`.
    fuzz::decoders(&[&[0xfd][..], &[0xff; 8], &[0; 16]].concat());
}

#[test]
fn errors_about_secrets_never_contain_a_secret() {
    // Characters that are valid in secrets, and some that are not.
    let text = |rng: &mut Xoshiro256PlusPlus, length| {
        const CHARACTERS: &[u8] = b"0123456789abcdefABCDEFxyz+/=-_ #\n\r\t\xc3\xbc";
        (0..length).map(|_| CHARACTERS[rng.random_range(0..CHARACTERS.len())]).collect()
    };
    with_seeds(20_000, 400, text, fuzz::secrets);
}

#[test]
fn snapshot_reader_survives_damaged_records() {
    let damaged = |rng: &mut Xoshiro256PlusPlus, _| {
        let mut bytes = [SNAPSHOT, fuzz::snapshot::FORMAT_2][rng.random_range(0..2)].to_vec();
        for _ in 0..rng.random_range(0..5) {
            let (place, byte) = (rng.random_range(0..bytes.len()), [0, 0xff, rng.random()][rng.random_range(0..3)]);
            bytes[place..].iter_mut().take([1, 8][rng.random_range(0..2)]).for_each(|old| *old = byte);
        }
        bytes
    };
    with_seeds(1_000, 1, damaged, fuzz::snapshot::restore);
}

#[test]
fn engine_survives_any_sequence_of_inputs() {
    with_seeds(300, 2_000, noise, |program| fuzz::Engine::default().run(program));
}

/// Writes real traffic as a corpus for libFuzzer. The name of each file is a hash of its content.
#[test]
#[ignore = "writes to fuzz/corpus"]
fn write_corpus() {
    let (_, real, _) = pair::pair();
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
    let write = |target: &str, bytes: &[u8]| {
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        let folder = corpus.join(target);
        fs::create_dir_all(&folder).expect("the checkout can be written to");
        fs::write(folder.join(format!("{:016x}", hasher.finish())), bytes).expect("the checkout can be written to");
    };
    let every = (real.len() / 16).max(1);
    for (number, datagram) in real.iter().enumerate().step_by(every) {
        write("decoders", datagram);
        // A script for `Engine::run`: receive this datagram, advance the clock, accept a stream, receive a frame on
        // that stream, and advance the clock again.
        let [low, high] = (number as u16).to_le_bytes();
        write("engine", &[2, low, high, 0, 0, 50, 0, 4, 29, 0, 0, 4, 3, 1, 2, 3, 0, 255, 0]);
    }
    write("secrets", b"# one a line\n000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n");
}

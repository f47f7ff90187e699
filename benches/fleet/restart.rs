//! The time that real limiters with full tables need to join, save and restart. Each limiter has its own thread.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use peerlimit::{Limiter, Quota, Secrets, StaticDiscoverer, Window};

use crate::saving::MONTHLY_KEYS;

const QUOTA: Quota = Quota::per_calendar(1_000, Window::Month);
const START_DEADLINE: Duration = Duration::from_secs(120);

pub fn run() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("restart-{}", std::process::id()));
    fs::create_dir_all(&folder).expect("a folder for the snapshots");
    let files = ["first", "second", "third"].map(|name| folder.join(name));
    println!();

    let first = start(&files[0], None);
    (0..MONTHLY_KEYS).for_each(|key| assert!(first.allow(key.to_le_bytes())));
    // This publishes the permits while they cost no datagrams.
    first.save_snapshot().expect("a save");
    timed("a save, with fsync", || first.save_snapshot().expect("a save"));
    let second = start_with_counts(&files[1], Some(&first));
    let third = timed("a third node joins, without a file", || start_with_counts(&files[2], Some(&first)));
    stop([first, second, third]);

    let first = timed("all have stopped, and one node restores its file", || start_with_counts(&files[0], None));
    let [second, third] = timed("the other two restore their files, and join", || {
        thread::scope(|scope| {
            let second = scope.spawn(|| start_with_counts(&files[1], Some(&first)));
            let third = start_with_counts(&files[2], Some(&first));
            [second.join().expect("the node starts"), third]
        })
    });
    stop([first, second, third]);
    fs::remove_dir_all(&folder).expect("the folder can be removed");
}

fn timed<T>(name: &str, step: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = step();
    println!("restart: {name}: {:.2} s", began.elapsed().as_secs_f64());
    result
}

/// Starts a node, and waits until it is ready.
fn start(file: &Path, seed: Option<&Limiter>) -> Limiter {
    let mut builder = Limiter::builder(QUOTA)
        .bind(([127, 0, 0, 1], 0).into())
        .secret(Secrets::new([[7; 32]]).expect("a valid secret"))
        .digest_secret([8; 32])
        .snapshot_file(file)
        .snapshot_interval(Duration::from_secs(3_600));
    if let Some(addr) = seed.and_then(Limiter::local_addr) {
        builder = builder.discover(StaticDiscoverer::new([addr.to_string()]));
    }
    let limiter = builder.start_on_thread().expect("a node on loopback");
    limiter.ready_blocking();
    limiter
}

/// Starts a node, and waits until it is ready and holds all keys.
fn start_with_counts(file: &Path, seed: Option<&Limiter>) -> Limiter {
    let began = Instant::now();
    let limiter = start(file, seed);
    while limiter.stats().keys < u64::from(MONTHLY_KEYS) {
        assert!(began.elapsed() < START_DEADLINE, "the node has only {} keys", limiter.stats().keys);
        thread::sleep(Duration::from_millis(10));
    }
    limiter
}

fn stop(limiters: [Limiter; 3]) {
    for limiter in limiters {
        limiter.close_blocking();
    }
}

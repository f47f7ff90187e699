//! The snapshot file: when it is saved, and what happens to a bad file or on a bad disk.

use std::{
    fs,
    time::{Duration, Instant},
};

use peerlimit::{Builder, Limiter, OnBadSnapshot, SnapshotError, StartError};
use peerlimit_testkit::{log::Log, scratch::Scratch, wait_async::eventually};

use super::{DAILY, MONTHLY, left};

fn builder(folder: &Scratch) -> Builder {
    Limiter::builder(DAILY).snapshot_file(folder.0.join("counts"))
}

/// Returns what the file has left for the key `alice`.
fn saved(folder: &Scratch) -> u64 {
    let bytes = fs::read(folder.0.join("counts")).unwrap();
    left(Limiter::builder(DAILY).restore(bytes).start_local().unwrap().default_scope(), "alice")
}

#[test]
fn local_limiter_saves_when_it_is_dropped() {
    let folder = Scratch::new();
    for expected in [60, 20] {
        assert_eq!(builder(&folder).start_local().unwrap().check_n("alice", 40).remaining, expected);
    }
    assert_eq!(folder.names(), ["counts"]);
    assert!(!fs::read(folder.0.join("counts")).unwrap().windows(5).any(|bytes| bytes == b"alice"));
    #[cfg(unix)]
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&fs::metadata(folder.0.join("counts")).unwrap()) & 0o777, 0o600);
}

#[tokio::test]
async fn file_is_saved_regularly_until_close() {
    let folder = Scratch::new();
    let limiter = builder(&folder).snapshot_interval(Duration::from_millis(100)).start_local().unwrap();
    limiter.save_snapshot().unwrap();
    assert!(limiter.check_n("alice", 10).allowed);
    eventually("the admission is saved", || saved(&folder) == 90).await;
    assert!(limiter.check_n("alice", 10).allowed);
    limiter.close().await;
    assert_eq!(saved(&folder), 80);
    assert!(limiter.check_n("alice", 10).allowed);
    limiter.close().await;
    drop(limiter);
    assert_eq!(saved(&folder), 80, "a closed limiter may have a successor");
}

#[test]
fn failed_saves_are_logged_once_and_counted() {
    let (folder, elsewhere, log) = (Scratch::new(), Scratch::new(), Log::default());
    let _capture = log.capture_thread();
    let limiter = builder(&folder).start_local().unwrap();
    assert!(limiter.check_n("alice", 10).allowed);
    limiter.save_snapshot().unwrap();

    let moved = elsewhere.0.join("moved");
    fs::rename(&folder.0, &moved).unwrap();
    assert!(limiter.check_n("alice", 10).allowed);
    (0..2).for_each(|_| assert!(matches!(limiter.save_snapshot(), Err(SnapshotError::Io(_)))));
    let health = limiter.health().snapshots.unwrap();
    assert_eq!((health.saves, health.failures, health.is_failing), (1, 2, true));
    assert_eq!(
        limiter.health().to_string(),
        "ready, 0 peers\nproblem snapshot_failing: the snapshot file cannot be saved: check the disk; the log has the \
         error, unless the disk hangs"
    );
    assert_eq!(log.take().matches("cannot save a snapshot").count(), 1);

    fs::rename(&moved, &folder.0).unwrap();
    assert_eq!(saved(&folder), 90);
    limiter.save_snapshot().unwrap();
    assert!(!limiter.health().snapshots.unwrap().is_failing && log.take().contains("works again"));
    assert!(matches!(Limiter::local(DAILY).save_snapshot(), Err(SnapshotError::NoFile)));
}

#[test]
fn bad_file_is_reported_and_never_overwritten() {
    let good = Limiter::local(DAILY).snapshot();
    let changed = |at: usize, byte: u8| [&good[..at], &[byte], &good[at + 1..]].concat();
    let other_key = Limiter::builder(DAILY).digest_secret("another secret for digests").start_local().unwrap();
    for (bytes, problem) in [
        (b"quota = '1/s'\nbind = ':7946'".to_vec(), "not a peerlimit snapshot"),
        (changed(12, 3), "format version 3"),
        (changed(30, !good[30]), "wrong checksum in the block at byte 16"),
        (good[..good.len() - 12].to_vec(), "unexpected end"),
        (other_key.snapshot(), "another digest key"),
    ] {
        let folder = Scratch::new();
        fs::write(folder.0.join("counts"), &bytes).unwrap();
        let error = format!("{:?}", builder(&folder).start_local().unwrap_err());
        assert!(error.contains("counts") && error.contains(problem), "{error}");
        assert_eq!(folder.names(), ["counts"]);

        let limiter = builder(&folder).on_bad_snapshot(OnBadSnapshot::Warn).start_local().unwrap();
        assert!(limiter.health().snapshots.unwrap().was_rejected && limiter.allow("alice"));
        drop(limiter);
        assert_eq!(saved(&folder), 99);
        let rejected = &folder.names()[1];
        assert!(rejected.starts_with("counts.rejected-"));
        assert_eq!(fs::read(folder.0.join(rejected)).unwrap(), bytes);
    }
}

#[cfg(unix)]
#[test]
fn link_to_an_absent_file_stays_a_link() {
    let (folder, volume) = (Scratch::new(), Scratch::new());
    std::os::unix::fs::symlink(volume.0.join("counts"), folder.0.join("counts")).unwrap();
    assert!(builder(&folder).start_local().unwrap().allow("alice"));
    assert_eq!(saved(&volume), 99);
}

#[test]
fn second_writer_of_a_file_is_logged() {
    let (folder, log) = (Scratch::new(), Log::default());
    let _capture = log.capture_thread();
    let [first, second] = [(); 2].map(|()| builder(&folder).start_local().unwrap());
    (0..2).for_each(|_| first.save_snapshot().unwrap());
    assert!(!log.take().contains("another process"));
    second.save_snapshot().unwrap();
    assert!(log.take().contains("another process"));
}

#[test]
fn unusable_path_fails_the_start() {
    let folder = Scratch::new();
    for (path, problem) in [(folder.0.join("absent/counts"), "create the folder"), (folder.0.clone(), "regular file")] {
        let builder = Limiter::builder(DAILY).snapshot_file(path).on_bad_snapshot(OnBadSnapshot::Warn);
        let error = builder.start_local().unwrap_err();
        assert!(matches!(error, StartError::Snapshot { .. }) && format!("{error:?}").contains(problem), "{error:?}");
    }
    let error = builder(&folder).snapshot_interval(Duration::ZERO).start_local().unwrap_err();
    assert!(error.to_string().contains("snapshot_interval"), "{error}");
}

#[test]
fn start_removes_only_leftover_temporary_files() {
    let folder = Scratch::new();
    for name in ["counts.tmp-0123456789abcdef", "counts.tmp-notes", "other.tmp-0123456789abcdef"] {
        fs::write(folder.0.join(name), "partial").unwrap();
    }
    drop(builder(&folder).start_local().unwrap());
    assert_eq!(folder.names(), ["counts", "counts.tmp-notes", "other.tmp-0123456789abcdef"]);
}

#[tokio::test]
async fn configured_scopes_get_their_counts() {
    let folder = Scratch::new();
    let text = format!(
        "quota = '1/s'\nbind = '127.0.0.1:0'\nsnapshot_file = '{}'\nsnapshot_interval = '1m'\non_bad_snapshot = 'warn'\n\
         [scopes.api]\nquota = '10/d'\nquotas = {{ alice = '500 per calendar year' }}",
        folder.0.join("counts").display()
    );
    for expected in [300, 100] {
        let limiter = peerlimit::config::Config::from_toml(&text).unwrap().start().await.unwrap();
        assert_eq!(limiter.existing_scope("api").unwrap().check_n("alice", 200).remaining, expected);
        limiter.close().await;
    }
}

#[tokio::test]
async fn node_that_hashes_with_its_secret_needs_a_digest_secret_for_its_file() {
    let (folder, secrets) = (Scratch::new(), peerlimit::Secrets::new([[7; 32]]).unwrap());
    let builder = || Limiter::builder(MONTHLY).bind("127.0.0.1:0".parse().unwrap());
    let with_file = |secrets| builder().secret(secrets).snapshot_file(folder.0.join("counts"));
    let error = with_file(secrets.clone()).start().await.unwrap_err().to_string();
    assert!(error.ends_with("use a copy of the secret in use as digest_secret"), "{error}");
    assert!(with_file(secrets.at_stage(peerlimit::Sealing::Prepared)).validate().is_ok());

    // The remedy opens a file that was saved without a digest secret, and keeps its counts through a rotation.
    let local = with_file(secrets.clone()).start_local().unwrap();
    assert!(local.check_n("ann", 30).allowed);
    local.close().await;
    let node = with_file(secrets).digest_secret([7; 32]).start().await.unwrap();
    node.set_secrets(peerlimit::Secrets::new([[8; 32], [7; 32]]).unwrap()).await;
    assert_eq!(node.default_scope().usage("ann").used, 30);
    node.close().await;
}

/// Prints the size of a snapshot with a full table, and the time to save it: for a local limiter, which saves version 1,
/// and for a node with a full log.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "fills the default memory"]
async fn weekly_time_and_size_of_a_full_node() {
    for version in [1, 2] {
        let folder = Scratch::new();
        let builder = Limiter::builder(MONTHLY).bind("127.0.0.1:0".parse().unwrap());
        let builder = builder.snapshot_file(folder.0.join("counts"));
        let limiter = if version == 1 { builder.start_local() } else { builder.start().await }.unwrap();
        (0..863_000_u32).for_each(|key| assert!(limiter.check_n(key.to_le_bytes(), u64::from(1 + key % 97)).allowed));
        // The first save also publishes the permits.
        limiter.save_snapshot().unwrap();
        let save = |_| {
            let begin = Instant::now();
            limiter.save_snapshot().unwrap();
            begin.elapsed()
        };
        let mut times: [Duration; 9] = std::array::from_fn(save);
        let (size, stats) = (fs::metadata(folder.0.join("counts")).unwrap().len(), limiter.stats());
        let time = times.select_nth_unstable(4).1;
        println!("version {version}: {} keys, {} cells, {size} bytes, saved in {time:.0?}", stats.keys, stats.cells);
        assert!(size <= 30_000_000);
    }
}

#[test]
#[ignore = "measures the time for a million keys"]
fn weekly_time_and_size_of_large_snapshots() {
    for keys in [100_000_u32, 300_000, 1_000_000] {
        let folder = Scratch::new();
        let start = || Limiter::builder(MONTHLY).snapshot_file(folder.0.join("counts")).start_local().unwrap();
        let limiter = start();
        (0..keys).for_each(|key| assert!(limiter.check_n(key.to_le_bytes(), u64::from(1 + key % 97)).allowed));
        let (mut saving, mut restoring) = (Vec::new(), Vec::new());
        for _ in 0..5 {
            let begin = Instant::now();
            limiter.save_snapshot().unwrap();
            saving.push(begin.elapsed());
            let begin = Instant::now();
            let restored = start();
            restoring.push(begin.elapsed());
            assert_eq!(restored.stats().keys, u64::from(keys));
        }
        let [saving, restoring] = [saving, restoring].map(|mut times| *times.select_nth_unstable(2).1);
        let size = fs::metadata(folder.0.join("counts")).unwrap().len();
        println!("{keys} keys: {size} bytes, saved in {saving:.0?}, restored in {restoring:.0?}");
        assert!(size <= 32 * u64::from(keys));
    }
}

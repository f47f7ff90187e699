//! The stored format of snapshots.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use peerlimit::{
    Builder, CountsStatus, Limiter, Quota, Reason, Rules, Secrets, SnapshotError, StartError, Window,
    bucket::Timestamp,
    crdt::{Cell, Count, Digest, Epoch, RunId, SavedRun, ScopedDigest, Version},
    gossip::{
        Engine, EngineConfig, LogEntry, Restoration, UnmatchedKind,
        wire::{NodeName, Starts},
    },
    keys,
    snapshot::{self, LockEngine},
    table::{Table, TableOptions},
};

use super::{DAILY, DATE, HOUR, MONTHLY, assert_sample, clock_at, left, restored};

/// The [`sample`](super::sample) in format 1, after one restart. These bytes never change.
const FORMAT_1: &[u8] = include_bytes!("../../../fuzz/corpus/snapshot/format-1");

#[test]
fn format_1_stays_readable() {
    assert_sample(&restored(DAILY, FORMAT_1, DATE + 6 * HOUR));
}

/// The sample as release 0.1.2 saved it, after one restart and with a `digest_secret`. It also has a debt, a lockout
/// and a window in a time zone. These bytes never change.
const OF_200577BD: &[u8] = include_bytes!("200577bd.snapshot");

#[test]
fn snapshot_of_200577bd_stays_readable() {
    let builder = Limiter::builder(DAILY).digest_secret("a secret for the digests").restore(OF_200577BD);
    let limiter = builder.start_local_with_clock(clock_at(DATE + 6 * HOUR)).unwrap();
    assert_sample(&limiter);
    let hours = |hours| Some(Duration::from_secs(hours * HOUR));

    // The key was charged 150 permits, of which 25 have refilled.
    assert_eq!(limiter.default_scope().peek_n("debtor", 0).retry_after, hours(6));

    let login = limiter.scope("login", Quota::per_hour(5));
    login.set_rules(Rules::new().lockout(Duration::from_secs(8 * HOUR))).unwrap();
    let locked = login.check("eve");
    assert_eq!((locked.reason(), locked.retry_after), (Some(Reason::Banned), hours(2)));

    {
        let day = limiter.scope("day", "10 per calendar day in Europe/Berlin".parse().unwrap()).peek("alice");
        assert_eq!((day.remaining, Some(day.reset_after)), (3, hours(17)));
    }
}

/// The files of two real nodes of release 0.1.3, with a `digest_secret`. Each has an admission that the other one
/// lacks. These bytes never change.
const OF_1D521AF6: [&[u8]; 2] = [include_bytes!("1d521af6-a.snapshot"), include_bytes!("1d521af6-b.snapshot")];

/// Restores the files of two nodes six hours after they were saved, and checks the keys that all such files have.
fn assert_files_add_up(files: [&[u8]; 2], saved_at: u64) -> Limiter {
    let builder = Limiter::builder(DAILY).digest_secret("a secret for the digests");
    let builder = files.into_iter().fold(builder, Builder::restore);
    let limiter = builder.start_local_with_clock(clock_at(saved_at + 6 * HOUR)).unwrap();
    let month = limiter.scope("month", MONTHLY);
    let rules = Rules::new().plan("pro", Quota::per_calendar(50_000, Window::Month));
    month.set_rules(rules.longest_ban(Duration::from_secs(24 * HOUR))).unwrap();

    assert_eq!(left(limiter.default_scope(), "alice"), 30 + 25);
    assert_eq!(left(&month, "alice"), 10_000 - (4_000 - 1_000) - 200 - 30);
    assert_eq!(left(&month.plan("pro").unwrap(), "bob"), 20_000);
    assert_eq!(left(&month.starting_on(15).unwrap().with_limit(700).unwrap(), "carol"), 200);
    assert_eq!(month.check("mallory").reason(), Some(Reason::Banned));
    assert_eq!(limiter.health().partial_merges, 0);
    limiter
}

#[test]
fn snapshots_of_1d521af6_stay_readable_and_add_up() {
    assert_files_add_up(OF_1D521AF6, 1_798_371_667);
}

/// The same from release 0.1.4. They also have quotas that callers named, a key from [`keys`], and a scope whose only
/// bucket is full after a reset. These bytes never change.
const OF_2A6B6772: [&[u8]; 2] = [include_bytes!("2a6b6772-a.snapshot"), include_bytes!("2a6b6772-b.snapshot")];

#[test]
fn snapshots_of_2a6b6772_stay_readable_and_add_up() {
    let limiter = assert_files_add_up(OF_2A6B6772, 1_798_523_572);
    let month = limiter.scope("month", MONTHLY);
    assert_eq!(left(&limiter.default_scope().with_quota(Quota::per_day(400)).unwrap(), "dave"), 100 + 100);
    assert_eq!(left(&month.with_quota(Quota::per_calendar(900, Window::Day)).unwrap(), "erin"), 300);
    let key = keys::parts([keys::number(42), keys::addr("2001:db8::1".parse().unwrap())]);
    assert_eq!(month.peek_n(key, 0).remaining, 10_000 - 7);
    assert_eq!(left(&limiter.scope("full", DAILY), "alice"), 100);
}

/// The file of a real node of release 0.1.5, with fixed and sliding windows, and the counts of a peer. Each scope is
/// named after its quota. These bytes never change.
const OF_35F8215E: &[u8] = include_bytes!("35f8215e.snapshot");

#[test]
fn snapshot_of_35f8215e_stays_readable() {
    let builder = Limiter::builder(DAILY).digest_secret("a secret for the digests").restore(OF_35F8215E);
    let limiter = builder.start_local_with_clock(clock_at(1_798_602_267)).unwrap();
    let windows = [
        "fixed 15m",
        "fixed 899s",
        "fixed 3 months",
        "fixed month from 2026-01-31T12:00:00Z",
        "sliding 20s",
        "sliding 30d",
    ];
    for quota in windows.map(|window| format!("100 per {window}")) {
        let scope = limiter.scope(&quota, quota.parse().unwrap());
        assert_eq!(left(&scope, "alice"), 100 - (40 - 10) - 5, "{quota}");
        let with_start = scope.starting_at(UNIX_EPOCH + Duration::from_secs(1_700_000_123)).unwrap();
        assert_eq!(left(&with_start.with_limit(700).unwrap(), "bob"), 200, "{quota}");
    }
}

/// The file of a real node of release 0.2.0 that was still waiting for the counts. These bytes never change.
const OF_5C6FEFA9: &[u8] = include_bytes!("5c6fefa9-waiting.snapshot");

#[tokio::test]
async fn snapshot_of_5c6fefa9_stays_readable_and_shows_that_its_node_was_waiting() {
    let builder = || Limiter::builder(DAILY).digest_secret([7; 32]).restore(OF_5C6FEFA9);
    let limiter = builder().start_local_with_clock(clock_at(1_799_430_859 + 6 * HOUR)).unwrap();
    assert_eq!(left(limiter.default_scope(), "alice:0"), 30 + 25);

    let node = builder().bind("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
    assert_eq!(node.wait_for_counts().await, CountsStatus::Waived);
}

/// What the [`engine`] saves in each version. These bytes never change.
const FORMAT_2: &[u8] = include_bytes!("../../../fuzz/corpus/snapshot/format-2");
const WITHOUT_LOG: &[u8] = include_bytes!("without-log.snapshot");

const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn secrets() -> Secrets {
    Secrets::new([[1; 32]]).unwrap()
}

struct Idle(Engine);

impl LockEngine for Idle {
    fn with<T>(&mut self, work: impl FnOnce(&mut Engine) -> T) -> T {
        work(&mut self.0)
    }
}

/// Returns an engine with every kind of entry in its log. The key `alice` has used 60 permits.
fn engine() -> Idle {
    let name = NodeName::try_from("node".to_owned()).unwrap();
    let config = EngineConfig::new(name, "192.0.2.1:7946".parse().unwrap(), RunId::from_raw(1));
    let config = EngineConfig { started: DATE * 1_000, secrets: Some(secrets()), ..config };
    let table = Arc::new(Table::new(TableOptions { max_keys: 1_000, publish: true, seed: [1, 2] }));
    let spec = table.scopes().get_or_add("", DAILY);
    let (run, version, earlier) = (RunId::from_raw(2), Version::from_raw, Timestamp::from_millis(995_000));
    let cell = Cell {
        run,
        count: Count { epoch: Epoch::from_raw(3), permits: 4 },
        version: version(8),
        published_at: earlier,
    };
    let (in_sync, updated, dropped) = (Some(earlier), Some(earlier), Some(Epoch::from_raw(1)));
    let saved = SavedRun {
        run,
        version: version(9),
        in_sync,
        updated,
        dropped,
        dropped_version: version(5),
        replaced: version(6),
    };
    let mut restoration = Restoration::new(&config, Arc::clone(&table), NOW);
    for entry in [
        LogEntry::Refunds(cell),
        LogEntry::Unmatched(UnmatchedKind::PeerRefunds, 4, earlier),
        LogEntry::Run(saved, Some(7)),
        LogEntry::Forgotten(Starts { first: 1, last: 2 }),
        LogEntry::Incomplete(spec.id()),
    ] {
        restoration.add(ScopedDigest { scope: spec.id(), digest: Digest::from_bytes([7; 16]) }, entry, NOW);
    }
    let mut engine = Idle(Engine::restored(config, restoration, NOW));
    assert!(table.decide(&spec.meter(), spec.digest(b"alice"), 70, NOW).allowed);
    snapshot::publish_pending(&mut engine, || NOW);
    assert_eq!(table.refund(&spec.meter(), spec.digest(b"alice"), 10, NOW).remaining, 40);
    snapshot::publish_pending(&mut engine, || NOW);
    engine
}

#[test]
fn both_versions_are_written_as_always() {
    let (mut engine, wall) = (engine(), Duration::from_secs(DATE));
    // The file of a node that still waits for the counts differs in one flag.
    engine.0.handle_found(NOW, &[]);
    let (mut with_log, mut without_log) = (Vec::new(), Vec::new());
    snapshot::write(&mut engine, wall, || NOW, &mut with_log).unwrap();
    snapshot::write_without_log(engine.0.table(), engine.0.snapshot_state(), wall, || NOW, &mut without_log).unwrap();
    assert_eq!((&*with_log, &*without_log), (FORMAT_2, WITHOUT_LOG));
}

#[test]
fn file_of_a_waiting_node_differs_in_one_flag_and_keeps_its_counts() {
    let (mut engine, mut bytes) = (engine(), Vec::new());
    engine.0.expect_discovery();
    engine.0.handle_found(NOW, &["127.0.0.9:7946".parse().unwrap()]);
    snapshot::write(&mut engine, Duration::from_secs(DATE), || NOW, &mut bytes).unwrap();
    // The flag follows the file's head, the block's length, two words and another flag.
    const FLAG: usize = 16 + 4 + 16 + 1;
    let first = bytes.iter().zip(FORMAT_2).position(|(written, released)| written != released);
    assert_eq!((first, bytes[FLAG], bytes.len()), (Some(FLAG), 0, FORMAT_2.len()));
    let builder = Limiter::builder(DAILY).secret(secrets()).restore(bytes);
    assert_eq!(left(builder.start_local_with_clock(clock_at(DATE)).unwrap().default_scope(), "alice"), 40);
}

#[test]
fn format_2_stays_readable() {
    for copies in 1..=2 {
        let builder =
            (0..copies).fold(Limiter::builder(DAILY).secret(secrets()), |builder, _| builder.restore(FORMAT_2));
        let limiter = builder.start_local_with_clock(clock_at(DATE + 6 * HOUR)).unwrap();
        assert_eq!(left(limiter.default_scope(), "alice"), 40 + 25);
    }
}

#[test]
fn damaged_length_is_rejected_before_it_takes_more_memory_than_a_block() {
    const FIRST_BLOCK: usize = 16;
    for (len, expected) in [
        (1, "wrong checksum"),
        (1 << 16, "unexpected end"),
        ((1 << 16) + 1, "invalid length"),
        (u32::MAX, "invalid length"),
    ] {
        let mut bytes = FORMAT_1.to_vec();
        bytes[FIRST_BLOCK..][..4].copy_from_slice(&len.to_le_bytes());
        let error = Limiter::builder(DAILY).restore(bytes).start_local().unwrap_err();
        let StartError::Snapshot { source: SnapshotError::Damaged { offset, problem, .. }, .. } = error else {
            panic!("{error:?}");
        };
        assert_eq!((offset, problem), (FIRST_BLOCK as u64, expected), "a length of {len}");
    }
}

#[test]
#[ignore = "takes seconds"]
fn every_damage_is_detected() {
    for (good, secrets) in [(FORMAT_1, None), (FORMAT_2, Some(secrets()))] {
        let is_rejected = |bytes: Vec<u8>| {
            let builder =
                secrets.iter().fold(Limiter::builder(DAILY), |builder, secrets| builder.secret(secrets.clone()));
            match builder.restore(bytes).start_local_with_clock(clock_at(0)) {
                Ok(_) => false,
                Err(StartError::Snapshot {
                    source:
                        SnapshotError::Damaged { .. } | SnapshotError::NotASnapshot | SnapshotError::NewerVersion { .. },
                    ..
                }) => true,
                Err(error) => panic!("{error:?}"),
            }
        };
        assert!(!is_rejected(good.to_vec()));
        for at in 0..good.len() {
            let mut changed = good.to_vec();
            changed[at] ^= 1 << (at % 8);
            assert!(is_rejected(changed) && is_rejected(good[..at].to_vec()), "byte {at}");
        }
        assert!(is_rejected([good, &[0]].concat()));
    }
}

//! The fuzz target for the reader of snapshots.

use std::time::{Duration, UNIX_EPOCH};

use peerlimit::{Limiter, ManualClock, Quota, Rules, Secrets, StartError};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A snapshot with every record of the log.
pub const FORMAT_2: &[u8] = include_bytes!("../../../fuzz/corpus/snapshot/format-2");

/// Restores `bytes` as they are, and with correct checksums, which no search would find. A limiter that starts must
/// decide, and must save a snapshot that can be restored.
pub fn restore(bytes: &[u8]) {
    for bytes in [bytes.to_vec(), with_checksums(bytes.to_vec())] {
        // A second snapshot makes the limiter compare the two logs.
        let _valid_or_not = start(&[&bytes, FORMAT_2], true);
        let _valid_or_not = start(&[FORMAT_2, &bytes], true);
        let started =
            [false, true].into_iter().find_map(|has_secret| Some((start(&[&bytes], has_secret).ok()?, has_secret)));
        let Some((limiter, has_secret)) = started else { continue };
        let rules = Rules::new().plan("pro", Quota::per_day(1_000)).longest_ban(Duration::from_secs(3_600));
        let scope = limiter.scope("api", Quota::per_day(10));
        scope.set_rules(rules).expect("valid rules");
        for scope in [limiter.default_scope(), &scope, &scope.plan("pro").expect("a plan of the rules")] {
            for key in ["alice", "bob", "mallory"] {
                let decision = scope.check(key);
                assert!(decision.remaining <= decision.limit, "{decision:?}");
                scope.refund(key, 1);
            }
        }
        scope.unban("mallory").expect("room for an entry");
        start(&[&limiter.snapshot()], has_secret).expect("a valid snapshot");
    }
}

fn start(snapshots: &[&[u8]], has_secret: bool) -> Result<Limiter, StartError> {
    let clock = ManualClock::new();
    // An hour after the snapshot in the corpus was saved.
    clock.set_date(UNIX_EPOCH + Duration::from_secs(1_768_438_800));
    let mut builder = Limiter::builder(Quota::per_day(100)).node("fuzz").max_memory(1 << 20);
    if has_secret {
        builder = builder.secret(Secrets::new([[1; 32]]).expect("the secret of the corpus"));
    }
    snapshots.iter().fold(builder, |builder, bytes| builder.restore(*bytes)).start_local_with_clock(clock)
}

fn with_checksums(mut bytes: Vec<u8>) -> Vec<u8> {
    let (mut rest, mut checksum) = (bytes.get_mut(16..).unwrap_or_default(), 0);
    while let Some((len, after)) = rest.split_first_chunk_mut()
        && let Some((contents, after)) = after.split_at_mut_checked(u32::from_le_bytes(*len) as usize)
        && let Some((stored, after)) = after.split_first_chunk_mut()
    {
        checksum = xxh3_64_with_seed(contents, checksum);
        (*stored, rest) = (checksum.to_le_bytes(), after);
    }
    bytes
}

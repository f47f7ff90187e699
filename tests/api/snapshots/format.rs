//! The stored format of snapshots.

use std::time::Duration;

use peerlimit::{Limiter, Quota, Reason, Rules};

use super::{DAILY, DATE, HOUR, assert_sample, clock_at, restored};

/// The [`sample`](super::sample) in format 1, after one restart. These bytes never change.
const FORMAT_1: &[u8] = include_bytes!("../../../fuzz/corpus/snapshot/format-1");

#[test]
fn format_1_stays_readable() {
    assert_sample(&restored(DAILY, FORMAT_1, DATE + 6 * HOUR));
}

/// The sample as release 200577bd saved it, after one restart and with a `digest_secret`. It also has a debt, a lockout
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

    #[cfg(feature = "time-zones")]
    {
        let day = limiter.scope("day", "10 per calendar day in Europe/Berlin".parse().unwrap()).peek("alice");
        assert_eq!((day.remaining, Some(day.reset_after)), (3, hours(17)));
    }
}

#[test]
fn every_damage_is_detected() {
    let is_rejected =
        |bytes: Vec<u8>| Limiter::builder(DAILY).restore(bytes).start_local_with_clock(clock_at(0)).is_err();
    for at in 0..FORMAT_1.len() {
        let mut changed = FORMAT_1.to_vec();
        changed[at] ^= 1 << (at % 8);
        assert!(is_rejected(changed) && is_rejected(FORMAT_1[..at].to_vec()), "byte {at}");
    }
    assert!(is_rejected([FORMAT_1, &[0]].concat()));
}

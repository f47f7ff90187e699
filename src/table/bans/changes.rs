//! Bans, lockouts and unbans that this node starts.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crate::{
    bucket::Timestamp,
    crdt::Digest,
    table::{ScopeSpec, Table},
};

use super::{BanError, Bans, Cause, Entry, unlock_and_report};

/// A change of a key's ban by this node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Ban(Duration),
    /// Like `Ban`, but it never extends a ban, and leaves room for the operator's bans.
    Lockout(Duration),
    Unban,
}

impl Table {
    /// Bans a key for `length` from now, unless it has a ban that ends later.
    ///
    /// # Errors
    ///
    /// Returns an error if the scope allows no such ban, or there is no room for it.
    pub fn ban(&self, spec: &ScopeSpec, digest: Digest, length: Duration, now: Timestamp) -> Result<(), BanError> {
        self.change_ban(spec, digest, Change::Ban(length), now).map(drop)
    }

    /// Lifts a key's ban.
    ///
    /// # Errors
    ///
    /// Returns an error if the scope has no bans, or there is no room to record the change.
    pub fn unban(&self, spec: &ScopeSpec, digest: Digest, now: Timestamp) -> Result<(), BanError> {
        self.change_ban(spec, digest, Change::Unban, now).map(drop)
    }

    /// Bans a key that its quota has refused. Returns the time until its ban ends, or `None` if there is no room.
    #[cold]
    pub(in crate::table) fn lock_out(
        &self,
        spec: &ScopeSpec,
        digest: Digest,
        length: Duration,
        now: Timestamp,
    ) -> Option<Duration> {
        self.change_ban(spec, digest, Change::Lockout(length), now).ok().map(|before| before.unwrap_or(length))
    }

    /// Returns the time that the key's ban had left before the change.
    fn change_ban(
        &self,
        spec: &ScopeSpec,
        digest: Digest,
        change: Change,
        now: Timestamp,
    ) -> Result<Option<Duration>, BanError> {
        let longest = spec.controls().longest_ban().ok_or(BanError::NotEnabled)?;
        let bans = &self.bans;
        let key = (digest, spec.id());
        let mut list = bans.list.write();
        let former = list.entries.get(&key).copied();
        let before = former.and_then(|former| former.time_left(longest, now));
        let (length, cause) = match change {
            Change::Ban(length) if length.as_millis() == 0 || length.as_millis() > longest.as_millis() => {
                return Err(BanError::Length { length, longest });
            }
            Change::Lockout(_) if before.is_some() => return Ok(before),
            Change::Ban(length) => match former.zip(before) {
                // The current ban ends later, so it stays. It still gets a new stamp, or an earlier unban that is in
                // transit would lift it despite this call.
                Some((former, left)) if left > length => (left, Cause::of_length(former.length)),
                _ => (length, Cause::Call),
            },
            Change::Lockout(length) => (length, Cause::Lockout),
            // An unban is an entry too, so that it lifts a ban that has not arrived yet.
            Change::Unban => (longest.min(Bans::UNMATCHED_UNBAN), Cause::Call),
        };
        let room = match change {
            // Clients can cause any number of lockouts, so the last eighth of the list is kept for the operator.
            Change::Lockout(_) => bans.most / 8 * 7,
            Change::Ban(_) | Change::Unban => bans.most,
        };
        let (read_at, unix_millis) = list.wall_clock;
        let wall_clock = unix_millis.saturating_add(now.saturating_since(read_at).as_millis() as u64);
        // This change must follow all known changes of the key, even those of a node whose clock is ahead.
        let latest_stamp = former.map_or(0, |former| former.stamp.max(former.lifted));
        let stamp = wall_clock.max(latest_stamp + 1);
        let ends = now.saturating_add(length);
        let mut entry = Entry { stamp, lifted: 0, length: cause.length(length), ends, kept_until: ends };
        if change == Change::Unban {
            entry.lifted = stamp;
        } else if let Some(former) = former.filter(|former| former.merged(entry).stamp != stamp) {
            // The former ban only seems to end later: its node's clock is ahead, or it exceeds the longest ban.
            entry.lifted = former.stamp;
        }
        let stored = bans.store(&mut list, key, entry, room, now);
        list.stats.started += u64::from(stored.is_ok() && change != Change::Unban);
        let must_publish = stored.is_ok() && self.is_attached();
        if must_publish {
            list.unpublished.insert(key);
            bans.has_unpublished.store(true, Relaxed);
        }
        unlock_and_report(list);
        if must_publish {
            self.raise_urgent();
        }
        stored.map(|()| before)
    }
}

//! When the next refresh of the slots may begin.

use std::time::Duration;

use crate::{
    bucket::Timestamp,
    stores::{
        outage::reconnect_pause,
        redis::error::{Cause, overdue_attempt},
    },
};

/// The least time from a successful refresh to the next one.
pub(in crate::stores::redis) const REFRESH_GAP: Duration = Duration::from_millis(200);
/// After this time and a pause, a further refresh may run beside an unfinished one, whose runtime may have stalled.
/// It is long, because each refresh can open a socket to many servers.
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Schedule {
    /// The earliest time of the next refresh.
    pub(super) next: Timestamp,
    turns: usize,
    /// The turn of the newest refresh, while it runs.
    running: Option<usize>,
    /// The number of failed or overdue refreshes since the last success.
    pub(super) failures: u32,
    /// The last of these failures.
    pub(super) cause: Option<Cause>,
}

impl Schedule {
    /// Returns the turn of a new refresh, if one may begin.
    pub(super) fn begin(&mut self, now: Timestamp) -> Option<usize> {
        if now < self.next {
            return None;
        }
        if self.running.is_some() {
            self.failures = self.failures.saturating_add(1);
            self.cause = Some(overdue_attempt());
        }
        self.next = now.saturating_add(PATIENCE + reconnect_pause(self.failures));
        self.running = Some(self.turns);
        self.turns = self.turns.wrapping_add(1);
        self.running
    }

    pub(super) fn end(&mut self, turn: usize, outcome: Result<(), Cause>, now: Timestamp) {
        match outcome {
            Ok(()) => *self = Self { next: now.saturating_add(REFRESH_GAP), turns: self.turns, ..Self::default() },
            Err(cause) if self.running == Some(turn) => {
                self.next = now.saturating_add(reconnect_pause(self.failures));
                self.running = None;
                self.failures = self.failures.saturating_add(1);
                self.cause = Some(cause);
            }
            // The refresh was overdue. Callers learn more from its error than from "did not finish in time".
            Err(cause) if self.cause.is_some() => self.cause = Some(cause),
            Err(_superseded) => {}
        }
    }

    /// Returns the last failure, if no refresh can end before the deadline.
    pub(super) fn cause_until(&self, deadline: Timestamp) -> Option<Cause> {
        if self.running.is_none() && self.next > deadline { self.cause.clone() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use std::{io, sync::Arc};

    use super::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_millis(millis)
    }

    fn refused() -> Result<(), Cause> {
        Err(Arc::new(io::Error::other("refused")))
    }

    #[test]
    fn refreshes_keep_a_gap() {
        let mut schedule = Schedule::default();
        assert_eq!([0, 0, 999].map(|millis| schedule.begin(at(millis))), [Some(0), None, None]);
        schedule.end(0, Ok(()), at(1_000));
        assert!(schedule.cause_until(at(1_001)).is_none());
        assert_eq!([1_199, 1_200].map(|millis| schedule.begin(at(millis))), [None, Some(1)]);
    }

    #[test]
    fn caller_fails_at_once_only_if_the_pause_outlasts_its_deadline() {
        let mut schedule = Schedule::default();
        schedule.begin(at(0));
        schedule.end(0, refused(), at(0));
        assert!(schedule.cause_until(at(4)).is_some() && schedule.cause_until(at(10)).is_none());
        assert_eq!(schedule.begin(at(10)), Some(1));
        assert!(schedule.cause_until(at(11)).is_none());
    }

    #[test]
    fn overdue_refresh_gives_its_error_until_another_one_succeeds() {
        let mut schedule = Schedule::default();
        assert_eq!([0, 1_100, 2_200].map(|millis| schedule.begin(at(millis))), [Some(0), Some(1), Some(2)]);
        schedule.end(0, refused(), at(2_201));
        assert_eq!((schedule.failures, schedule.cause.as_ref().unwrap().to_string()), (2, "refused".to_owned()));
        assert_eq!(schedule.begin(at(2_500)), None);
        schedule.end(1, Ok(()), at(2_600));
        schedule.end(2, refused(), at(2_601));
        assert!(schedule.failures == 0 && schedule.cause.is_none());
    }
}

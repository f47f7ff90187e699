//! The strict requests whose key is between two owners.

use std::{collections::BTreeMap, mem, time::Duration};

use crate::bucket::Timestamp;

use super::Call;

/// The requests, by the time of their next attempt and their id.
#[derive(Debug, Default)]
pub(super) struct Parked(BTreeMap<(Timestamp, u64), Call>);

impl Parked {
    pub(super) fn next_timeout(&self) -> Timestamp {
        self.0.first_key_value().map_or(Timestamp::MAX, |((due, _), _)| *due)
    }

    /// Keeps a strict request for a later attempt. The delay doubles with each attempt.
    pub(super) fn add(&mut self, now: Timestamp, call: Call) {
        let delay = Duration::from_millis(1 << call.retries.min(6));
        let delay = delay.min((call.deadline.saturating_since(now) / 2).max(Duration::from_millis(1)));
        // No timer may lie in the past, even if the deadline does.
        let due = now.saturating_add(delay).min(call.deadline).max(now.saturating_add(Duration::from_nanos(1)));
        self.0.insert((due, call.id.0), Call { retries: call.retries.saturating_add(1), ..call });
    }

    /// Makes all parked requests due, because keys have moved.
    pub(super) fn wake(&mut self, now: Timestamp) {
        self.0 = mem::take(&mut self.0).into_iter().map(|((_, id), call)| ((now, id), call)).collect();
    }

    pub(super) fn take_refunds(&mut self) -> Vec<Call> {
        let (refunds, others): (BTreeMap<_, _>, _) =
            mem::take(&mut self.0).into_iter().partition(|(_, call)| call.request.is_refund());
        self.0 = others;
        refunds.into_values().collect()
    }

    pub(super) fn take_due(&mut self, now: Timestamp) -> Option<Call> {
        let first = self.0.first_entry().filter(|entry| entry.key().0 <= now)?;
        Some(first.remove())
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        gossip::{exact::tests::call, tests::at},
        rate_limiter::Op,
    };

    use super::*;

    #[test]
    fn delays_double_until_the_deadline_is_near() {
        let (mut parked, mut call, mut now) = (Parked::default(), call(1, Op::Peek), at(0));
        let mut attempts = Vec::new();
        while now < call.deadline {
            parked.add(now, call);
            assert!(parked.take_due(now).is_none());
            now = parked.next_timeout();
            call = parked.take_due(now).unwrap();
            attempts.push(now.saturating_since(at(0)).as_millis());
        }
        assert_eq!(attempts, [1, 3, 7, 15, 31, 55, 67, 73, 76, 78, 79, 80]);
    }
}

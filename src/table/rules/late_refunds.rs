//! Refunds of an earlier admission, whose permits may no longer count.

use std::time::Duration;

use crate::{
    bucket::{Decision, Segment, Timestamp},
    crdt::Digest,
};

use super::Terms;

impl Terms<'_> {
    /// Returns whether the permits of a request still count. The request received `admission` at least `age` ago.
    pub fn takes_refund(&self, admission: &Decision, age: Duration, clock: impl Fn() -> Timestamp) -> bool {
        self.bucket_of(admission, age, clock).is_some()
    }

    /// Returns the digest of the bucket, window or segment that [takes the refund](Terms::takes_refund) of a request.
    pub fn bucket_of(&self, admission: &Decision, age: Duration, clock: impl Fn() -> Timestamp) -> Option<Digest> {
        let Some(window) = self.window else { return (admission.window == 0).then_some(self.digest) };
        let tag = if admission.window != 0 {
            admission.window
        } else if admission.policy == self.spec.name() || self.spec.controls().has_had_policy(admission.policy) {
            // A token bucket of this scope has admitted the request, under whichever plan the key had then.
            return None;
        } else {
            // Another limiter has admitted it, such as the primary of a failover, and passed it on to this scope.
            let admitted = self.table.calendar.wall_at(clock()).saturating_sub(age);
            match self.segment() {
                Some(current) => Segment::at(admitted, current.period).tag(),
                None => (admitted.as_secs().cast_signed() >= self.window_range()?.start).then_some(window.tag)?,
            }
        };
        let Some(current) = self.segment() else { return (tag == window.tag).then_some(self.digest) };
        let mut found = None;
        self.table.calendar.counting(current, clock()).for_each(|segment| {
            found = found.or((segment.tag() == tag).then(|| self.digest.in_segment(segment)));
        });
        found
    }

    /// Refunds permits of an admission if they still count. Returns the new state of the bucket.
    pub fn take_back(
        &self,
        permits: u64,
        admission: &Decision,
        age: Duration,
        clock: impl Fn() -> Timestamp + Copy,
    ) -> Decision {
        let Some(digest) = self.bucket_of(admission, age, clock) else { return self.refund(0, clock) };
        let segments = self.segment().zip(self.meter.segment_of(digest)).filter(|_| self.exemption().is_none());
        let Some((current, admitted_in)) = segments else { return self.refund(permits, clock) };
        let before = self.table.slide(&self.meter, digest, current, clock());
        before.refund_to(self.spec, admitted_in.number, permits);
        before.hurry(before.tat());
        self.used(clock).1
    }
}

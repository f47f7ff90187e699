//! The reports on their way to one summer. A link repeats each frame until the summer has acknowledged it, or gives the
//! reports back, so that the node can publish them to all members.
//!
//! Test: `lost_and_repeated_reports_count_once`.

use std::{collections::VecDeque, net::SocketAddr, time::Duration};

use crate::{
    bucket::Timestamp,
    gossip::wire::{ReceivedReports, SumEntry, SumMessage},
    table::ScopeIndex,
};

/// An entry that waits for its acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Report {
    /// The entry, with its age at the time `at`.
    pub(super) entry: SumEntry,
    pub(super) at: Timestamp,
    /// The scope in which to publish the permits if the summer is silent. `None` if they mean nothing to other members.
    pub(super) fallback: Option<ScopeIndex>,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) addr: SocketAddr,
    state: State,
    queued: Vec<Report>,
    /// The frames without an acknowledgement, in the order of their numbers.
    sent: VecDeque<Sent>,
    next_number: u64,
    last_acknowledged: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// The summer has stopped answering. The link opens again once the summer acknowledges an empty frame in time.
    Silent {
        next_probe: Timestamp,
    },
    /// The summer is no member any more. The link waits until this time for its last acknowledgement.
    Ending(Timestamp),
}

#[derive(Debug)]
struct Sent {
    number: u64,
    reports: Vec<Report>,
    first: Timestamp,
    last: Timestamp,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    /// The time after which a frame is sent again.
    pub(super) repeat: Duration,
    /// The time between two probes of a silent summer.
    pub(super) probe: Duration,
}

impl Report {
    pub(super) fn entry_at(&self, now: Timestamp) -> SumEntry {
        SumEntry { age: self.entry.age.saturating_add(now.saturating_since(self.at)), ..self.entry }
    }
}

impl Sent {
    fn message(&self, now: Timestamp) -> SumMessage {
        SumMessage::Reports(self.number, self.reports.iter().map(|report| report.entry_at(now)).collect())
    }
}

impl Link {
    /// The most reports that wait for a frame.
    const MAX_QUEUED: usize = 4_096;
    /// A summer is silent if it acknowledges nothing while a frame is sent this many times.
    const SILENT_AFTER: u32 = 3;
    /// It also counts as silent if it leaves out one frame this many times, for example because it lacks a scope.
    const MAX_SENDS: u32 = 6;

    pub(super) fn new(addr: SocketAddr, now: Timestamp) -> Self {
        // The summer may remember the numbers of an earlier link, so the new ones must be higher.
        let next_number = now.as_nanos();
        Self {
            addr,
            state: State::Open,
            queued: Vec::new(),
            sent: VecDeque::new(),
            next_number,
            last_acknowledged: now,
        }
    }

    pub(super) fn accepts_reports(&self) -> bool {
        self.state == State::Open && self.queued.len() < Self::MAX_QUEUED
    }

    /// Like [`Link::accepts_reports`], but leaves half of the room to this node's own reports.
    pub(super) fn accepts_levels(&self) -> bool {
        self.state == State::Open && self.queued.len() < Self::MAX_QUEUED / 2
    }

    /// Returns whether a hand-over has to wait for this link. It leaves room for this node's own reports, which must
    /// not wait for an acknowledgement: their keys may be flooded.
    pub(super) fn is_congested(&self) -> bool {
        self.state == State::Open
            && (self.queued.len() >= Self::MAX_QUEUED / 4 || self.span() >= ReceivedReports::SPAN / 2)
    }

    /// Returns the number of frames from the oldest one that lacks its acknowledgement.
    fn span(&self) -> u64 {
        self.sent.front().map_or(0, |oldest| self.next_number - oldest.number)
    }

    /// Returns whether some reports are neither acknowledged nor given back yet.
    pub(super) fn is_delivering(&self) -> bool {
        !self.queued.is_empty() || self.sent.iter().any(|sent| !sent.reports.is_empty())
    }

    pub(super) fn push(&mut self, report: Report) {
        self.queued.push(report);
    }

    pub(super) fn end_at(&mut self, deadline: Timestamp) {
        if !matches!(self.state, State::Ending(_)) {
            self.state = State::Ending(deadline);
        }
    }

    /// Returns whether the link needs further calls of [`Link::poll`].
    pub(super) fn is_busy(&self) -> bool {
        !self.queued.is_empty() || !self.sent.is_empty() || matches!(self.state, State::Ending(_))
    }

    pub(super) fn has_ended(&self, now: Timestamp) -> bool {
        matches!(self.state, State::Ending(deadline) if deadline <= now)
    }

    pub(super) fn acknowledge(&mut self, received: ReceivedReports, now: Timestamp) {
        let before = self.sent.len();
        self.sent.retain(|sent| !received.contains(sent.number));
        self.last_acknowledged = now;
        if self.sent.len() != before && matches!(self.state, State::Silent { .. }) {
            self.state = State::Open;
        }
    }

    /// Appends the frames that are due to `frames`, and the reports that the link gives up to `returned`.
    pub(super) fn poll(
        &mut self,
        timing: Timing,
        now: Timestamp,
        frames: &mut Vec<SumMessage>,
        returned: &mut Vec<Report>,
    ) {
        let has_waited =
            |since: Timestamp, sends: u32| now.saturating_since(since) >= timing.repeat.saturating_mul(sends);
        let is_silent = self.sent.front().is_some_and(|oldest| {
            has_waited(oldest.first.max(self.last_acknowledged), Self::SILENT_AFTER)
                || has_waited(oldest.first, Self::MAX_SENDS)
        });
        if self.has_ended(now) || (is_silent && self.state == State::Open) {
            returned.extend(self.sent.drain(..).flat_map(|sent| sent.reports).chain(std::mem::take(&mut self.queued)));
            if self.state == State::Open {
                self.state = State::Silent { next_probe: now };
            }
        }
        match self.state {
            State::Ending(_) => {}
            State::Silent { next_probe } => {
                // A summer that answers late would soon count as silent again.
                self.sent.retain(|probe| !has_waited(probe.first, Self::SILENT_AFTER - 1));
                if next_probe <= now {
                    self.state = State::Silent { next_probe: now.saturating_add(timing.probe) };
                    frames.push(self.send(Vec::new(), now));
                }
            }
            State::Open => {
                for sent in self.sent.iter_mut().filter(|sent| has_waited(sent.last, 1)) {
                    sent.last = now;
                    frames.push(sent.message(now));
                }
                self.send_queued(now, frames);
            }
        }
    }

    fn send_queued(&mut self, now: Timestamp, frames: &mut Vec<SumMessage>) {
        // Neighbours share the header of their group. A key's admissions stay ahead of its refunds.
        self.queued.sort_by_key(|Report { entry, .. }| (entry.key.scope, entry.kind, entry.quota.map(|own| own.plan)));
        let mut done = 0;
        while done < self.queued.len() && self.span() < ReceivedReports::SPAN {
            let count = SumEntry::fitting(self.queued[done..].iter().map(|report| report.entry));
            frames.push(self.send(self.queued[done..done + count].to_vec(), now));
            done += count;
        }
        self.queued.drain(..done);
        // Otherwise, each link would keep the memory of its longest queue.
        self.queued.shrink_to(2 * self.queued.len());
    }

    fn send(&mut self, reports: Vec<Report>, now: Timestamp) -> SumMessage {
        let sent = Sent { number: self.next_number, reports, first: now, last: now };
        let message = sent.message(now);
        self.next_number = self.next_number.saturating_add(1);
        self.sent.push_back(sent);
        message
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        crdt::{DigestKey, ScopeId, ScopedDigest},
        gossip::{
            tests::{addr, at},
            wire::SumKind,
        },
    };

    use super::*;

    const TIMING: Timing = Timing { repeat: Duration::from_millis(100), probe: Duration::from_secs(1) };

    fn report(kind: SumKind) -> Report {
        let key = ScopedDigest { scope: ScopeId::of(""), digest: DigestKey::PUBLIC.digest(b"ann") };
        Report { entry: SumEntry { key, quota: None, kind, amount: 1, age: Duration::ZERO }, at: at(0), fallback: None }
    }

    /// Returns the numbers of the frames that are due, and how many reports the link gives up.
    fn poll(link: &mut Link, now: u64) -> (Vec<u64>, usize) {
        let mut frames = Vec::new();
        let mut returned = Vec::new();
        link.poll(TIMING, at(now), &mut frames, &mut returned);
        let number =
            |frame| if let SumMessage::Reports(number, _) = frame { number } else { unreachable!("{frame:?}") };
        (frames.into_iter().map(number).collect(), returned.len())
    }

    fn acknowledge(link: &mut Link, number: u64, now: u64) {
        let mut received = ReceivedReports::default();
        received.insert(number);
        link.acknowledge(received, at(now));
    }

    /// Returns a link that has sent this many frames at the time 0, each with one report.
    fn link_with(frames: u64) -> Link {
        let mut link = Link::new(addr(1), at(0));
        for number in 0..frames {
            link.push(report(SumKind::Admitted));
            assert_eq!(poll(&mut link, 0), (vec![number], 0));
        }
        link
    }

    #[test]
    fn frame_is_repeated_until_it_is_acknowledged() {
        let mut link = link_with(2);
        acknowledge(&mut link, 1, 10);
        assert_eq!([99, 100, 199].map(|now| poll(&mut link, now).0), [vec![], vec![0], vec![]]);
        assert!(link.is_delivering());
        acknowledge(&mut link, 0, 199);
        assert_eq!(poll(&mut link, 1_000), (vec![], 0));
        assert!(!link.is_delivering() && !link.is_busy());
    }

    #[test]
    fn frame_has_current_ages_and_admissions_first() {
        let mut link = link_with(0);
        let mut frames = Vec::new();
        [SumKind::Refunded, SumKind::Admitted].into_iter().for_each(|kind| link.push(report(kind)));
        link.poll(TIMING, at(30), &mut frames, &mut Vec::new());
        let aged = |kind| SumEntry { age: Duration::from_millis(30), ..report(kind).entry };
        assert_eq!(frames, [SumMessage::Reports(0, vec![aged(SumKind::Admitted), aged(SumKind::Refunded)])]);
    }

    #[test]
    fn silent_summer_gets_reports_again_after_a_timely_answer() {
        let mut link = link_with(1);
        assert_eq!([299, 300, 500].map(|now| poll(&mut link, now)), [(vec![0], 0), (vec![1], 1), (vec![], 0)]);
        acknowledge(&mut link, 1, 500);
        assert!(!link.accepts_reports());
        assert_eq!(poll(&mut link, 1_300), (vec![2], 0));
        acknowledge(&mut link, 2, 1_310);
        assert!(link.accepts_reports());
    }

    #[test]
    fn frame_that_the_summer_leaves_out_is_given_up() {
        let mut link = link_with(2);
        acknowledge(&mut link, 1, 550);
        assert_eq!([599, 600].map(|now| poll(&mut link, now).1), [0, 1]);
    }

    #[test]
    fn ending_link_returns_the_rest_at_its_first_deadline() {
        let mut link = link_with(2);
        link.push(report(SumKind::Admitted));
        [500, 900].into_iter().for_each(|deadline| link.end_at(at(deadline)));
        acknowledge(&mut link, 0, 10);
        assert_eq!([499, 500].map(|now| poll(&mut link, now)), [(vec![], 0), (vec![], 2)]);
    }

    #[test]
    fn frames_stay_within_the_span_of_an_acknowledgement() {
        let mut link = link_with(ReceivedReports::SPAN);
        link.push(report(SumKind::Admitted));
        assert!(link.is_congested());
        assert_eq!(poll(&mut link, 1), (vec![], 0));
        acknowledge(&mut link, 0, 2);
        assert_eq!(poll(&mut link, 2), (vec![ReceivedReports::SPAN], 0));
    }

    #[test]
    fn levels_leave_half_of_the_queue_to_reports() {
        let mut link = link_with(0);
        for accepts_reports in [true, false] {
            (0..Link::MAX_QUEUED / 2).for_each(|_| link.push(report(SumKind::Level)));
            assert_eq!([link.accepts_levels(), link.accepts_reports()], [false, accepts_reports]);
        }
    }
}

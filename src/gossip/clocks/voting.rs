//! The vote of the members' clocks on the time of this node.
//!
//! Most members' clocks outvote a wrong wall clock. Test: `clock_that_is_seconds_ahead_costs_nothing`.
//! A newcomer with few reports presumes the time of the member that serves its join.
//! Test: `newcomer_has_the_time_of_the_cluster_before_it_has_heard_most_members`.

use crate::{
    bucket::Timestamp,
    table::{Calendar, Offset, Vote},
};

use super::{
    peer_clock::{PeerClock, Reading},
    span::Span,
};

#[derive(Debug, Default)]
pub(crate) struct Voting {
    /// While this node joins, the clocks of the member through which it joins. A newcomer cannot wait for the reports of
    /// most members, so that member, and each member without a report, votes for that member's time.
    presumed: Option<Reading>,
    /// Whether the log says that the host's clock is outvoted.
    has_warned: bool,
}

#[derive(Clone, Copy, Debug)]
struct Ballot {
    clock: Span,
    /// Whether the clock is known not to have jumped.
    is_steady: bool,
}

impl Voting {
    pub(crate) fn presume_time_of(&mut self, member: &PeerClock, calendar: &Calendar) {
        self.presumed = member.reading(calendar.host_offset());
    }

    pub(crate) fn end_presumption(&mut self) {
        self.presumed = None;
    }

    pub(crate) fn vote<'a>(&mut self, peers: impl Iterator<Item = &'a PeerClock>, calendar: &Calendar, now: Timestamp) {
        let [host, present] = [calendar.host_offset(), calendar.offset()];
        let presumed = self.presumed.filter(|presumed| presumed.is_valid(host));
        let unheard = match presumed {
            // A newcomer has no earlier time to protect.
            Some(presumed) => Ballot { clock: presumed.time, is_steady: true },
            None => Ballot { clock: Span::exactly(present), is_steady: false },
        };
        let ballot = |peer: &PeerClock| match peer.reading(host) {
            // In a deploy on a wrong host, a newcomer can join through its outvoted predecessor. The clocks of their
            // host would tie with two right ones, so that member votes with its time too.
            Some(reading) if Some(reading) != presumed => Ballot { clock: reading.host, is_steady: reading.is_steady },
            _ => unheard,
        };
        let mut ballots: Vec<_> = peers.map(ballot).collect();
        // A node that has lost all peers returns to its host's clock, but has no reason to trust it.
        ballots
            .push(Ballot { clock: Span::exactly(host), is_steady: calendar.is_host_steady() && !ballots.is_empty() });
        let time = elect(&mut ballots, host, present);
        let has_witness = time != present && ballots.iter().any(|of| of.is_steady && of.clock.is_near(time));
        calendar.follow_vote(Vote { host, time, has_witness }, now);
        if calendar.is_used() {
            self.log(host, time);
        }
    }

    fn log(&mut self, host: Offset, time: Offset) {
        match [std::mem::replace(&mut self.has_warned, time != host), time != host] {
            [false, true] => tracing::warn!(
                problem = (host.distance(time) > PeerClock::TOLERATED_SKEW).then_some("clock_skew"),
                skew = ?host.distance(time),
                host_is = if host > time { "ahead" } else { "behind" },
                "this host's wall clock differs from those of most members; choosing windows by their time"
            ),
            [true, false] => tracing::info!("choosing windows by this host's wall clock again"),
            _ => {}
        }
    }
}

/// Returns the clock that a node follows after a vote. Until now, it has followed `present`.
fn elect(ballots: &mut [Ballot], host: Offset, present: Offset) -> Offset {
    // With one bound for both ways, a clock near that bound would be outvoted and accepted in turns.
    let tolerance = if present == host { Offset::TOLERANCE } else { Offset::TOLERANCE / 2 };
    let members = ballots.len();
    // More than half of the clocks are at least `earliest`, and more than half are at most `latest`.
    let earliest = ballots.select_nth_unstable_by_key((members - 1) / 2, |of| of.clock.earliest).1.clock.earliest;
    let latest = ballots.select_nth_unstable_by_key(members / 2, |of| of.clock.latest).1.clock.latest;
    // The time changes only as far as a majority demands. So a node keeps the cluster's time when a deploy leaves it
    // with one peer, or among members that have not reported yet.
    let time = Span { earliest, latest }.closest_to(present);
    let allows_host = |clock: Span| clock.closest_to(host).distance(host) <= tolerance;
    // `time` may be wrong by the delay of a report, so the host's clock returns as soon as most members allow it.
    let is_allowed = ballots.iter().filter(|of| allows_host(of.clock)).count() > members / 2;
    if is_allowed || allows_host(Span::exactly(time)) { host } else { time }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns a clock that is this many milliseconds ahead of the true time.
    fn clock(error: i64) -> Offset {
        Offset::of(Duration::from_millis(1_000_000_u64.saturating_add_signed(error)), Timestamp::ZERO)
    }

    #[test]
    fn each_vote_has_its_result() {
        const RIGHT: [i64; 2] = [-1, 1];
        const FAR: [i64; 2] = [-400, 400];
        const AHEAD: [i64; 2] = [2_499, 2_501];
        // The errors of the host, of the present time, of the peers, and of the result.
        let cases: [(_, _, _, &[[i64; 2]], _); 14] = [
            ("within the tolerance", 101, 101, &[RIGHT, RIGHT], 101),
            ("ahead", 102, 102, &[RIGHT, RIGHT], 1),
            ("behind", -102, -102, &[RIGHT, RIGHT], -1),
            ("within the round trip", 450, 450, &[FAR, FAR], 450),
            ("beside a wrong clock", 0, 0, &[RIGHT, AHEAD], 0),
            ("beside two wrong clocks", 0, 0, &[AHEAD, AHEAD], 2_499),
            ("between two wrong clocks", 0, 0, &[AHEAD, [-9_001, -8_999]], 0),
            ("in a pair", 2_500, 2_500, &[RIGHT], 2_500),
            ("in two halves", 2_500, 2_500, &[AHEAD, RIGHT, RIGHT], 2_500),
            ("outvoted, and left in a pair", 2_500, 1, &[RIGHT], 1),
            ("outvoted, and left alone", 2_500, 1, &[], 2_500),
            ("outvoted, and just within the tolerance", 90, 1, &[RIGHT, RIGHT], 1),
            ("outvoted, and well within the tolerance", 40, 1, &[RIGHT, RIGHT], 40),
            ("outvoted, and allowed by slow reports", 0, -400, &[FAR, FAR], 0),
        ];
        for (case, host, present, peers, expected) in cases {
            let spans = peers
                .iter()
                .chain(&[[host; 2]])
                .map(|of| Span { earliest: clock(of[0]), latest: clock(of[1]) })
                .collect::<Vec<_>>();
            let mut ballots: Vec<_> = spans.into_iter().map(|clock| Ballot { clock, is_steady: true }).collect();
            assert_eq!(elect(&mut ballots, clock(host), clock(present)), clock(expected), "{case}");
        }
    }
}

//! Log messages about frames that this node drops.

use std::{net::SocketAddr, time::Duration};

use crate::{bucket::Timestamp, gossip::Drops};

use super::tasks::log;

/// Logs only the first drop for each cause, and the end of the drops, so that invalid frames cannot flood the log.
#[derive(Debug, Default)]
pub(super) struct DropLog {
    from: Option<SocketAddr>,
    /// The counters of dropped frames, as of the last call of [`DropLog::check`].
    seen: Drops,
    episode: Option<Episode>,
}

/// A period during which this node drops frames. It ends after [`DropLog::QUIET_PERIOD`] without a drop.
#[derive(Debug)]
struct Episode {
    before: Drops,
    last_drop: Timestamp,
}

impl Episode {
    /// In a healthy cluster, a few frames arrive before their sender is a member, or after it has left.
    const FRAMES_OF_NON_MEMBERS: u64 = 100;

    /// Returns whether the drops with this cause are worth a warning.
    fn is_notable(&self, drops: &Drops, cause: &str) -> bool {
        let usual = if matches!(cause, "not_a_member" | "unknown_senders") { Self::FRAMES_OF_NON_MEMBERS } else { 0 };
        count(drops, cause).saturating_sub(count(&self.before, cause)) > usual
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// This node has started to drop frames for a new reason. `causes` lists only the new reasons.
    Began { from: Option<SocketAddr>, causes: String },
    /// This node has stopped dropping frames. `causes` lists how many it dropped for each reason.
    Ended { causes: String },
}

impl DropLog {
    const QUIET_PERIOD: Duration = Duration::from_secs(60);

    pub(super) fn note_source(&mut self, from: SocketAddr) {
        self.from = Some(from);
    }

    /// Compares the counters of dropped frames with those of the last call. Returns what to log, if anything.
    pub(super) fn check(&mut self, drops: &Drops, now: Timestamp) -> Option<Report> {
        if *drops != self.seen {
            let seen = std::mem::replace(&mut self.seen, *drops);
            let from = self.from.take();
            let episode = self.episode.get_or_insert(Episode { before: seen, last_drop: now });
            episode.last_drop = now;
            let is_new = |cause: &str| episode.is_notable(drops, cause) && !episode.is_notable(&seen, cause);
            let causes = causes(&episode.before, drops, is_new);
            return (!causes.is_empty()).then_some(Report::Began { from, causes });
        }
        let over = self.episode.take_if(|episode| now.saturating_since(episode.last_drop) >= Self::QUIET_PERIOD)?;
        let causes = causes(&over.before, drops, |cause| over.is_notable(drops, cause));
        (!causes.is_empty()).then_some(Report::Ended { causes })
    }
}

impl Report {
    pub(super) fn log(&self) {
        match self {
            Self::Began { from, causes } => {
                let from = from.map(tracing::field::display);
                log!(warn, from, causes, "dropping gossip frames");
            }
            Self::Ended { causes } => log!(info, causes, "no frames dropped for a minute"),
        }
    }
}

fn count(drops: &Drops, cause: &str) -> u64 {
    drops.by_cause().find(|(name, _)| *name == cause).map_or(0, |(_, count)| count)
}

/// Formats the increase of each drop counter, as in `unsealed 1, unknown_secret 40`. `wanted` filters the causes.
fn causes(before: &Drops, after: &Drops, wanted: impl Fn(&str) -> bool) -> String {
    let counts = before.by_cause().zip(after.by_cause()).filter(|((cause, _), _)| wanted(cause));
    let new = counts.map(|((cause, before), (_, after))| (cause, after.saturating_sub(before)));
    new.filter(|(_, count)| *count != 0).map(|(cause, count)| format!("{cause} {count}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_shows_when_dropping_of_frames_begins_and_ends() {
        let at = |secs| Timestamp::ZERO.saturating_add(Duration::from_secs(secs));
        let from = SocketAddr::from(([10, 0, 0, 3], 7400));
        let mut log = DropLog::default();
        let mut drops = Drops::default();
        assert_eq!(log.check(&drops, at(1)), None);

        log.note_source(from);
        drops.unknown_secret = 2;
        let began = Report::Began { from: Some(from), causes: "unknown_secret 2".to_owned() };
        assert_eq!(log.check(&drops, at(2)), Some(began));
        drops.unknown_secret = 40;
        assert_eq!(log.check(&drops, at(49)), None, "this cause was already reported");
        drops.unsealed = 1;
        let more = Report::Began { from: None, causes: "unsealed 1".to_owned() };
        assert_eq!(log.check(&drops, at(50)), Some(more));
        assert_eq!(log.check(&drops, at(109)), None);
        let ended = Report::Ended { causes: "unsealed 1, unknown_secret 40".to_owned() };
        assert_eq!(log.check(&drops, at(110)), Some(ended));
        assert_eq!(log.check(&drops, at(200)), None);

        drops.unsealed = 2;
        let again = Report::Began { from: None, causes: "unsealed 1".to_owned() };
        assert_eq!(log.check(&drops, at(300)), Some(again));
    }

    #[test]
    fn few_frames_of_joining_and_leaving_nodes_cause_no_warning() {
        let at = |secs| Timestamp::ZERO.saturating_add(Duration::from_secs(secs));
        let mut log = DropLog::default();
        let mut drops = Drops { not_a_member: 100, unknown_senders: 3, ..Drops::default() };
        assert_eq!(log.check(&drops, at(1)), None);
        assert_eq!(log.check(&drops, at(61)), None, "nothing has begun, so nothing ends");

        drops.not_a_member = 200;
        assert_eq!(log.check(&drops, at(62)), None);
        drops.not_a_member = 201;
        let causes = "not_a_member 101".to_owned();
        assert_eq!(log.check(&drops, at(63)), Some(Report::Began { from: None, causes: causes.clone() }));
        assert_eq!(log.check(&drops, at(123)), Some(Report::Ended { causes }));
    }
}

//! Which of a peer's verdicts "down" this node checks before it believes them.
//!
//! A node that is cut off declares all others down, and foca would spread these verdicts when that node returns. A real
//! crash needs no check, because its suspicion has spread seconds earlier.

use std::{collections::BTreeMap, time::Duration};

use foca::State;

use crate::{bucket::Timestamp, crdt::RunId};

#[derive(Debug)]
pub(super) struct Verdicts {
    /// How long a member has to answer after another node has declared it down.
    pub(super) check_time: Duration,
    /// When peers have reported the suspicion of a member that was alive. A returning node sends its suspicions together
    /// with its verdicts, so a suspicion supports a verdict only after half of `check_time`.
    new_suspects: BTreeMap<RunId, Timestamp>,
}

impl Verdicts {
    pub(super) fn new(check_time: Duration) -> Self {
        Self { check_time, new_suspects: BTreeMap::new() }
    }

    /// Records the state that a peer reports of a live member. Returns whether it is a verdict that needs a check.
    pub(super) fn doubts(&mut self, run: RunId, known: State, reported: State, now: Timestamp) -> bool {
        self.new_suspects.retain(|_, since| now.saturating_since(*since) < self.check_time / 2);
        if (known, reported) == (State::Alive, State::Suspect) {
            self.new_suspects.insert(run, now);
        }
        reported == State::Down && (known == State::Alive || self.new_suspects.contains_key(&run))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_needs_a_check_unless_an_earlier_suspicion_supports_it() {
        let (mut verdicts, run, at) =
            (Verdicts::new(Duration::from_secs(1)), RunId::from_raw(1), Timestamp::from_millis);
        assert!(verdicts.doubts(run, State::Alive, State::Down, at(0)));
        assert!(!verdicts.doubts(run, State::Suspect, State::Down, at(0)), "this node's own suspicion");
        assert!(!verdicts.doubts(run, State::Alive, State::Suspect, at(0)));
        assert!(verdicts.doubts(run, State::Suspect, State::Down, at(499)));
        assert!(!verdicts.doubts(run, State::Suspect, State::Down, at(500)));
    }
}

//! Detection of a fork. The child has a copy of a limiter, but none of its threads.
//!
//! The copy must send nothing, because it has the run id and the next nonces of its parent. It must not wait for the
//! threads either, or for a lock that one of them held during the fork.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::gossip::{Problem, ProblemKind};

use super::{Clock, tasks::log};

/// The process in which a limiter has started its threads.
#[derive(Clone, Debug)]
pub(super) struct Process(forkguard::Guard);

impl Process {
    /// Returns the current process. In a child that only makes decisions, `clock` reports the fork.
    pub(super) fn current(clock: &Clock) -> Self {
        let process = Self(forkguard::new());
        clock.report_forks_of(&process);
        process
    }

    /// Returns whether the caller runs in a child of this process, and then warns once. It makes no system call.
    pub(super) fn has_forked(&self) -> bool {
        // It guards no data, so `Relaxed` is enough.
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        // A guard reports each fork only once, so the original must not see it.
        let has_forked = self.0.clone().detected_fork();
        if has_forked && !HAS_WARNED.swap(true, Relaxed) {
            let Problem { kind, description, remedy } = problem();
            log!(warn, problem = kind.as_str(), remedy, "{description}");
        }
        has_forked
    }

    pub(super) fn fork_problem(&self) -> Option<Problem> {
        self.has_forked().then(problem)
    }
}

fn problem() -> Problem {
    Problem::new(
        ProblemKind::NotRunning,
        "the limiter neither shares nor saves its counts, because the process has forked",
        "start the limiter after the fork",
    )
}

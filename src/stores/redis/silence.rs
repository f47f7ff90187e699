//! Detection of a server that has stopped answering, although its connection is still open.
//!
//! Requests that time out suggest a silence. But a slow server misses each short timeout too, callers may always leave
//! earlier, and in a cluster, the answers of other servers hide a silent server. A [`Probe`] covers these three cases.

use std::{pin::pin, sync::Arc, time::Duration};

use ::redis::{Arg, Cmd, RedisResult, Value};
use tokio::time::timeout;

use crate::bucket::Timestamp;

use super::error::{Cause, is_connection_lost, is_server_unavailable};

/// Minimum time without an answer before the connection is replaced. Even a healthy server may not answer for a while,
/// for example when it forks or swaps.
/// It is just below a second, so that a single request with a timeout of one second finds a dead connection.
const MIN_SILENCE: Duration = Duration::from_millis(950);
/// The least time between two probes of a healthy connection.
const MIN_PROBE_GAP: Duration = Duration::from_millis(50);

/// What is at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topology {
    Single,
    Cluster,
}

/// The judge of one connection's silence.
pub(super) struct SilenceDetector {
    topology: Topology,
    /// How long a server may be silent.
    limit: Duration,
    /// Since when neither requests nor probes have had an answer.
    unanswered_since: Option<Timestamp>,
    /// Since when requests have found the servers of a cluster unavailable. The answer to a probe does not clear this
    /// time, because a server that rejects all writes still answers a cluster's probes.
    unavailable_since: Option<Timestamp>,
    /// The time of the last answer to a request or a probe.
    answered_at: Timestamp,
    /// The earliest time of the next probe.
    next_probe: Timestamp,
    /// The time at which a probe last found a server of the cluster silent.
    silent_server_at: Option<Timestamp>,
    /// Whether the newest probe has had an answer.
    is_probe_answered: bool,
}

/// What the link does after a request without an answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AfterRequest {
    Probe,
    Replace,
}

/// What the link does after a probe.
#[derive(Debug)]
pub(super) enum AfterProbe {
    Keep,
    ReplaceSilent,
    ReplaceLost(Cause),
    /// Keep the connection for the other servers of the cluster, until a new connection reaches a successor.
    FindSuccessor,
}

impl SilenceDetector {
    /// `timeout` is the value of [`Builder::timeout`](super::Builder::timeout).
    pub(super) fn new(topology: Topology, timeout: Duration) -> Self {
        Self {
            topology,
            limit: MIN_SILENCE.max(timeout * 2),
            unanswered_since: None,
            unavailable_since: None,
            answered_at: Timestamp::ZERO,
            next_probe: Timestamp::ZERO,
            silent_server_at: None,
            is_probe_answered: false,
        }
    }

    /// Records that the server has answered a request, even if with an error.
    pub(super) fn answered(&mut self, now: Timestamp) {
        self.unanswered_since = None;
        self.unavailable_since = None;
        self.answered_at = now;
    }

    /// Records a request that has waited in vain since `sent_at`.
    pub(super) fn unanswered(&mut self, sent_at: Timestamp, now: Timestamp) -> AfterRequest {
        let since = self.unanswered_since.unwrap_or(match self.topology {
            Topology::Single => sent_at.max(self.answered_at),
            // The wait of one request shows nothing about the other servers.
            Topology::Cluster => now,
        });
        // A silence begins only together with a probe that can disprove it. The next request may come minutes later.
        if now >= self.next_probe {
            self.unanswered_since = Some(since);
        }
        self.verdict(since, now)
    }

    /// Records that a server of the cluster has closed its connection, or accepts no writes.
    pub(super) fn unavailable(&mut self, now: Timestamp) -> AfterRequest {
        let since = *self.unavailable_since.get_or_insert(now);
        self.verdict(since, now)
    }

    fn verdict(&self, failing_since: Timestamp, now: Timestamp) -> AfterRequest {
        if now.saturating_since(failing_since) >= self.limit { AfterRequest::Replace } else { AfterRequest::Probe }
    }

    /// Returns a probe for the server of `key`, unless a probe is running or has just been answered.
    pub(super) fn start_probe(&mut self, key: Option<&str>, now: Timestamp) -> Option<Probe> {
        if now < self.next_probe {
            return None;
        }
        self.next_probe = now.saturating_add(self.limit);
        self.is_probe_answered = false;
        let cmd = match (self.topology, key) {
            // A distant replica answers a `PING`, while its rejections come too late for each caller. So the probe is
            // a write. It deletes nothing, because no key has a space.
            (Topology::Single, Some(key)) => ::redis::cmd("DEL").arg(format!("{key} probe")).clone(),
            _ => Probe::command(self.topology, key),
        };
        Some(Probe { cmd, started_at: now, limit: self.limit })
    }

    /// Records the result of a probe.
    pub(super) fn probed(&mut self, probe: &Probe, result: Probed, now: Timestamp) -> AfterProbe {
        match (result, self.topology) {
            (Probed::Answered, _) => {
                self.unanswered_since = None;
                self.answered_at = now;
                self.is_probe_answered = true;
                // The next dropped call may belong to another server.
                self.next_probe = probe.started_at.saturating_add(MIN_PROBE_GAP);
                AfterProbe::Keep
            }
            (Probed::Silent, Topology::Cluster) => {
                self.silent_server_at = Some(now);
                AfterProbe::FindSuccessor
            }
            (Probed::Unavailable(_), Topology::Cluster) => AfterProbe::FindSuccessor,
            // The probe waits behind other requests, which the server answers.
            (Probed::Silent, Topology::Single) if self.answered_at > probe.started_at => AfterProbe::Keep,
            (Probed::Silent, Topology::Single) => AfterProbe::ReplaceSilent,
            (Probed::Unavailable(cause), Topology::Single) => AfterProbe::ReplaceLost(cause),
        }
    }

    /// Returns whether the server of the last request without an answer has answered a probe, and so is only slow.
    pub(super) fn is_probe_answered(&self) -> bool {
        self.is_probe_answered
    }

    /// Returns whether a probe has just found a server of the cluster silent.
    pub(super) fn has_silent_server(&self, now: Timestamp) -> bool {
        self.silent_server_at.is_some_and(|at| now.saturating_since(at) < self.limit)
    }

    /// Returns whether any probe has found a server of the cluster silent.
    pub(super) fn had_silent_server(&self) -> bool {
        self.silent_server_at.is_some()
    }
}

/// A test of one server. No other timeout may apply to its command, or a slow server would seem silent.
pub(super) struct Probe {
    pub(super) cmd: Cmd,
    started_at: Timestamp,
    limit: Duration,
}

/// The result of a [`Probe`].
pub(super) enum Probed {
    /// Most errors are answers too.
    Answered,
    Silent,
    /// The connection is lost, or the server accepts no writes.
    Unavailable(Cause),
}

impl Probe {
    /// Distinguishes a probe from the `PING` with which a cluster's client tests its own connections.
    const MESSAGE: &[u8] = b"probe";

    /// Returns a command without an effect that goes to the same servers as a request for `key`.
    pub(super) fn command(topology: Topology, key: Option<&str>) -> Cmd {
        let mut cmd = Cmd::new();
        match (topology, key) {
            (Topology::Single, _) => cmd.arg("PING"),
            (Topology::Cluster, Some(key)) => cmd.arg("PTTL").arg(key),
            (Topology::Cluster, None) => cmd.arg("PING").arg(Self::MESSAGE),
        };
        cmd
    }

    /// Returns whether `cmd` is the [command](Self::command) of a probe in a cluster.
    pub(super) fn is_command(cmd: &Cmd) -> bool {
        let mut args = cmd.args_iter();
        matches!(
            (args.next(), args.next()),
            (Some(Arg::Simple(b"PTTL")), _) | (Some(Arg::Simple(b"PING")), Some(Arg::Simple(Self::MESSAGE)))
        )
    }

    /// Waits for the `answer` to the probe's command, for as long as a server may be silent.
    pub(super) async fn wait_for(&self, answer: impl Future<Output = RedisResult<Value>>) -> Probed {
        /// A stall of this process uses up only one step, and so does not look like a silent server.
        const STEPS: u32 = 8;
        let mut answer = pin!(answer);
        for _ in 0..STEPS {
            match timeout(self.limit / STEPS, &mut answer).await {
                Ok(Err(error)) if is_connection_lost(&error) || is_server_unavailable(&error) => {
                    return Probed::Unavailable(Arc::new(error));
                }
                Ok(_) => return Probed::Answered,
                Err(_elapsed) => {}
            }
        }
        Probed::Silent
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use ::redis::ErrorKind;
    use tokio::time::{advance, sleep};

    use super::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_millis(millis)
    }

    fn detector(topology: Topology) -> SilenceDetector {
        SilenceDetector::new(topology, Duration::from_millis(50))
    }

    fn lost() -> Probed {
        Probed::Unavailable(Arc::new(io::Error::from(io::ErrorKind::BrokenPipe)))
    }

    #[test]
    fn timeouts_add_up_to_a_second_or_to_two_timeouts() {
        for (timeout, limit) in [(50, 950), (2_000, 4_000)] {
            let mut silence = SilenceDetector::new(Topology::Single, Duration::from_millis(timeout));
            assert_eq!(silence.unanswered(at(100), at(150)), AfterRequest::Probe);
            assert_eq!(silence.unanswered(at(limit), at(99 + limit)), AfterRequest::Probe);
            assert_eq!(silence.unanswered(at(limit), at(100 + limit)), AfterRequest::Replace);
        }
    }

    #[test]
    fn silence_begins_no_earlier_than_the_last_answer() {
        let mut silence = detector(Topology::Single);
        assert_eq!(silence.unanswered(at(0), at(50)), AfterRequest::Probe);
        silence.answered(at(900));
        assert_eq!(silence.unanswered(at(0), at(1_849)), AfterRequest::Probe);
        assert_eq!(silence.unanswered(at(0), at(1_850)), AfterRequest::Replace);
    }

    #[test]
    fn cluster_is_replaced_only_if_no_server_answers() {
        let mut silence = detector(Topology::Cluster);
        assert_eq!(silence.unanswered(at(0), at(5_000)), AfterRequest::Probe);
        silence.answered(at(5_500));
        assert_eq!(silence.unanswered(at(0), at(6_000)), AfterRequest::Probe);
        assert_eq!(silence.unanswered(at(6_900), at(6_950)), AfterRequest::Replace);
    }

    #[test]
    fn cluster_that_rejects_all_requests_is_replaced_although_it_answers_probes() {
        let mut silence = detector(Topology::Cluster);
        assert_eq!(silence.unavailable(at(5_000)), AfterRequest::Probe);
        silence.answered(at(5_500));
        assert_eq!(silence.unavailable(at(6_000)), AfterRequest::Probe);
        let probe = silence.start_probe(Some("key"), at(6_000)).unwrap();
        assert!(matches!(silence.probed(&probe, Probed::Answered, at(6_001)), AfterProbe::Keep));
        assert_eq!(silence.unavailable(at(6_950)), AfterRequest::Replace);
    }

    #[test]
    fn timeouts_are_no_silence_while_probes_get_answers() {
        for topology in [Topology::Single, Topology::Cluster] {
            let mut silence = detector(topology);
            for start in [0, 500, 1_000, 60_000] {
                assert_eq!(silence.unanswered(at(start), at(start + 5)), AfterRequest::Probe);
                let probe = silence.start_probe(Some("key"), at(start + 5)).unwrap();
                silence.probed(&probe, Probed::Answered, at(start + 15));
                assert_eq!(silence.unanswered(at(start + 20), at(start + 25)), AfterRequest::Probe);
                assert!(silence.start_probe(Some("key"), at(start + 25)).is_none());
            }
        }
    }

    #[test]
    fn probes_neither_overlap_nor_flood_a_server() {
        let mut silence = detector(Topology::Single);
        let probe = silence.start_probe(None, at(100)).unwrap();
        silence.probed(&probe, Probed::Answered, at(101));
        assert!(silence.start_probe(None, at(149)).is_none());
        assert!(silence.start_probe(None, at(150)).is_some());
        assert!(silence.start_probe(None, at(1_099)).is_none());
        assert!(silence.start_probe(None, at(1_100)).is_some(), "the probe's runtime may have ended");
    }

    #[test]
    fn silent_probe_ends_a_connection_unless_it_waits_behind_answered_requests() {
        let after_answer_at = |millis| {
            let mut silence = detector(Topology::Single);
            let probe = silence.start_probe(None, at(100)).unwrap();
            silence.answered(at(millis));
            silence.probed(&probe, Probed::Silent, at(1_050))
        };
        assert!(matches!(after_answer_at(100), AfterProbe::ReplaceSilent));
        assert!(matches!(after_answer_at(101), AfterProbe::Keep));
    }

    #[test]
    fn answers_of_other_servers_hide_no_silent_server() {
        let mut silence = detector(Topology::Cluster);
        let probe = silence.start_probe(Some("key"), at(0)).unwrap();
        silence.answered(at(900));
        assert!(matches!(silence.probed(&probe, Probed::Silent, at(950)), AfterProbe::FindSuccessor));
        assert!(silence.has_silent_server(at(1_899)));
        assert!(!silence.has_silent_server(at(1_900)) && silence.had_silent_server());
    }

    #[test]
    fn lost_connection_is_no_silence() {
        let mut single = detector(Topology::Single);
        let probe = single.start_probe(None, at(0)).unwrap();
        assert!(matches!(single.probed(&probe, lost(), at(1)), AfterProbe::ReplaceLost(_)));
        let mut cluster = detector(Topology::Cluster);
        let probe = cluster.start_probe(None, at(0)).unwrap();
        assert!(matches!(cluster.probed(&probe, lost(), at(1)), AfterProbe::FindSuccessor));
        assert!(!cluster.had_silent_server());
    }

    #[test]
    fn probes_differ_from_the_requests_of_a_cluster_client() {
        for key in [Some("key"), None] {
            assert!(Probe::is_command(&Probe::command(Topology::Cluster, key)), "{key:?}");
        }
        assert!(!Probe::is_command(&::redis::cmd("PING")));
        assert!(!Probe::is_command(::redis::cmd("CLUSTER").arg("SLOTS")));
    }

    #[tokio::test(start_paused = true)]
    async fn probe_outlasts_a_slow_server_and_a_stall_of_the_process() {
        let probe = detector(Topology::Single).start_probe(None, at(0)).unwrap();
        let answer_after = async |millis| {
            sleep(Duration::from_millis(millis)).await;
            Ok(Value::Okay)
        };
        assert!(matches!(probe.wait_for(answer_after(900)).await, Probed::Answered));
        assert!(matches!(probe.wait_for(answer_after(1_000)).await, Probed::Silent));
        let (result, ()) = tokio::join!(biased; probe.wait_for(answer_after(5_500)), advance(Duration::from_secs(5)));
        assert!(matches!(result, Probed::Answered));
    }

    #[tokio::test]
    async fn error_answers_a_probe_unless_the_connection_is_lost() {
        let probe = detector(Topology::Single).start_probe(None, at(0)).unwrap();
        let denied = async { Err((ErrorKind::Extension, "NOPERM").into()) };
        assert!(matches!(probe.wait_for(denied).await, Probed::Answered));
        let closed = async { Err(io::Error::from(io::ErrorKind::BrokenPipe).into()) };
        assert!(matches!(probe.wait_for(closed).await, Probed::Unavailable(_)));
    }
}

//! The task that owns the nodes. It executes commands, and publishes the state of the cluster ten times a second.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use peerlimit::Quota;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, MissedTickBehavior, interval},
};

use crate::{
    command::{Command, Limit, MAX_LOAD, MAX_NODES, Refused},
    fleet::{Fleet, name},
    state::{Happened, NodeState, State},
};

/// How often the cluster state is published.
const TICK: Duration = Duration::from_millis(100);
/// How many past snapshots a newly opened page receives. They must cover the 30 seconds in the charts, plus one second
/// for computing the first rates.
const HISTORY: usize = 320;
/// Maximum number of recent events that are sent to the page.
const HAPPENED: usize = 24;
/// Maximum number of queued commands.
const COMMANDS: usize = 16;

/// A command, and the channel for its result.
type PendingCommand = (Command, oneshot::Sender<Result<(), Refused>>);

/// A handle with which the web server sends commands to the cluster and reads its state.
#[derive(Clone, Debug)]
pub(crate) struct Remote {
    commands: mpsc::Sender<PendingCommand>,
    latest: watch::Receiver<Arc<str>>,
    history: Arc<Mutex<VecDeque<Arc<str>>>>,
}

impl Remote {
    /// Executes a command. Returns `None` if the [`Show`] has ended.
    pub(crate) async fn ask(&self, command: Command) -> Option<Result<(), Refused>> {
        let (sender, answer) = oneshot::channel();
        self.commands.send((command, sender)).await.ok()?;
        answer.await.ok()
    }

    /// Returns the past state snapshots, and a channel for new ones. A slow receiver skips snapshots.
    pub(crate) fn states(&self) -> (Vec<Arc<str>>, watch::Receiver<Arc<str>>) {
        let mut latest = self.latest.clone();
        let history = self.history.lock();
        // The history already contains the latest state, so the receiver should yield only newer states.
        latest.mark_unchanged();
        (history.iter().cloned().collect(), latest)
    }
}

#[derive(Debug)]
pub(crate) struct Show {
    fleet: Fleet,
    quota: Quota,
    loss: u8,
    delay_ms: u8,
    begun: Instant,
    happened: VecDeque<Happened>,
    commands: mpsc::Receiver<PendingCommand>,
    latest: watch::Sender<Arc<str>>,
    history: Arc<Mutex<VecDeque<Arc<str>>>>,
}

impl Show {
    pub(crate) fn new(fleet: Fleet, quota: Quota) -> (Self, Remote) {
        let (commands, asked) = mpsc::channel(COMMANDS);
        let (latest, states) = watch::channel(Arc::from(""));
        let history = Arc::new(Mutex::new(VecDeque::with_capacity(HISTORY)));
        let remote = Remote { commands, latest: states, history: Arc::clone(&history) };
        let (begun, happened) = (Instant::now(), VecDeque::new());
        (Self { fleet, quota, loss: 0, delay_ms: 0, begun, happened, commands: asked, latest, history }, remote)
    }

    /// Runs until `end` completes, then closes the nodes.
    pub(crate) async fn run(mut self, end: impl Future<Output = ()>) -> Result<(), serde_json::Error> {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        tokio::pin!(end);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.publish()?,
                Some((command, answer)) = self.commands.recv() => {
                    let outcome = self.execute(command).await;
                    // Ignore an error: the page may have been closed in the meantime.
                    let _page_closed = answer.send(outcome);
                }
                () = &mut end => break,
            }
        }
        self.fleet.close().await;
        Ok(())
    }

    async fn execute(&mut self, command: Command) -> Result<(), Refused> {
        command.check(self.fleet.nodes.len())?;
        match command {
            Command::Load { node, rate } => {
                let chosen = node.map_or(0..self.fleet.nodes.len(), |node| node - 1..node);
                self.fleet.nodes[chosen].iter().for_each(|node| node.traffic.rate.store(rate, Relaxed));
            }
            Command::Loss { percent } => {
                self.loss = percent;
                self.fleet.network.set_loss(percent);
            }
            Command::Cut { on } if on == self.fleet.network.is_cut() => {}
            Command::Cut { on } => {
                self.fleet.network.set_cut(on);
                self.record(if on { "network cut" } else { "network healed" });
            }
            Command::Delay { ms } => {
                self.delay_ms = ms;
                self.fleet.network.set_delay(Duration::from_millis(ms.into()));
            }
            Command::Limit { kind } if kind == self.fleet.limit() => {}
            Command::Limit { kind } => {
                self.fleet.set_limit(kind);
                self.record(match kind {
                    Limit::Shared => "shared limit",
                    Limit::Exact => "exact limit",
                    Limit::MostlyLocal => "mostly local limit",
                    Limit::Separate => "separate limits",
                });
            }
            Command::Kill { node } if self.is_down(node) => return Err(Refused::IsDown(node)),
            Command::Kill { node } => {
                self.fleet.kill(node - 1).await;
                self.record(&format!("{} killed", name(node - 1)));
            }
            Command::Restart { node } if !self.is_down(node) => return Err(Refused::IsUp(node)),
            Command::Restart { node } => {
                let started = self.fleet.start(node - 1).await;
                self.record_start(node, "restarted", started.map_err(|error| error.to_string()))?;
            }
            Command::Add {} => {
                // The new node gets the same load as the node before it in the list.
                let rate = self.fleet.nodes.last().map_or(0, |node| node.traffic.rate.load(Relaxed));
                let added = self.fleet.add(1, rate).await;
                self.record_start(self.fleet.nodes.len(), "added", added.map_err(|error| error.to_string()))?;
            }
        }
        Ok(())
    }

    fn is_down(&self, node: usize) -> bool {
        self.fleet.nodes[node - 1].limiters().is_none()
    }

    /// Records an event if the node started, or logs the error if it did not.
    fn record_start(&mut self, node: usize, what: &str, outcome: Result<(), String>) -> Result<(), Refused> {
        outcome.map_err(|error| {
            tracing::error!(error, "a node could not be {what}");
            Refused::CannotStart
        })?;
        self.record(&format!("{} {what}", name(node - 1)));
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.begun.elapsed().as_millis().try_into().unwrap_or(u64::MAX)
    }

    /// Records an event, which the page shows.
    fn record(&mut self, text: &str) {
        if self.happened.len() == HAPPENED {
            self.happened.pop_front();
        }
        self.happened.push_back(Happened { at_ms: self.now_ms(), text: text.to_owned() });
    }

    fn publish(&self) -> Result<(), serde_json::Error> {
        let text: Arc<str> = serde_json::to_string(&self.state())?.into();
        let mut history = self.history.lock();
        if history.len() == HISTORY {
            history.pop_front();
        }
        history.push_back(Arc::clone(&text));
        // Send while holding the history lock, so that a new subscriber neither misses this state nor gets it twice.
        self.latest.send_replace(text);
        Ok(())
    }

    fn state(&self) -> State<'_> {
        let nodes = self.fleet.nodes.iter().enumerate();
        State {
            at_ms: self.now_ms(),
            rate: self.quota.count(),
            burst: self.quota.burst_size(),
            central: self.fleet.central.admitted.load(Relaxed),
            limit: self.fleet.limit(),
            cut: self.fleet.network.is_cut(),
            loss: self.loss,
            delay_ms: self.delay_ms,
            max_nodes: MAX_NODES,
            max_load: MAX_LOAD,
            is_debug_build: cfg!(debug_assertions),
            datagrams: self.fleet.network.datagrams(),
            nodes: nodes.map(|(index, _)| self.node_state(index)).collect(),
            happened: &self.happened,
        }
    }

    fn node_state(&self, index: usize) -> NodeState {
        let node = &self.fleet.nodes[index];
        let limiters = node.limiters();
        // Members are identified by the addresses of their relays, which do not change.
        let place = |addr| self.fleet.nodes.iter().position(|other| other.addr == addr);
        let members = limiters.map(|limiters| limiters.shared.members()).unwrap_or_default();
        NodeState {
            node: index + 1,
            name: name(index),
            up: limiters.is_some(),
            ready: limiters.is_some_and(|limiters| limiters.shared.is_ready()),
            side: self.fleet.network.side(index),
            load: node.traffic.rate.load(Relaxed),
            offered: node.traffic.offered.load(Relaxed),
            admitted: node.traffic.admitted.load(Relaxed),
            late: node.traffic.late.load(Relaxed),
            level: limiters.map(|limiters| limiters.level(self.fleet.limit())),
            members: NodeState::members(members, place),
        }
    }
}

//! Batches of ways that share their nodes. Each way has its own scope, because idle nodes take most of the time.

use std::time::Duration;

use peerlimit::{Builder, Clock, Limiter, ManualClock, RateLimiter as _, config::Config};
use tokio::{
    runtime,
    task::{LocalSet, spawn_local},
    time::{Instant, sleep_until},
};

use crate::virtual_net::{Direction, Network, Process, start_date};

use super::{
    calls::{self, Caller},
    handles::{Handles, Stores},
    history::{Key, Step, history},
    outcome::{AmpleCount, Count, Outcome, Seen, Stats},
    settings::{self, SCOPE_LIMIT},
    way::{Entry, Handle, Place, Play, Setup, Way},
};

/// The most ways in named scopes that share their nodes.
const BATCH_SIZE: usize = 40;

// The events of a batch, in virtual time since its start.
const SETTINGS_CHANGE: Duration = Duration::from_millis(1_000);
const OUTAGE_BEGINS: Duration = Duration::from_millis(2_240);
const FIRST_REQUEST: Duration = Duration::from_millis(2_250);
/// After requests that come at once, the counts are read at this time.
const AFTER_BURST: Duration = Duration::from_millis(5_250);

const OUTAGE_LENGTH: Duration = Duration::from_millis(1_200);
/// Gossip delivers each count within this time.
const BETWEEN_REQUESTS: Duration = Duration::from_millis(500);

/// Plays ways of one seed and play, and returns their outcomes.
///
/// A limiter has one default scope, and so serves one way of [`Handle::Limiter`]. A cluster for each would take too
/// long, so some of these ways are left out.
pub fn play_all(mut ways: Vec<Way>, stores: Option<&Stores>) -> Vec<(Way, Outcome)> {
    ways.sort_by_key(|way| way.setup);
    let mut outcomes = Vec::new();
    for batch in ways.chunk_by(|one, other| one.setup == other.setup).flat_map(batches) {
        let mut runtime = runtime::Builder::new_current_thread();
        if batch[0].play.is_in_real_time() {
            runtime.enable_all();
        } else {
            runtime.enable_time().start_paused(true);
        }
        let played = LocalSet::new().block_on(&runtime.build().unwrap(), play_batch(&batch, stores));
        outcomes.extend(batch.into_iter().zip(played));
    }
    outcomes
}

/// Splits ways of one setup into batches. A way in the default scope comes first in its batch.
fn batches(ways: &[Way]) -> Vec<Vec<Way>> {
    let (mut in_default_scope, named): (Vec<Way>, Vec<Way>) =
        ways.iter().partition(|way| way.handle == Handle::Limiter);
    let with_default_scope = |chunk: &[Way]| in_default_scope.pop().into_iter().chain(chunk.to_vec()).collect();
    let mut batches = Vec::from_iter(named.chunks(BATCH_SIZE).map(with_default_scope));
    if !ways[0].play.has_peers() || batches.is_empty() {
        batches.extend(in_default_scope.into_iter().map(|way| vec![way]));
    }
    batches
}

async fn play_batch(ways: &[Way], stores: Option<&Stores>) -> Vec<Outcome> {
    let Way { play, setup, .. } = ways[0];
    let time = Time { play, began: Instant::now() };
    let fleet = Fleet::start(ways).await;
    let services = Vec::from_iter(ways.iter().enumerate().map(|(at, way)| Service::new(*way, at, &fleet, stores)));

    time.reach(SETTINGS_CHANGE).await;
    if setup == Setup::Reload {
        fleet.apply(&file(ways, settings::toml));
    } else if setup == Setup::Both {
        fleet.apply(&file(ways, settings::partial_toml));
    }
    services.iter().for_each(Service::change_rules_and_ban);

    let running = Vec::from_iter(services.into_iter().map(|service| spawn_local(service.play(time))));
    if play == Play::Outage {
        time.reach(OUTAGE_BEGINS).await;
        fleet.network.cut_for(&fleet.hosts[0], Direction::Both, &[OUTAGE_LENGTH]).await;
    }
    let mut outcomes = Vec::new();
    for task in running {
        outcomes.push(task.await.unwrap());
    }
    if play == Play::Started {
        fleet.nodes[0].close().await;
    }
    outcomes
}

/// The time of a batch.
#[derive(Clone, Copy)]
struct Time {
    play: Play,
    began: Instant,
}

impl Time {
    /// Waits until `offset` after the start. In real time, no answer depends on the time, so it only lets the tasks
    /// run that earlier calls have spawned.
    async fn reach(self, offset: Duration) {
        if self.play.is_in_real_time() {
            // The runtime has one thread, which polls its tasks in order.
            tokio::spawn(async {}).await.unwrap();
        } else {
            assert!(self.began.elapsed() <= offset, "the batch is late for its event at {offset:?}");
            sleep_until(self.began + offset).await;
        }
    }
}

/// Returns the name of the scope of the way that has this index in its batch.
fn scope_name(way: &Way, index: usize) -> String {
    if way.handle == Handle::Limiter { String::new() } else { format!("way{index}") }
}

fn file(ways: &[Way], part: fn(&Way, &str) -> String) -> Config {
    let parts = String::from_iter(ways.iter().enumerate().map(|(at, way)| part(way, &scope_name(way, at))));
    Config::from_toml(&format!("bind = '127.0.0.1:0'\n{parts}")).unwrap()
}

/// The nodes of a batch.
struct Fleet {
    nodes: Vec<Limiter>,
    clock: Clock,
    network: Network,
    /// Empty unless the play has peers.
    hosts: Vec<Process>,
}

impl Fleet {
    async fn start(ways: &[Way]) -> Self {
        let Way { play, setup, seed, .. } = ways[0];
        let builder = || -> Builder {
            if setup == Setup::IntoBuilder {
                return file(ways, settings::toml).into_builder().unwrap();
            }
            Limiter::builder(settings::quota(&ways[0], SCOPE_LIMIT)).bind(([127, 0, 0, 1], 0).into())
        };
        let clock = clock(play);
        let network = Network::new(seed);
        let mut hosts = Vec::new();
        let nodes = match setup {
            Setup::Start => vec![file(ways, settings::toml).start().await.unwrap()],
            Setup::StartOnThread => vec![file(ways, settings::toml).start_on_thread().unwrap()],
            _ if play == Play::Started => vec![builder().start().await.unwrap()],
            _ if play.has_peers() => {
                let (nodes, processes) = network.cluster::<3>(builder).await;
                hosts.extend(processes);
                nodes.into()
            }
            _ => vec![builder().start_local_with_clock(clock.clone()).unwrap()],
        };
        let fleet = Self { nodes, clock, network, hosts };
        match setup {
            Setup::Apply => fleet.apply(&file(ways, settings::toml)),
            Setup::Both => fleet.apply(&file(ways, settings::partial_toml)),
            Setup::Reload => fleet.apply(&file(ways, settings::former_toml)),
            _ => {}
        }
        for node in &fleet.nodes {
            node.ready().await;
        }
        fleet
    }

    fn apply(&self, file: &Config) {
        self.nodes.iter().for_each(|node| node.apply(file).unwrap());
    }
}

fn clock(play: Play) -> Clock {
    if play == Play::Started {
        return Clock::system();
    }
    if play.needs_stores() {
        // The clock stands, so no window ends.
        let clock = ManualClock::new();
        clock.set_date(start_date());
        return clock.into();
    }
    Clock::tokio(start_date())
}

/// One way on all nodes of its batch. Each list has one entry for each node.
struct Service {
    way: Way,
    limits: Vec<Handles>,
    callers: Vec<Caller>,
    /// The ample limit on the first node.
    ample: Handles,
}

impl Service {
    fn new(way: Way, index: usize, fleet: &Fleet, stores: Option<&Stores>) -> Self {
        let name = scope_name(&way, index);
        let stores = if way.uses_store { Some(stores.expect("the play needs stores")) } else { None };
        let (mut limits, mut amples, mut callers) = (Vec::new(), Vec::new(), Vec::new());
        for node in &fleet.nodes {
            let scope =
                node.existing_scope(&name).unwrap_or_else(|_| node.scope(&name, settings::quota(&way, SCOPE_LIMIT)));
            match way.setup {
                Setup::Code => settings::set_in_code(&way, &scope),
                Setup::Both => settings::set_rest_in_code(&way, &scope),
                Setup::SetRules => settings::set_former_rules(&way, &scope),
                _ => {}
            }
            let limit = Handles::of_limit(&way, node, &name, stores);
            let ample = Handles::of_ample_limit(&way, node, &name, stores);
            callers.push(calls::caller(way, node.clone(), [limit.clone(), ample.clone()], &fleet.clock));
            limits.push(limit);
            amples.push(ample);
        }
        Self { way, limits, callers, ample: amples.swap_remove(0) }
    }

    fn change_rules_and_ban(&self) {
        let way = &self.way;
        if way.setup == Setup::SetRules {
            self.limits.iter().for_each(|limit| settings::set_in_code(way, &limit.scope));
        }
        if way.feature.has_rules_for_keys() {
            self.limits[0].configured.ban(Key::Banned.name_in_calls(way), settings::ban(way)).unwrap();
        }
    }

    async fn play(self, time: Time) -> Outcome {
        let history = history(&self.way);
        let answers = self.request(&history, time).await;
        let mut outcome = Outcome {
            admitted: answers.iter().filter(|seen| seen.is_admitted).count(),
            ample: self.ample_count(&history, &answers).await,
            answers: if self.way.play.is_burst() { Vec::new() } else { answers },
            ..Outcome::default()
        };
        if self.way.is_bare() {
            self.read_bare_limiter(&mut outcome).await;
        } else {
            self.read_scopes(&mut outcome).await;
        }
        outcome
    }

    /// Makes the requests, and waits until their counts have reached all nodes.
    async fn request(&self, history: &[Step], time: Time) -> Vec<Seen> {
        let request = |step: &Step| self.callers[step.node].request(step);
        let mut answers = Vec::new();
        time.reach(FIRST_REQUEST).await;
        if self.way.play.is_at_once() {
            let tasks = Vec::from_iter(history.iter().map(|step| spawn_local(request(step))));
            for task in tasks {
                answers.push(task.await.unwrap());
            }
            time.reach(AFTER_BURST).await;
        } else {
            for (number, step) in (1..).zip(history) {
                answers.push(request(step).await);
                time.reach(FIRST_REQUEST + BETWEEN_REQUESTS * number).await;
            }
        }
        answers
    }

    async fn read_scopes(&self, outcome: &mut Outcome) {
        for limit in &self.limits {
            for key in Key::ALL {
                let usage = self.usage(limit, key.name_in_calls(&self.way)).await;
                if usage.banned_for.is_some() {
                    outcome.bans.push(key);
                }
                let mut count = Count::from(usage);
                if self.way.play == Play::Bare {
                    // A store's own limiter has only a peek, which shows no debt.
                    count.used = count.used.min(count.limit);
                }
                outcome.counts.push((key, count));
            }
        }
        outcome.stats = Some(self.limits.iter().map(|limit| limit.scope.stats()).fold(Stats::default(), Stats::plus));
    }

    async fn read_bare_limiter(&self, outcome: &mut Outcome) {
        for key in Key::ALL {
            let peek = self.limits[0].erased.peek(&key.bytes(self.way.feature)).await.unwrap();
            let count =
                Count { used: peek.limit - peek.remaining, limit: peek.limit, is_blocked: false, is_exempt: false };
            outcome.counts.push((key, count));
        }
    }

    async fn ample_count(&self, history: &[Step], answers: &[Seen]) -> Option<AmpleCount> {
        // In a layer, the ample limit beside a `Limiter` is another limiter.
        if self.way.place == Place::Alone || (self.way.entry, self.way.handle) == (Entry::Layer, Handle::Limiter) {
            return None;
        }
        let mut used = 0;
        for key in Key::ALL {
            used += self.usage(&self.ample, key.bytes(self.way.feature)).await.used;
        }
        let admitted =
            history.iter().zip(answers).filter(|(_, seen)| seen.is_admitted).map(|(step, _)| step.cost).sum();
        Some(AmpleCount { used, admitted })
    }

    /// Returns the usage in the store, or else in the node's own copy.
    async fn usage(&self, limit: &Handles, key: Vec<u8>) -> peerlimit::Usage {
        if self.way.uses_store { limit.configured.usage(key).await.unwrap() } else { limit.scope.usage(key) }
    }
}

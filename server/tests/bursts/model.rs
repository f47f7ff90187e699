//! Random bursts under random rules. With `--nocapture`, the test prints what the bursts have cost their clients.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use peerlimit::OnTimeout;
use peerlimit_server::decide::{Counting, Verdict};
use peerlimit_testkit::{sim::play_some_or_all, virtual_net::Network};
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus as Random};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    cluster::{Cluster, INSTANCES, settle},
    draw::{Burst, Call, Item},
    judge::{Account, Losses, Trial, is_doomed},
};

const BURSTS_PER_SEED: usize = 4;

/// The number of bursts of each kind, and the sum of their losses.
type Report = BTreeMap<String, (u64, Losses)>;

#[test]
fn limits_count_only_what_they_have_sold() {
    play_all(Links::Fast);
}

#[test]
fn limits_hold_on_slow_links_and_behind_a_proxy_that_fails_open() {
    play_all(Links::Slow);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Links {
    Fast,
    /// A round trip takes longer than Envoy waits, but an exact limit does not time out.
    Slow,
}

fn play_all(links: Links) {
    let report = Mutex::new(Report::new());
    let play_seed = |seed, _| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let faults = runtime.block_on(play(seed, links, &report));
        assert!(faults.is_empty(), "seed {seed}:\n{}", faults.join("\n"));
    };
    // Also prints the report if a seed fails.
    let _printer = Printer(&report);
    play_some_or_all("bursts::model", [20, 200], play_seed);
}

struct Printer<'a>(&'a Mutex<Report>);

impl Drop for Printer<'_> {
    fn drop(&mut self) {
        for (kind, (bursts, losses)) in self.0.lock().unwrap().iter() {
            println!("{kind:32} {bursts:5} bursts: {losses:?}");
        }
    }
}

async fn play(seed: u64, links: Links, report: &Mutex<Report>) -> Vec<String> {
    let mut random = Random::seed_from_u64(seed);
    let items = if links == Links::Slow { Item::draw_for_slow_links(&mut random) } else { Item::draw_all(&mut random) };
    let rules: Vec<_> = items.iter().enumerate().map(|(index, item)| item.text(index)).collect();
    let on_timeout = if random.random() { OnTimeout::Decide } else { OnTimeout::Refuse };
    let network = Network::new(seed);
    let cluster = Cluster::start(&network, &rules, on_timeout).await;
    if links == Links::Slow {
        let delay = [15, 30, 60, 80][random.random_range(0..4)];
        network.set_delay_millis(delay..=delay + 1);
    }

    let mut faults = Vec::new();
    for number in 0..BURSTS_PER_SEED {
        let burst = match links {
            Links::Fast => Burst::draw(number, &items, &mut random),
            Links::Slow if number % 2 == 0 => Burst::draw_race(number, &items, &mut random),
            Links::Slow => Burst::draw_failing_open(number, &items, &mut random),
        };
        let mut accounts = prepare(&cluster, &items, &burst).await;
        let verdicts = send(&cluster, &burst, &mut accounts).await;
        let trial = Trial { items: &items, on_timeout, burst: &burst, accounts: &accounts, verdicts: &verdicts };
        if let Some(fault) = trial.faults().first() {
            let Burst { counting, is_equal, pause, calls, .. } = &burst;
            let calls = format!("{} calls like {:?}", calls.len(), calls[0]);
            faults.push(format!("{fault}\n  {counting:?}, equal: {is_equal}, pause: {pause:?}, {calls}\n  {rules:?}"));
        }
        add(&mut report.lock().unwrap(), links, &trial);
    }
    faults
}

fn add(report: &mut Report, links: Links, trial: &Trial<'_>) {
    let kind = match trial.burst {
        Burst { fails_open: true, .. } => "proxy fails open",
        _ if links == Links::Slow => "slow race",
        _ if trial.is_orderly() => "orderly",
        Burst { is_equal: true, .. } => "equal",
        Burst { calls, .. } if calls.iter().any(|call| call.patience.is_some()) => "callers leave",
        _ => "mixed",
    };
    let (bursts, sum) = report.entry(format!("{:?}, {kind}", trial.burst.counting)).or_default();
    let Losses { permits, excess, refusals, escapes } = trial.losses();
    *bursts += 1;
    sum.permits += permits;
    sum.excess += excess;
    sum.refusals += refusals;
    sum.escapes += escapes;
}

/// Spends what the clients have spent before the burst, and bans the banned ones.
async fn prepare<'a>(cluster: &Cluster, items: &'a [Item], burst: &Burst) -> Vec<Account<'a>> {
    let mut accounts = Vec::new();
    for (index, client) in burst.clients.iter().enumerate() {
        let descriptor = client.descriptor(client.spent);
        if client.spent != 0 {
            assert!(cluster.call(0, std::slice::from_ref(&descriptor), Counting::Admitted).await.unwrap().allowed);
        }
        if client.is_banned {
            cluster.servers[0].ban("d", &descriptor.entries, Duration::from_secs(600)).unwrap();
        }
        let (Item { mode, limits }, before) = (&items[client.item], client.spent);
        let account = |limit| Account { client: index, mode: *mode, limit, before, peak: before, after: before };
        accounts.extend(limits.iter().map(account));
    }
    settle().await;
    accounts
}

/// Sends the calls, and completes the accounts.
async fn send(cluster: &Cluster, burst: &Burst, accounts: &mut [Account<'_>]) -> Vec<Option<Verdict>> {
    let mut copies = Vec::new();
    for (index, account) in accounts.iter().enumerate() {
        for instance in 0..INSTANCES {
            let counts = cluster.counts(instance, &burst.clients[account.client].descriptor(1)).await;
            copies.push((index, counts.into_iter().find(|count| account.limit.is(count.limit())).unwrap()));
        }
    }

    burst.pause.inspect(|time| cluster.pause_peers(*time));
    let calls: Vec<_> = burst.calls.iter().map(|call| start(cluster, burst, call)).collect();
    while is_doomed(burst, accounts) && !calls.iter().all(JoinHandle::is_finished) {
        sleep(Duration::from_millis(1)).await;
        for (index, copy) in &copies {
            accounts[*index].peak = accounts[*index].peak.max(copy.local_usage().used);
        }
    }
    let mut verdicts = Vec::new();
    for call in calls {
        verdicts.push(call.await.unwrap());
    }

    sleep(burst.pause.unwrap_or_default()).await;
    settle().await;
    for (index, copy) in copies.iter().step_by(INSTANCES) {
        accounts[*index].after = copy.usage().await.used;
    }
    verdicts
}

fn start(cluster: &Cluster, burst: &Burst, call: &Call) -> JoinHandle<Option<Verdict>> {
    let server = Arc::clone(&cluster.servers[call.instance]);
    let descriptors: Vec<_> =
        call.costs.iter().map(|(client, cost)| burst.clients[*client].descriptor(*cost)).collect();
    let (counting, Call { delay, patience, .. }) = (burst.counting, call.clone());
    cluster.processes[call.instance].spawn(async move {
        sleep(delay).await;
        let deciding = server.decide("d", &descriptors, 1, counting);
        Some(timeout(patience.unwrap_or(Duration::from_secs(60)), deciding).await.ok()?.unwrap())
    })
}

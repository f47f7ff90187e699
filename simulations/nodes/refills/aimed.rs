//! Generated runs, in which many keys spend their bursts at the critical moment of an event.

use std::time::Duration;

use peerlimit::PartitionPolicy;
use peerlimit_testkit::sim::play_some_or_all;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::{task::JoinSet, time::sleep};

use crate::nodes::shop::in_virtual_time;

use super::{
    judge::{Answer, BURST, LateWithdrawals},
    service::{Service, Setup, millis},
};

use Event::{Crash, Cut, Deploy, Join, Leave, Pause};

/// The critical moment of a pause or a cut is its end, and that of any other event its beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Pause,
    Cut,
    Join,
    Leave,
    Crash,
    Deploy,
}

/// The events of a run, in the order of their critical moments. A limit that fails closed promises nothing if a cut begins
/// while the members change, or if two nodes crash.
const STORIES: [&[Event]; 17] = [
    &[Pause],
    &[Cut],
    &[Join],
    &[Leave],
    &[Crash],
    &[Deploy],
    &[Pause, Pause],
    &[Pause, Join],
    &[Pause, Leave],
    &[Pause, Crash],
    &[Cut, Join],
    &[Cut, Leave],
    &[Cut, Crash],
    &[Join, Join],
    &[Join, Leave],
    &[Join, Crash],
    &[Leave, Leave],
];

/// The time between two steps of a deploy.
const STEP: Duration = millis(300);
/// The clients that stay within their rate have the keys from this one on.
const FIRST_OBEDIENT: u64 = 1 << 20;
const OBEDIENT_COSTS: [u64; 4] = [5, 10, 25, 75];

#[derive(Clone, Copy, Debug)]
struct Run {
    story: &'static [Event],
    setup: Setup,
    loss: f64,
    keys: u64,
    /// The length of a pause or a cut.
    outage: Duration,
    /// The time from the start to the first critical moment.
    aim: Duration,
    /// The time from the first critical moment to the second.
    lag: Duration,
    /// How long after a critical moment the calls that aim at it arrive.
    spread: Duration,
}

fn one_of<T: Copy>(rng: &mut StdRng, values: &[T]) -> T {
    *values.choose(rng).expect("there are values")
}

fn up_to(rng: &mut StdRng, longest: Duration) -> Duration {
    millis(rng.random_range(0..=longest.as_millis() as u64))
}

impl Run {
    fn draw(seed: u64, rng: &mut StdRng) -> Self {
        let story = STORIES[seed as usize % STORIES.len()];
        let setup = Setup {
            nodes: rng.random_range(4..=5),
            refill_time: Duration::from_secs(one_of(rng, &[1, 1, 2, 2, 5, 10, 30, 60, 120])),
            delay: one_of(rng, &[1, 2, 6]),
            on_partition: if rng.random_ratio(1, 4) { PartitionPolicy::Majority } else { PartitionPolicy::default() },
        };
        let longest_outage = if story.contains(&Cut) { 2_500 } else { 4_000 };
        let run = Self {
            story,
            setup,
            loss: one_of(rng, &[0.0, 0.0, 0.01, 0.05, 0.1]),
            keys: one_of(rng, &[150, 300]),
            outage: millis(one_of(rng, &[300, 900, 1_300, 2_000, 2_500, longest_outage])),
            aim: millis(rng.random_range(4_500..5_500)),
            lag: millis(one_of(rng, &[0, 3, 10, 30, 100, 260, 600])),
            spread: millis(one_of(rng, &[8, 20, 60, 300]) * setup.delay.div_ceil(2)),
        };
        if story.contains(&Cut) && rng.random() {
            // The cut outlasts the refill time, and the calls go on until the next exchange, which a second event follows.
            let setup = Setup { refill_time: millis(2_000), ..setup };
            return Self { setup, keys: 600, outage: millis(2_500), lag: millis(600), spread: millis(300), ..run };
        }
        run
    }

    /// Returns the time from the start until the clients stop. The keys of a crashed node move only after some seconds.
    fn length(&self) -> Duration {
        self.aim + if self.story.contains(&Crash) { millis(8_000) } else { millis(5_000) }
    }

    /// Returns whether an obedient client can miss its permits, because a node has charged some of them too late. A node
    /// does not notice a pause of up to 1.2 s, and dates the updates of that time at its end.
    fn may_date_too_late(&self, cost: u64) -> bool {
        let spent_in_pause = 0.8 * BURST as f64 * self.outage.div_duration_f64(self.setup.refill_time);
        self.story.contains(&Pause) && self.outage <= millis(1_200) && cost as f64 + spent_in_pause > BURST as f64
    }

    fn draw_critical_moment(&self, rng: &mut StdRng) -> Duration {
        if self.story == [Deploy] {
            let join = millis(10 * self.setup.delay);
            return self.aim + (join + STEP * 2) * rng.random_range(0..self.setup.nodes as u32);
        }
        self.aim + self.lag * rng.random_range(0..self.story.len() as u32)
    }
}

async fn happen(service: Service, run: Run, event: Event, moment: Duration, victim: usize) {
    sleep(if matches!(event, Pause | Cut) { moment - run.outage } else { moment }).await;
    match event {
        Pause => {
            let node = service.take(victim);
            node.process.pause_for(run.outage).await;
            service.put_back(node);
        }
        Cut => {
            let node = service.take(victim);
            service.net.partition(&[&node.process]);
            sleep(run.outage).await;
            service.net.heal();
            service.put_back(node);
        }
        Join => _ = service.join().await,
        Leave => service.take(victim).leave(),
        Crash => service.take(victim).process.kill(),
        Deploy => {
            for _ in 0..run.setup.nodes {
                service.join().await.limiter.ready().await;
                sleep(STEP).await;
                service.take(0).leave();
                sleep(STEP).await;
            }
        }
    }
}

/// Spends a part of the burst before a critical moment, and more just after it. Then takes all that refills.
async fn greedy_client(service: Service, run: Run, key: u64, mut rng: StdRng) {
    let end = service.now() + run.length();
    let lead = millis(20) + up_to(&mut rng, run.setup.refill_time.min(millis(4_000)) / 4);
    sleep(run.draw_critical_moment(&mut rng) - lead).await;
    if rng.random_ratio(3, 4) {
        service.call(key, one_of(&mut rng, &[10, 30, 50]));
    }
    sleep(lead).await;
    for _ in 0..2 {
        sleep(up_to(&mut rng, run.spread)).await;
        service.call(key, 24);
    }
    while service.now() < end {
        sleep(millis(100) + up_to(&mut rng, millis(1_500))).await;
        service.drain(key).await;
    }
}

/// Uses 80 % of the rate, in calls of one cost.
async fn obedient_client(service: Service, run: Run, key: u64, mut rng: StdRng) {
    let end = service.now() + run.length();
    let cost = OBEDIENT_COSTS[key as usize % OBEDIENT_COSTS.len()];
    let period = run.setup.refill_time * cost as u32 / (BURST as u32 * 8 / 10);
    let mut wait = up_to(&mut rng, period.min(run.aim));
    while service.now() + wait < end {
        sleep(wait).await;
        service.ask(key, cost).await;
        wait = period;
    }
}

async fn play(seed: u64) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let run = Run::draw(seed, rng);
    let service = Service::start(seed, run.setup).await;
    service.net.set_loss(run.loss);
    let critical = service.now() + run.aim;

    let mut tasks = JoinSet::new();
    for (index, event) in (0..).zip(run.story) {
        tasks.spawn(happen(service.clone(), run, *event, run.aim + run.lag * index, rng.random_range(0..3)));
    }
    for key in 0..run.keys {
        tasks.spawn(greedy_client(service.clone(), run, key, StdRng::from_rng(rng)));
    }
    for key in FIRST_OBEDIENT..FIRST_OBEDIENT + 16 {
        tasks.spawn(obedient_client(service.clone(), run, key, StdRng::from_rng(rng)));
    }
    tasks.join_all().await;

    let context = format!("seed {seed}, with its critical moment at {critical:?}: {run:?}");
    service.assert_no_excess(LateWithdrawals::Allowed, &context);
    if run.loss == 0.0 && !run.story.contains(&Cut) {
        for (key, calls) in service.calls().split_off(&FIRST_OBEDIENT) {
            let first_refusal = calls.iter().find(|call| call.answer != Answer::Admitted);
            let is_wrong =
                first_refusal.is_some_and(|call| call.answer == Answer::OverQuota && !run.may_date_too_late(call.cost));
            assert!(!is_wrong, "{context}\nthe obedient key {key} is refused: {first_refusal:?}");
        }
    }
}

#[test]
fn greedy_clients_get_only_the_rate_and_obedient_ones_are_not_refused() {
    play_some_or_all("refills::aimed", [34, 340], |seed, _| in_virtual_time(play(seed)));
}

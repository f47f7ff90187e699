//! Random rules, and random bursts under them.

use std::time::Duration;

use peerlimit_server::{decide::Counting, limit::Unit, proto::Descriptor};
use rand::{
    RngExt as _,
    rngs::Xoshiro256PlusPlus as Random,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use super::cluster::INSTANCES;
use crate::support::descriptor;

/// No window of these units ends during a run, and no bucket refills a permit.
const UNITS: [Unit; 4] = [Unit::Hour, Unit::Day, Unit::Week, Unit::Month];
const COUNTINGS: [Counting; 3] = [Counting::Every, Counting::AdmittedOrOver, Counting::Admitted];

fn pick<T: Copy>(random: &mut Random, items: &[T]) -> T {
    *items.choose(random).unwrap()
}

#[derive(Clone, Debug)]
pub(super) struct Limit {
    pub(super) unit: Unit,
    pub(super) is_bucket: bool,
    /// The fields that choose the kind of a window.
    window: &'static str,
    exact: &'static str,
    pub(super) size: u64,
    pub(super) has_debt: bool,
}

impl Limit {
    pub(super) fn is_exact(&self) -> bool {
        self.exact != "false"
    }

    /// Returns whether each call takes a round trip to the owner.
    pub(super) fn asks_owner(&self) -> bool {
        self.exact == "true"
    }

    /// Returns whether this is the server's `limit`. A list has one bucket and one window for each unit at most.
    pub(super) fn is(&self, limit: peerlimit_server::limit::Limit) -> bool {
        (self.unit, self.is_bucket) == (limit.unit, limit.burst.is_some())
    }

    fn text(&self) -> String {
        let Self { unit, window, exact, size, has_debt, .. } = self;
        let numbers = if self.is_bucket {
            format!("requests_per_unit: {}, burst: {size}", unit.seconds() / 3_600)
        } else {
            format!("{window} requests_per_unit: {size}")
        };
        format!("{{unit: {}, {numbers}, exact: {exact}, debt: {has_debt}}}", unit.name())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Enforced,
    Shadow,
    Quota,
}

/// An item of the rule file. Its key is `k`, followed by its index.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) mode: Mode,
    pub(super) limits: Vec<Limit>,
}

impl Item {
    pub(super) fn draw_all(random: &mut Random) -> Vec<Self> {
        let has_quotas = random.random_bool(0.15);
        let mode = |random: &mut Random| match random.random_range(0..10) {
            0 => Mode::Shadow,
            1..7 if has_quotas => Mode::Quota,
            _ => Mode::Enforced,
        };
        (0..pick(random, &[1, 2, 2, 3, 3])).map(|_| Self::draw(mode(random), random)).collect()
    }

    /// Like [`Self::draw_all`], but a third of the files have two exact limits, and another third have a list with a short
    /// approximate limit and a long exact one.
    pub(super) fn draw_for_slow_links(random: &mut Random) -> Vec<Self> {
        let limit = |random: &mut Random| Limit { has_debt: false, ..Self::draw(Mode::Quota, random).limits.remove(0) };
        let item = |limits| Self { mode: Mode::Enforced, limits };
        let [first, second] = [limit(random), limit(random)];
        match random.random_range(0..3) {
            0 => Self::draw_all(random),
            1 => [first, second].map(|limit| item(vec![Limit { exact: "true", ..limit }])).into(),
            _ => {
                let long = Limit { unit: Unit::Month, exact: "true", size: first.size + 50, ..second };
                vec![item(vec![Limit { unit: Unit::Hour, exact: "false", ..first }, long])]
            }
        }
    }

    fn draw(mode: Mode, random: &mut Random) -> Self {
        let mut kinds: Vec<_> = UNITS.iter().flat_map(|unit| [(*unit, false), (*unit, true)]).collect();
        kinds.shuffle(random);
        kinds.truncate(if mode == Mode::Quota { 1 } else { pick(random, &[1, 1, 2, 3]) });
        let limit = |(unit, is_bucket)| {
            let largest = pick(random, &[10, 40, 150]);
            Limit {
                unit,
                is_bucket,
                window: pick(random, &["", "", "window: sliding,", "start: 2027-01-15T00:00:00Z,"]),
                exact: pick(random, &["false", "false", "true", "true", "mostly_local"]),
                size: random.random_range(1..=largest),
                has_debt: random.random_bool(0.07),
            }
        };
        Self { mode, limits: kinds.into_iter().map(limit).collect() }
    }

    pub(super) fn text(&self, index: usize) -> String {
        let limits = self.limits.iter().map(Limit::text).collect::<Vec<_>>().join(", ");
        match self.mode {
            Mode::Enforced => format!("{{key: k{index}, rate_limit: [{limits}]}}"),
            Mode::Shadow => format!("{{key: k{index}, shadow_mode: true, rate_limit: [{limits}]}}"),
            Mode::Quota => format!("{{key: k{index}, quota_mode: true, rate_limit: {limits}}}"),
        }
    }
}

/// A descriptor of a burst.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) item: usize,
    value: String,
    /// What it has spent before the burst.
    pub(super) spent: u64,
    pub(super) is_banned: bool,
}

impl Client {
    /// Returns one client for each item, with room for at most so many permits.
    fn for_each(number: usize, items: &[Item], room: u64) -> Vec<Self> {
        let client = |(item, Item { limits, .. }): (usize, &Item)| {
            let spent = limits.iter().map(|limit| limit.size).min().unwrap().saturating_sub(room);
            Self { item, value: number.to_string(), spent, is_banned: false }
        };
        items.iter().enumerate().map(client).collect()
    }

    pub(super) fn descriptor(&self, cost: u64) -> Descriptor {
        Descriptor { hits_addend: Some(cost), ..descriptor(&format!("k{}={}", self.item, self.value)) }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) instance: usize,
    /// The index of each descriptor's client, and its cost.
    pub(super) costs: Vec<(usize, u64)>,
    pub(super) delay: Duration,
    /// How long the caller waits, unless it waits for the answer.
    pub(super) patience: Option<Duration>,
}

impl Call {
    /// Returns a call that costs one permit for each client of [`Client::for_each`].
    fn of_all(items: &[Item]) -> Self {
        let costs = (0..items.len()).map(|client| (client, 1)).collect();
        Self { instance: 0, costs, delay: Duration::ZERO, patience: None }
    }

    pub(super) fn cost_for(&self, client: usize) -> Option<u64> {
        self.costs.iter().find(|(other, _)| *other == client).map(|(_, cost)| *cost)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Burst {
    pub(super) counting: Counting,
    pub(super) clients: Vec<Client>,
    pub(super) calls: Vec<Call>,
    /// Whether all calls have the same descriptors, come at once, and wait for their answers.
    pub(super) is_equal: bool,
    /// How long the peers of the first instance pause. It is well below the timeout.
    pub(super) pause: Option<Duration>,
    /// Whether the callers are a proxy that admits a request if it gets no answer in time.
    pub(super) fails_open: bool,
}

impl Burst {
    /// Draws a burst whose descriptors have values of their own, which begin with `number`.
    pub(super) fn draw(number: usize, items: &[Item], random: &mut Random) -> Self {
        let is_equal = random.random_bool(0.6);
        let pause = random.random_bool(0.3).then(|| Duration::from_millis(random.random_range(5..=100)));
        let mut clients = Vec::new();
        for (item, Item { limits, .. }) in items.iter().enumerate() {
            let size = limits.iter().map(|limit| limit.size).min().unwrap();
            for user in 0..if is_equal { 1 } else { pick(random, &[1, 1, 2, 4]) } {
                let part = random.random_range(0..=size);
                let spent = pick(random, &[0, 0, 0, 0, part, part, part, size]);
                clients.push(Client {
                    item,
                    value: format!("{number}-{user}"),
                    spent,
                    is_banned: random.random_bool(0.03),
                });
            }
        }

        let mut order: Vec<_> = (0..items.len()).map(|item| (item, pick(random, &[1, 1, 1, 2, 3, 7]))).collect();
        order.shuffle(random);
        let [has_any_order, has_any_cost, is_spread, has_leavers] =
            [0.3, 0.3, 0.5, 0.3].map(|chance| !is_equal && random.random_bool(chance));
        let mut calls = Vec::new();
        for number in 0..random.random_range(1..=48) {
            if has_any_order {
                order.shuffle(random);
            }
            let mut costs = Vec::new();
            for (item, cost) in &order {
                let users: Vec<_> = (0..clients.len()).filter(|client| clients[*client].item == *item).collect();
                costs.push((pick(random, &users), if has_any_cost { random.random_range(1..=7) } else { *cost }));
            }
            let leaves = has_leavers && random.random_bool(0.3);
            calls.push(Call {
                // The calls to a paused instance would begin after the others.
                instance: if is_equal && pause.is_some() { 0 } else { number % INSTANCES },
                costs,
                delay: Duration::from_millis(if is_spread { random.random_range(0..30) } else { 0 }),
                patience: leaves.then(|| Duration::from_millis(random.random_range(0..10))),
            });
        }
        Self { counting: pick(random, &COUNTINGS), clients, calls, is_equal, pause, fails_open: false }
    }

    /// Draws one call for each instance, which all compete for the last permit of each descriptor.
    pub(super) fn draw_race(number: usize, items: &[Item], random: &mut Random) -> Self {
        let calls = (0..INSTANCES).map(|instance| Call { instance, ..Call::of_all(items) }).collect();
        let counting = if random.random() { Counting::Every } else { pick(random, &COUNTINGS) };
        let clients = Client::for_each(number, items, 1);
        Self { counting, clients, calls, is_equal: true, pause: None, fails_open: false }
    }

    /// Draws calls in turn, from a proxy that fails open after Envoy's default timeout.
    pub(super) fn draw_failing_open(number: usize, items: &[Item], random: &mut Random) -> Self {
        let patience = Duration::from_millis(20);
        let call = |turn: u32| Call {
            instance: turn as usize % INSTANCES,
            delay: 2 * patience * turn,
            patience: Some(patience),
            ..Call::of_all(items)
        };
        let clients = Client::for_each(number, items, random.random_range(1..=10));
        let calls = (0..20).map(call).collect();
        Self { counting: pick(random, &COUNTINGS), clients, calls, is_equal: false, pause: None, fails_open: true }
    }
}

//! One burst that is aimed at an event: its key belongs to the node that the event hits.

use std::{ops::Range, time::Duration};

use rand::seq::IndexedRandom as _;

use super::service::{Case, Change, KEYS, QUOTA, Service, millis};

/// What a burst meets. Lengths are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Nothing,
    Join,
    /// The time after a join in which discovery has listed only one member.
    AfterJoinBySeed,
    Leave,
    Crash,
    /// The time between a crash and its detection.
    DeadOwner,
    Pause(u64),
    EndOfPause(u64),
    Cut(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// 250 requests reach random nodes within 10 ms.
    Burst,
    /// Each node gets 25 requests for 4 permits at one instant.
    Batch,
    /// Each node gets one request for the whole quota at one instant.
    Single,
}

#[derive(Clone, Copy, Debug)]
pub struct Aim {
    pub target: Target,
    pub shape: Shape,
    /// Whether other keys get 200 honest requests a second.
    pub is_busy: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Hit {
    /// The permits that the burst has got.
    pub admitted: u64,
    pub honest_refusals: u64,
    pub longest_wait: Duration,
    /// The sum of that counter over all nodes.
    pub owner_timeouts: u64,
}

/// The millisecond in which the event begins.
const EVENT_AT: u64 = 300;

impl Target {
    /// Returns the milliseconds in which a burst may begin, at this delay of the network.
    fn moments(self, delay: u64) -> Range<u64> {
        let around = |at: u64| at - 4 - 2 * delay..at + 3 * delay;
        match self {
            Self::Nothing | Self::Leave | Self::Crash => around(EVENT_AT),
            Self::Join => EVENT_AT..EVENT_AT + 14 * delay,
            Self::AfterJoinBySeed => EVENT_AT + 20 * delay..EVENT_AT + 20 * delay + 300,
            Self::DeadOwner => EVENT_AT..EVENT_AT + 4_000,
            Self::EndOfPause(length) => around(EVENT_AT + length),
            // After ten seconds, each side has declared the other down.
            Self::Pause(length) | Self::Cut(length) => EVENT_AT..EVENT_AT + length.min(10_000),
        }
    }

    fn play(self, service: &mut impl Service, victim: usize, at: u64) {
        match (self, at.checked_sub(EVENT_AT)) {
            (Self::Join, Some(0)) => service.change(victim, Change::Join),
            (Self::AfterJoinBySeed, Some(0)) => service.change(victim, Change::JoinBySeed),
            (Self::Leave, Some(0)) => service.change(victim, Change::Leave),
            (Self::Crash | Self::DeadOwner, Some(0)) => service.change(victim, Change::Crash),
            (Self::Pause(_) | Self::EndOfPause(_), Some(0)) => service.change(victim, Change::Pause),
            (Self::Pause(length) | Self::EndOfPause(length), Some(since)) if since == length => {
                service.change(victim, Change::Resume);
            }
            (Self::Cut(length), Some(0)) => service.change(victim, Change::CutOff(millis(length))),
            _ => {}
        }
    }
}

impl Aim {
    /// Plays one burst for each seed. Their beginnings are spread evenly over the target.
    pub fn hits<S: Service>(self, case: Case, seeds: Range<u64>) -> impl Iterator<Item = Hit> {
        let Range { start, end } = self.target.moments(case.delay.as_millis() as u64);
        let count = seeds.end - seeds.start;
        (0..).zip(seeds).map(move |(place, seed)| self.hit::<S>(case, seed, start + (end - start) * place / count))
    }

    fn hit<S: Service>(self, case: Case, seed: u64, begins: u64) -> Hit {
        let mut service = S::start(case, seed, &format!("{QUOTA} per fixed 1h"));
        let is_join = matches!(self.target, Target::Join | Target::AfterJoinBySeed);
        let victim = if is_join { case.nodes } else { 0 };
        let mut key = "";
        for at in 0..begins + 600 {
            self.target.play(&mut service, victim, at);
            // A newcomer has no keys before it starts.
            if at == if is_join { EVENT_AT } else { 0 } {
                key = service.key_of(victim);
            }
            let is_honest_due = self.is_busy && at % 5 == 0;
            if is_honest_due || (begins..begins + 10).contains(&at) {
                let mut nodes = service.serving();
                nodes.retain(|node| self.target != Target::Leave || *node != victim);
                self.shape.send(&mut service, &nodes, key, at.checked_sub(begins));
                if is_honest_due {
                    let honest = KEYS[KEYS.len() / 2..].choose(service.rng()).expect("a key");
                    service.request(&nodes, honest, 1);
                }
            }
            service.run_for(millis(1));
            if at >= begins + 10 && !service.has_open_calls() {
                break;
            }
        }
        let mut hit = Hit { owner_timeouts: service.owner_timeouts(), ..Hit::default() };
        for answer in service.take_answers() {
            match (answer.key == key, answer.allowed) {
                (true, true) => hit.admitted += self.shape.cost(),
                (false, false) => hit.honest_refusals += 1,
                _ => {}
            }
            // The callers of a paused node are paused too.
            if answer.node != victim || !matches!(self.target, Target::Pause(_) | Target::EndOfPause(_)) {
                hit.longest_wait = hit.longest_wait.max(answer.waited);
            }
        }
        hit
    }
}

impl Shape {
    fn cost(self) -> u64 {
        match self {
            Self::Burst => 1,
            Self::Batch => 4,
            Self::Single => QUOTA,
        }
    }

    /// Sends the requests that are due this many milliseconds after the beginning.
    fn send(self, service: &mut impl Service, nodes: &[usize], key: &'static str, since: Option<u64>) {
        match (self, since) {
            (Self::Burst, Some(0..10)) => (0..25).for_each(|_| service.request(nodes, key, self.cost())),
            (Self::Batch, Some(0)) => {
                nodes.iter().for_each(|node| service.request_together(*node, &[(key, self.cost()); 25]));
            }
            (Self::Single, Some(0)) => nodes.iter().for_each(|node| service.request(&[*node], key, self.cost())),
            _ => {}
        }
    }
}

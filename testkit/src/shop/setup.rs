//! What a seed draws.

use std::time::Duration;

use peerlimit::{Configured, OnTimeout, PartitionPolicy, Quota, Scope, Window};
use rand::{RngExt as _, seq::IndexedRandom as _};

use crate::{streams::yearly, virtual_net::IN_1970};

use super::{Random, millis, streams::LIMITS};

/// The milliseconds by which a wrong wall clock is ahead.
pub(super) const CLOCK_ERRORS: [i64; 8] =
    [2_500, -2_500, 40_000, -40_000, -300_000, 32_400_000, 365 * 86_400_000, IN_1970];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// Three nodes and one short event, for a build without optimisation.
    Brief,
    Full,
}

/// Where a limit has its counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    MostlyLocal,
    Approximate,
    Exact,
    FailClosed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// A new node replaces an old one.
    Deploy,
    /// Like `Deploy`, but the old node closes with its streams open.
    Close,
    /// Like `Close`, a moment after a `Crash` of another node.
    CloseAfterCrash,
    /// Each node loads rules that rename the plans for tokens.
    Reload,
    /// A pause that only the neighbour's timeout notices.
    Hiccup,
    /// A pause beyond half of the timeout. Requests queue at the node.
    Pause,
    /// A pause of only the node's own thread. Its callers go on.
    Stall,
    /// A node is killed or its host vanishes, and a new node starts.
    Crash,
    /// A `Crash` of a node that gets no requests, while only streams are running.
    IdleCrash,
    /// A node is cut off for up to three seconds, which must not expel it. Any cut may drop only one direction.
    ShortCut,
    /// Three short cuts, half a second apart.
    Flapping,
    /// A node is cut off until it is declared down.
    LongCut,
    Loss,
    /// A wall clock is set wrong. It is corrected some seconds after its node was outvoted.
    Step,
    /// A deploy whose new node has a wrong wall clock for some seconds.
    WrongBoot,
    /// A virtual machine is frozen for up to 12 seconds, and its monotonic clock with it. Its wall clock is corrected
    /// before it resumes.
    Freeze,
    /// Like `Freeze`, but the wall clock is corrected only later. To the node, that is a step.
    LateThaw,
    /// All nodes are closed, and others start from their snapshots. These create their scopes up to three seconds late.
    /// A host with a wrong clock gets its own snapshot, and runs alone at first.
    Restart,
    /// Like `Restart`, but all nodes are killed, and only their regular snapshots remain.
    PowerCut,
    /// Like `Restart`, but a node with the snapshot of a pod that has stopped minutes before starts first.
    OldVolume,
}

#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) mode: Mode,
    pub(super) nodes: usize,
    pub(super) on_partition: PartitionPolicy,
    /// The free plan's quota for the minute.
    pub(super) minute: Quota,
    pub(super) voucher: Quota,
    /// The plans `free` and `pro` for streams.
    pub(super) tokens: [Quota; 2],
    /// The error of the wall clock on one host, from the start. The pods that replace each other there all have it.
    pub(super) skew: Option<i64>,
    pub(super) timeout: Duration,
    /// Whether a busy exact scope with a timeout of 50 ms stands beside the limits.
    pub(super) has_neighbour: bool,
    /// Each datagram takes from 1 ms up to this many, so a higher number reorders more.
    pub(super) longest_delay: u64,
    pub(super) events: Vec<Event>,
}

impl Mode {
    pub const ALL: [Self; 4] = [Self::MostlyLocal, Self::Approximate, Self::Exact, Self::FailClosed];

    pub fn limit(self, scope: &Scope, timeout: Duration) -> Configured {
        let exact = || scope.exact().timeout(timeout).expect("a valid timeout");
        match self {
            Self::MostlyLocal => exact().mostly_local().into(),
            Self::Approximate => scope.clone().into(),
            Self::Exact => exact().into(),
            Self::FailClosed => exact().on_timeout(OnTimeout::Fail).into(),
        }
    }
}

impl Setup {
    /// Returns whether the nodes save snapshots.
    pub(super) fn has_volumes(&self) -> bool {
        self.events.iter().any(|event| matches!(event, Event::Restart | Event::PowerCut | Event::OldVolume))
    }

    pub(super) fn draw(seed: u64, size: Size, random: &mut Random) -> Self {
        use Event::{
            Close, CloseAfterCrash, Crash, Deploy, Flapping, Freeze, Hiccup, IdleCrash, LateThaw, LongCut, Loss,
            OldVolume, Pause, PowerCut, Reload, Restart, ShortCut, Stall, Step, WrongBoot,
        };

        let (nodes, count, mut kinds) = match size {
            Size::Brief => (3, 1, vec![Deploy, Hiccup, Pause]),
            Size::Full if random.random_bool(0.15) => (3, 3, vec![Deploy, Close]),
            Size::Full => {
                let of_nodes = [Deploy, Close, CloseAfterCrash, Reload, Hiccup, Pause, Stall, Crash, IdleCrash];
                (random.random_range(3..=5), 6, [&of_nodes[..], &[ShortCut, Flapping, LongCut, Loss]].concat())
            }
        };
        // A second wrong clock could be part of a majority.
        let has_faults = kinds.contains(&Crash);
        let mut skew = None;
        match random.random_range(0..4) {
            0 => {
                skew = CLOCK_ERRORS.choose(random).copied();
                if has_faults && random.random_bool(0.7) {
                    kinds.extend([Restart, Restart, Restart, PowerCut]);
                }
            }
            1 if has_faults => kinds.extend([Restart, PowerCut, OldVolume, OldVolume]),
            _ if has_faults => kinds.extend([Step, WrongBoot, LateThaw]),
            _ => {}
        }
        if has_faults && !kinds.contains(&Restart) {
            kinds.push(Freeze);
        }
        let vouchers =
            [Quota::per_day(1), Quota::per_calendar(1, Window::Day), Quota::per_sliding(1, millis(3_600_000))];
        let minutes =
            [Quota::per_calendar(30, Window::Minute), Quota::per_minute(30), Quota::per_sliding(30, millis(60_000))];
        let kinds_of_tokens = [yearly, |burst| Quota::per_day(burst / 300).burst(burst)];
        Self {
            mode: Mode::ALL[seed as usize % Mode::ALL.len()],
            nodes,
            on_partition: if random.random() { PartitionPolicy::Majority } else { PartitionPolicy::Available },
            minute: *minutes.choose(random).expect("a quota"),
            voucher: *vouchers.choose(random).expect("a quota"),
            tokens: LIMITS.map(kinds_of_tokens.choose(random).expect("a quota")),
            skew,
            timeout: millis(500 * random.random_range(1..=2)),
            has_neighbour: random.random(),
            longest_delay: random.random_range(1..=5),
            events: (0..count).map(|_| *kinds.choose(random).expect("an event")).collect(),
        }
    }
}

//! Whole nodes with limits of each kind.

use std::{collections::BTreeMap, time::Duration};

use peerlimit::{Builder, Configured, InFlight, Limiter, OnTimeout, Quota, Rules, Scope, Secrets, Window};
use peerlimit_testkit::virtual_net::{Network, Process, TIMEOUT};
use tokio::{task::JoinSet, time::sleep};

pub const MILLIS: fn(u64) -> Duration = Duration::from_millis;
pub const SECS: fn(u64) -> Duration = Duration::from_secs;

/// The permits of a month, and those under the plan `pro`.
pub const MONTH: u64 = 40;
pub const PRO_MONTH: u64 = 60;
pub const LOGINS: u64 = 5;
pub const JOBS_PER_SECOND: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Approximate,
    Exact,
    MostlyLocal,
    FailsClosed,
}

impl Kind {
    pub const ALL: [Self; 4] = [Self::Approximate, Self::Exact, Self::MostlyLocal, Self::FailsClosed];
    /// The kinds whose owners need no hand-over.
    pub const FAILING_OPEN: [Self; 2] = [Self::Exact, Self::MostlyLocal];

    pub fn handle(self, scope: &Scope) -> Configured {
        let exact = || scope.exact().timeout(TIMEOUT).unwrap();
        match self {
            Self::Approximate => scope.clone().into(),
            Self::Exact => exact().into(),
            Self::MostlyLocal => exact().mostly_local().into(),
            Self::FailsClosed => exact().on_timeout(OnTimeout::Refuse).into(),
        }
    }
}

/// What the program of a node creates.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    pub month: u64,
    pub pro_month: u64,
}

impl Program {
    pub const CURRENT: Self = Self { month: MONTH, pro_month: PRO_MONTH };
}

/// The limits of one kind.
#[derive(Clone)]
pub struct Limits {
    pub month: Configured,
    /// A token bucket with a lockout.
    pub login: Configured,
    pub jobs: Configured,
}

#[derive(Clone)]
pub struct Node {
    pub limiter: Limiter,
    pub process: Process,
    pub limits: BTreeMap<Kind, Limits>,
    /// One slot for each key.
    pub slots: InFlight,
}

pub fn month(permits: u64) -> Quota {
    Quota::per_calendar(permits, Window::Month)
}

impl Node {
    pub async fn start(process: Process, builder: Builder, program: Program) -> Self {
        let limiter = process.start(builder).await;
        let create = |kind: Kind| {
            let limit = |name: &str, quota, rules| {
                let scope = limiter.scope(&format!("{name}{kind:?}"), quota);
                scope.set_rules(rules).unwrap();
                kind.handle(&scope)
            };
            let limits = Limits {
                month: limit("month", month(program.month), Rules::new().plan("pro", month(program.pro_month))),
                login: limit("login", Quota::per_day(LOGINS), Rules::new().lockout(SECS(600))),
                jobs: limit("jobs", Quota::per_second(JOBS_PER_SECOND).burst(1), Rules::new()),
            };
            (kind, limits)
        };
        let limits = Kind::ALL.map(create).into();
        let slots = limiter.in_flight("slots", 1).timeout(TIMEOUT).unwrap();
        Self { limiter, process, limits, slots }
    }

    pub async fn close(&self) {
        self.limiter.close().await;
        self.process.kill();
    }
}

/// The nodes that have the counts, and get the requests.
pub struct Service {
    pub network: Network,
    pub healthy: Vec<Node>,
}

impl Service {
    /// Starts a cluster whose members are established for each later node.
    pub async fn start(network: Network, size: usize) -> Self {
        let mut service = Self { network, healthy: Vec::new() };
        for _ in 0..size {
            let node = Node::start(service.network.process(), service.builder(), Program::CURRENT).await;
            node.limiter.wait_for_counts().await;
            service.healthy.push(node);
        }
        sleep(SECS(6)).await;
        service
    }

    /// Returns the settings of a node that finds the healthy ones.
    pub fn builder(&self) -> Builder {
        let peers: Vec<_> = self.healthy.iter().map(|node| node.process.addr()).collect();
        Limiter::builder(month(MONTH)).secret(Secrets::new([[7; 32]]).unwrap()).digest_secret([1; 32]).discover(peers)
    }

    /// Returns the healthy nodes in turn.
    pub fn node(&self, turn: usize) -> &Node {
        &self.healthy[turn % self.healthy.len()]
    }
}

/// Makes one request of this cost through each handle, all at once. Returns the admitted permits.
pub async fn burst(handles: impl Iterator<Item = Configured>, key: &str, cost: u64) -> u64 {
    let request = |handle: Configured| {
        let key = key.to_owned();
        async move { cost * u64::from(handle.check_n(key, cost).await.unwrap().allowed) }
    };
    handles.map(request).collect::<JoinSet<_>>().join_all().await.into_iter().sum()
}

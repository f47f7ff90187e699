//! Clients of limits that fail closed. They judge each answer by the true time.

use std::{
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, UNIX_EPOCH},
};

use peerlimit::{Decision, OnTimeout, Quota, RateLimiter as _, Reason, Rules, Window};
use peerlimit_testkit::virtual_net::{Machine, Network, TIMEOUT};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{millis, secs};

const SLIDING: Limit = Limit { name: "sliding", quota: Quota::per_sliding(1, secs(10)), length: secs(10) };
const LOGINS: Limit = Limit { name: "logins", ..SLIDING };
const FIXED: Limit = Limit { name: "fixed", quota: Quota::per_fixed(1, secs(15)), length: secs(15) };
const MINUTE: Limit = Limit { name: "minute", quota: Quota::per_calendar(1, Window::Minute), length: secs(60) };
/// No run reaches the end of a day, so a day stands for the length of a month.
const MONTH: Limit = Limit { name: "month", quota: Quota::per_calendar(1, Window::Month), length: secs(86_400) };
/// By this much, the time of an outvoted node may be wrong on a LAN.
const MARGIN: Duration = millis(10);

#[derive(Clone, Copy)]
struct Limit {
    name: &'static str,
    quota: Quota,
    length: Duration,
}

#[derive(Debug)]
pub struct Fault {
    pub what: String,
    /// When the two requests were sent whose answers contradict each other.
    pub requests: [Instant; 2],
}

/// A load balancer, and the faults that its clients have seen.
pub struct Clients {
    network: Network,
    pub machines: Mutex<Vec<Machine>>,
    turn: AtomicUsize,
    judged: AtomicUsize,
    faults: Mutex<Vec<Fault>>,
}

struct Answer {
    decision: Decision,
    sent: Instant,
    /// The true time of the call, since 1970.
    dates: Range<Duration>,
}

impl Clients {
    pub fn of(network: &Network, machines: &[Machine]) -> Arc<Self> {
        let (network, machines) = (network.clone(), Mutex::new(machines.to_vec()));
        Arc::new(Self { network, machines, turn: 0.into(), judged: 0.into(), faults: Mutex::default() })
    }

    /// Lets new clients of each kind arrive for 40 seconds, and returns their faults.
    pub async fn run(self: &Arc<Self>) -> Vec<Fault> {
        let mut running = JoinSet::new();
        for key in 0..200 {
            for limit in [SLIDING, FIXED, MINUTE, MONTH] {
                running.spawn(Arc::clone(self).abuse(limit, format!("abuser {key}")));
            }
            for limit in [SLIDING, FIXED] {
                running.spawn(Arc::clone(self).obey(limit, format!("obedient {key}")));
            }
            running.spawn(Arc::clone(self).log_in(format!("honest {key}")));
            sleep(millis(200)).await;
        }
        running.join_all().await;
        assert!(self.judged.load(Relaxed) > 1_600, "only {:?} answers were judged", self.judged);
        std::mem::take(&mut self.faults.lock().expect("no panic"))
    }

    /// Spends a quota, and asks for it again: at once, and near the end of the sliding window.
    async fn abuse(self: Arc<Self>, limit: Limit, key: String) {
        let first = self.ask(limit, &key).await;
        for pause in [450, 8_000] {
            sleep(millis(pause)).await;
            let again = self.ask(limit, &key).await;
            let window = |date: Duration| date.as_millis() / limit.length.as_millis();
            if limit.quota.is_sliding() || window(first.dates.start - MARGIN) == window(again.dates.end + MARGIN) {
                self.judge(again.decision.allowed, "passes twice", limit, [&first, &again]);
            }
        }
    }

    /// Asks until it is refused, and returns after its `retry_after`.
    async fn obey(self: Arc<Self>, limit: Limit, key: String) {
        let first = self.ask(limit, &key).await;
        let Some(wait) = self.ask(limit, &key).await.decision.retry_after else { return };
        sleep(wait + MARGIN * 2).await;
        let again = self.ask(limit, &key).await;
        self.judge(!again.decision.allowed, "is refused after its wait", limit, [&first, &again]);
    }

    /// Logs in twice, so far apart that the first permit has returned.
    async fn log_in(self: Arc<Self>, key: String) {
        let first = self.ask(LOGINS, &key).await;
        sleep(LOGINS.length * 11 / 10 + MARGIN * 2).await;
        let again = self.ask(LOGINS, &key).await;
        self.judge(!again.decision.allowed, "is locked out", LOGINS, [&first, &again]);
    }

    fn judge(&self, is_wrong: bool, what: &str, limit: Limit, answers: [&Answer; 2]) {
        self.judged.fetch_add(1, Relaxed);
        if is_wrong {
            let fault =
                Fault { what: format!("a key of `{}` {what}", limit.name), requests: answers.map(|of| of.sent) };
            self.faults.lock().expect("no panic").push(fault);
        }
    }

    async fn ask(&self, limit: Limit, key: &str) -> Answer {
        let node = {
            let machines = self.machines.lock().expect("no panic");
            machines[self.turn.fetch_add(1, Relaxed) % machines.len()].node.clone()
        };
        let scope = node.scope(limit.name, limit.quota);
        if limit.name == LOGINS.name {
            scope.set_rules(Rules::new().lockout(secs(900))).expect("valid rules");
        }
        let exact = scope.exact().on_timeout(OnTimeout::Refuse).timeout(TIMEOUT).expect("a valid timeout");
        let date = || self.network.date().duration_since(UNIX_EPOCH).expect("a date after 1970");
        let (sent, start) = (Instant::now(), date());
        let decision = exact.decide(key.as_bytes(), 1).await.expect("a refusal instead of an error");
        assert_ne!(decision.reason(), Some(Reason::OwnerTimeout), "{key} in `{}`", limit.name);
        Answer { decision, sent, dates: start..date() }
    }
}

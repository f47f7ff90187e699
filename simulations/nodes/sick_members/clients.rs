//! The customers of the healthy nodes. Each checks its answers from both sides.

use std::{collections::BTreeSet, sync::Arc};

use peerlimit::{Configured, Slot};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::service::{JOBS_PER_SECOND, Kind, LOGINS, Limits, MILLIS, MONTH, PRO_MONTH, SECS, Service, burst};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wrong {
    /// A month or a login passes beyond its quota, or a key gets a second slot.
    SpentKeyPasses,
    BurstExceeds,
    RefusedWithinQuota,
    BillTooHigh,
    BillTooLow,
    WaitersTooSlow,
    WaitersTooFast,
}

pub type Findings = BTreeSet<(Kind, Wrong)>;

/// A customer, with one key for each of its checks.
pub struct Client {
    service: Arc<Service>,
    kind: Kind,
    number: usize,
    /// What the key `bill` owes.
    bill: u64,
    /// Only the clients of one kind hold a slot, because a slot has no kind.
    slot: Option<Slot>,
    pub findings: Findings,
}

impl Client {
    /// The permits that the key `pro` has left after its first request.
    const LEFT: u64 = 6;
    /// Longer than the delivery time, so that an approximate scope is accurate too.
    const GAP: u64 = 350;

    /// Makes the requests whose counts the cluster must keep.
    pub async fn begin(service: Arc<Service>, kind: Kind, number: usize) -> Self {
        let mut client = Self { service, kind, number, bill: 10, slot: None, findings: Findings::new() };
        let Limits { month, login, .. } = client.limits(0);
        assert!(client.admits(month, "spent", MONTH).await && client.admits(month, "reset", MONTH).await);
        assert!(client.admits(&client.pro(0), "pro", PRO_MONTH - Self::LEFT).await);
        assert!(client.admits(month, "bill", client.bill).await && client.admits(login, "guesser", LOGINS).await);
        if kind == Kind::Exact {
            client.slot = Some(client.service.node(number).slots.acquire(client.key("held")).await.unwrap());
        }
        client
    }

    /// Makes all further requests.
    pub async fn come_back(mut self) -> Self {
        sleep(MILLIS(130 * (self.number % 16) as u64)).await;
        self.ask_for_spent_keys().await;
        self.use_up_the_plan().await;
        self.settle_the_bill().await;
        if self.kind != Kind::Approximate {
            self.send_a_burst().await;
        }
        if self.slot.is_some() {
            self.ask_for_slots().await;
        }
        if self.kind != Kind::FailsClosed && self.kind != Kind::MostlyLocal {
            self.wait_for_jobs().await;
        }
        self
    }

    /// Compares the bill with each healthy node's count.
    pub fn check_the_bill(&mut self) {
        for turn in 0..self.service.healthy.len() {
            let used = self.limits(turn).month.scope().usage(self.key("bill")).used;
            self.note(used > self.bill, Wrong::BillTooHigh);
            self.note(used < self.bill, Wrong::BillTooLow);
        }
    }

    async fn ask_for_spent_keys(&mut self) {
        let Limits { month, login, .. } = self.limits(1).clone();
        let passes = self.admits(&month, "spent", 1).await || self.admits(&login, "guesser", 1).await;
        self.note(passes, Wrong::SpentKeyPasses);
        let is_reset = month.reset(self.key("reset")).await.is_ok();
        sleep(MILLIS(Self::GAP)).await;
        let is_served =
            self.admits(&self.limits(2).month, "reset", MONTH).await && self.admits(&login, "user", 1).await;
        self.note(!is_reset || !is_served, Wrong::RefusedWithinQuota);
    }

    async fn use_up_the_plan(&mut self) {
        let mut admitted = 0;
        for turn in 0..4 {
            admitted += 2 * u64::from(self.admits(&self.pro(turn), "pro", 2).await);
            sleep(MILLIS(Self::GAP)).await;
        }
        self.note(admitted > Self::LEFT, Wrong::SpentKeyPasses);
        self.note(admitted < Self::LEFT, Wrong::RefusedWithinQuota);
    }

    /// The refund exceeds the new permits, so it also needs those from before the sickness.
    async fn settle_the_bill(&mut self) {
        let key = self.key("bill");
        let (decision, reservation) = self.limits(1).month.reserve(key.as_bytes(), 8).await.unwrap();
        reservation.settle(3).await;
        self.note(!decision.allowed, Wrong::RefusedWithinQuota);
        sleep(MILLIS(Self::GAP)).await;
        // A refund that has timed out may be lost, which the check of the bill then finds.
        let _timed_out = self.limits(2).month.refund(key.as_bytes(), 9).await;
        self.bill = self.bill + 3 * u64::from(decision.allowed) - 9;
    }

    async fn send_a_burst(&mut self) {
        let handles = (0..2 * MONTH as usize).map(|turn| self.limits(turn).month.clone());
        let admitted = burst(handles, &self.key("burst"), 1).await;
        self.note(admitted > MONTH, Wrong::BurstExceeds);
        self.note(admitted < MONTH, Wrong::RefusedWithinQuota);
    }

    async fn ask_for_slots(&mut self) {
        let slots = self.service.node(self.number + 1).slots.clone();
        self.note(slots.acquire(self.key("held")).await.is_ok(), Wrong::SpentKeyPasses);
        self.note(slots.acquire(self.key("free")).await.is_err(), Wrong::RefusedWithinQuota);
    }

    /// Two nodes wait for the permits of one key.
    async fn wait_for_jobs(&mut self) {
        const SECONDS: u64 = 4;
        let wait = async |jobs: &Configured| {
            let mut done = 0;
            let work = async {
                loop {
                    done += u64::from(jobs.until_ready(self.key("jobs")).await.is_ok());
                }
            };
            let _elapsed = timeout(SECS(SECONDS), work).await;
            done
        };
        let (first, second) = tokio::join!(wait(&self.limits(0).jobs), wait(&self.limits(1).jobs));
        let percent = 100 * (first + second) / (SECONDS * JOBS_PER_SECOND);
        self.note(percent < 80, Wrong::WaitersTooSlow);
        self.note(percent > 125, Wrong::WaitersTooFast);
    }

    async fn admits(&self, handle: &Configured, check: &str, cost: u64) -> bool {
        handle.check_n(self.key(check), cost).await.unwrap().allowed
    }

    fn limits(&self, turn: usize) -> &Limits {
        &self.service.node(self.number + turn).limits[&self.kind]
    }

    fn pro(&self, turn: usize) -> Configured {
        self.limits(turn).month.plan("pro").unwrap()
    }

    fn key(&self, check: &str) -> String {
        format!("{check}-{}", self.number)
    }

    fn note(&mut self, is_wrong: bool, wrong: Wrong) {
        if is_wrong {
            self.findings.insert((self.kind, wrong));
        }
    }
}

/// Begins one client of each kind for each of these numbers.
pub async fn begin_all(service: &Arc<Service>, numbers: impl Iterator<Item = usize>) -> Vec<Client> {
    let begin = |number| Kind::ALL.map(|kind| Client::begin(Arc::clone(service), kind, number));
    numbers.flat_map(begin).collect::<JoinSet<_>>().join_all().await
}

/// Lets these clients come back, and checks their bills once each node has all updates.
pub async fn bring_back(clients: Vec<Client>) -> Vec<Client> {
    let mut clients = clients.into_iter().map(Client::come_back).collect::<JoinSet<_>>().join_all().await;
    sleep(SECS(3)).await;
    clients.iter_mut().for_each(Client::check_the_bill);
    clients
}

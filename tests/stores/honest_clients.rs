//! Clients that obey the limiter get their quota: with each kind of quota, wherever the counts are.
//!
//! Only Redis runs in real time. A client's time is the sum of the pauses that the limiter asks for, so a stall
//! of the machine does not count against the limiter.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};

use http::HeaderMap;
use peerlimit::{
    Clock, Configured, Decision, Limiter, OnTimeout, Quota, RateLimiter as _, Reason, Rules, Scope, Wait, Window,
    http::HeaderStyle,
};
use peerlimit_testkit::virtual_net::ready_nodes;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::redis::support;

const LIMIT: u32 = 100;
/// The least part of its quota that a client with enough demand gets.
const SHARE: f64 = 0.85;
/// The cost of each node's waiting calls.
const COSTS: [u32; 4] = [2, 2, 2, 20];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Process,
    Peers,
    Exact,
    Redis,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Client {
    /// Sends evenly at 80 % of the quota, in a scope with a lockout.
    Even,
    /// Sends until a refusal, and retries at `retry_after`.
    Retries,
    /// Pauses for the header's time when no permit remains.
    Pauses,
    /// Spreads the header's remaining permits over its time.
    Spreads,
    /// Gets locked out, and returns at `retry_after`.
    Returns,
    /// Waits on each node, with mixed costs.
    Waits,
}

/// One client with one quota in one place.
struct Cell {
    name: String,
    place: Place,
    quota: Quota,
    /// The handle of each node.
    nodes: Vec<Configured>,
    /// The first node's copy of the counts.
    copy: Scope,
}

impl Cell {
    /// Returns the number of permits over which the client's share is measured.
    fn permits(&self) -> u32 {
        LIMIT * if self.place == Place::Process { 20 } else { 2 }
    }

    /// Returns the node for a request. In an ordinary scope, only the admitting node has each count at once.
    fn node(&self, request: u32) -> &Configured {
        &self.nodes[if self.place == Place::Peers { 0 } else { request as usize % self.nodes.len() }]
    }

    async fn admit(&self, request: u32) -> Decision {
        let decision = self.node(request).check("key").await.unwrap();
        assert!(decision.allowed, "{}: request {request} gets {decision:?}", self.name);
        decision
    }

    /// Uses nearly one quota, so that the burst at the start does not count. A sliding window gets it in all segments.
    async fn spend(&self) {
        for request in 1..LIMIT {
            let _admission = self.admit(request).await;
            if self.quota.is_sliding() {
                sleep(self.quota.period() / LIMIT).await;
            }
        }
    }

    fn assert_share(&self, time: Duration, least: f64) {
        let share = f64::from(self.permits() / LIMIT) / time.div_duration_f64(self.quota.period());
        println!("{}: {share:.2} of the quota", self.name);
        assert!(share >= least, "{}: {share:.2} of the quota", self.name);
        // In real time, permits also return while the machine stalls.
        assert!(self.place != Place::Process || share <= 1.1, "{}: {share:.2} of the quota", self.name);
    }

    /// Returns the parameters `r` and `t` of the field `RateLimit`.
    fn header(&self, decision: Decision) -> (u32, Duration) {
        let mut headers = HeaderMap::new();
        HeaderStyle::Draft10.write(&mut headers, &[(decision, self.nodes[0].policy())]);
        let (_, parameters) = headers["ratelimit"].to_str().unwrap().split_once(";r=").unwrap();
        let (remaining, time) = parameters.split_once(";t=").unwrap();
        (remaining.parse().unwrap(), Duration::from_secs(time.parse().unwrap()))
    }

    async fn send_evenly(&self) {
        for request in 0..self.permits() {
            let _admission = self.admit(request).await;
            sleep(self.quota.period() / 80).await;
        }
    }

    async fn retry(&self) {
        self.spend().await;
        let mut time = Duration::ZERO;
        for request in 0..self.permits() {
            if let Some(wait) = self.node(request).check("key").await.unwrap().retry_after {
                time += wait;
                sleep(wait).await;
                // The guide names this exception: in a cluster, a bucket's permit can come a network delay late.
                if self.quota.is_token_bucket() && matches!(self.place, Place::Peers | Place::Exact) {
                    while let Some(wait) = self.node(request + 1).check("key").await.unwrap().retry_after {
                        time += wait;
                        sleep(wait).await;
                    }
                } else {
                    let _admission = self.admit(request + 1).await;
                }
            }
        }
        self.assert_share(time, SHARE);
    }

    async fn pace(&self, client: Client) {
        self.spend().await;
        let mut time = Duration::ZERO;
        let mut asked = Instant::now();
        let mut last = self.admit(0).await;
        // Without any gap, even a client that pauses for a whole period would catch up at once.
        let gap = if self.quota.is_sliding() { self.quota.period() / (2 * LIMIT) } else { Duration::ZERO };
        for request in 1..=self.permits() {
            let pause = match self.header(last) {
                (0, until_more) => {
                    let wait = self.node(request - 1).peek(b"key").await.unwrap().retry_after.unwrap_or_default();
                    assert!(until_more <= asked.elapsed() + wait + Duration::from_secs(1), "{}: {last:?}", self.name);
                    until_more
                }
                (remaining, until_more) if client == Client::Spreads => gap.max(until_more / remaining),
                _ => gap,
            };
            time += pause;
            sleep(pause).await;
            asked = Instant::now();
            last = self.admit(request).await;
        }
        // Outside of one process, a header's second is a tenth of the period. There, it only has to agree with `retry_after`.
        if self.place == Place::Process {
            self.assert_share(time, SHARE);
        }
    }

    async fn return_after_a_lockout(&self) {
        const COST: u64 = 60;
        let request = async || self.nodes[0].check_n("key", COST).await.unwrap();
        let mut admitted = Instant::now();
        for asks_again in [false, self.place != Place::Redis] {
            let refusal = loop {
                let asked = Instant::now();
                let decision = request().await;
                // After a long stall, the permits are in their last segment, where a refusal starts no lockout.
                let is_too_late = self.quota.is_sliding() && admitted.elapsed() >= self.quota.period() * 9 / 10;
                match decision.reason() {
                    None => admitted = asked,
                    Some(Reason::OverQuota) if is_too_late => {
                        println!("{}: refused {:?} after the admission; trying again", self.name, admitted.elapsed());
                        sleep(decision.retry_after.unwrap()).await;
                    }
                    Some(_) => break decision,
                }
            };
            assert_eq!(refusal.reason(), Some(Reason::Banned), "{}", self.name);
            let mut returns = Instant::now() + refusal.retry_after.unwrap();
            sleep(self.quota.period() / 30).await;
            if asks_again && self.copy.usage("key").used + COST > LIMIT.into() {
                let Some(wait) = request().await.retry_after else { continue };
                returns = Instant::now() + wait;
            }
            tokio::time::sleep_until(returns).await;
            admitted = Instant::now();
            assert_eq!(request().await.reason(), None, "{}", self.name);
        }
    }

    async fn wait(&self) {
        self.spend().await;
        let began = Instant::now();
        let calls = Arc::new(Mutex::new(Vec::new()));
        let mut workers = JoinSet::new();
        for (node, cost) in self.nodes.iter().cloned().cycle().zip(COSTS) {
            let calls = Arc::clone(&calls);
            workers.spawn(async move {
                loop {
                    node.until_ready_n("key", cost.into(), Wait::FOREVER).await.unwrap();
                    calls.lock().unwrap().push(cost);
                    sleep(Duration::from_millis(20)).await;
                }
            });
        }
        while calls.lock().unwrap().iter().sum::<u32>() < self.permits() {
            assert!(workers.try_join_next().is_none(), "{}: a wait has failed", self.name);
            sleep(self.quota.period() / LIMIT).await;
        }
        if self.place == Place::Process {
            // The guide names this exception: returned permits lie unused while the costly call collects its cost.
            self.assert_share(began.elapsed(), if self.quota.is_sliding() { 0.8 } else { SHARE });
        }
        // In strict turns, the costly calls get 20 of each 26 permits. Redis has no turns.
        let costly: u32 = calls.lock().unwrap().iter().filter(|cost| **cost == COSTS[3]).sum();
        assert!(self.place == Place::Redis || costly >= self.permits() / 4, "{}: {calls:?}", self.name);
    }
}

/// Runs all clients with all kinds of quota at once.
async fn run(place: Place, nodes: &[Limiter], handle: impl Fn(&Scope) -> Configured) {
    let mut clients = vec![Client::Even, Client::Retries, Client::Pauses, Client::Returns, Client::Waits];
    let period = Duration::from_secs(if place == Place::Process { 900 } else { 10 });
    let limit = LIMIT.into();
    let mut quotas =
        vec![Quota::new(limit, period).unwrap(), Quota::per_fixed(limit, period), Quota::per_sliding(limit, period)];
    // Headers have whole seconds, and no unit of the calendar is between a second and a minute.
    if place == Place::Process {
        clients.push(Client::Spreads);
        quotas.push(Quota::per_calendar(limit, Window::Hour));
    }
    let mut cells = JoinSet::new();
    for quota in quotas {
        for &client in &clients {
            let name = format!("{place:?}, {quota}, {client:?}");
            let scopes: Vec<_> = nodes.iter().map(|node| node.scope(&name, quota)).collect();
            if matches!(client, Client::Even | Client::Returns) {
                scopes.iter().for_each(|scope| scope.set_rules(Rules::new().lockout(period / 10)).unwrap());
            }
            let cell =
                Cell { name, place, quota, nodes: scopes.iter().map(&handle).collect(), copy: scopes[0].clone() };
            cells.spawn(timeout(quota.period() * 30, async move {
                match client {
                    Client::Even => cell.send_evenly().await,
                    Client::Retries => cell.retry().await,
                    Client::Pauses | Client::Spreads => cell.pace(client).await,
                    Client::Returns => cell.return_after_a_lockout().await,
                    Client::Waits => cell.wait().await,
                }
            }));
        }
    }
    let mut failures = 0;
    while let Some(cell) = cells.join_next().await {
        failures += usize::from(!matches!(cell, Ok(Ok(()))));
    }
    assert_eq!(failures, 0, "cells have failed, or did not end");
}

/// Nodes take no turns while their owner is slow, so only virtual time can promise the costly calls their part.
async fn cluster() -> [Limiter; COSTS.len()] {
    ready_nodes(|| Limiter::builder(Quota::per_day(1))).await
}

#[tokio::test(start_paused = true)]
async fn in_one_process() {
    let clock = Clock::tokio(UNIX_EPOCH + Duration::from_secs(1_803_859_207));
    run(Place::Process, &[Limiter::local_with_clock(Quota::per_day(1), clock)], |scope| scope.clone().into()).await;
}

#[tokio::test(start_paused = true)]
async fn with_peers() {
    run(Place::Peers, &cluster().await, |scope| scope.clone().into()).await;
}

#[tokio::test(start_paused = true)]
async fn in_an_exact_scope() {
    let exact =
        |scope: &Scope| scope.exact().timeout(Duration::from_secs(10)).unwrap().on_timeout(OnTimeout::Fail).into();
    run(Place::Exact, &cluster().await, exact).await;
}

#[tokio::test]
async fn in_redis() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let nodes = COSTS.map(|_| Limiter::local(Quota::per_day(1)));
    run(Place::Redis, &nodes, |scope| scope.exact().stored_in(&redis).on_timeout(OnTimeout::Fail).into()).await;
}

#[tokio::test]
async fn lockout_in_redis_ignores_the_segments_and_the_count_of_the_node() {
    const LOCKOUT: Duration = Duration::from_secs(600);
    let server = support::start();
    let stored = |quota| {
        let scope = Limiter::local(quota).default_scope().clone();
        scope.set_rules(Rules::new().lockout(LOCKOUT)).unwrap();
        scope.charge("moved", 1);
        scope.exact().stored_in(&support::redis_at(&server))
    };
    let yearly = stored(Quota::per_calendar(1, Window::Year));
    assert_eq!(yearly.check("moved").await.unwrap().reason(), Some(Reason::Banned));
    yearly.reset("moved").await.unwrap();
    assert!(yearly.check("moved").await.unwrap().retry_after.unwrap() <= LOCKOUT);

    let sliding = stored(Quota::per_sliding(1, Duration::from_secs(10)));
    // After a stall, the permit has returned, and the client tries again.
    while sliding.check("ann").await.unwrap().allowed {
        sleep(Duration::from_millis(9_100)).await;
    }
    assert!(sliding.usage("ann").await.unwrap().banned_for.is_some());
}

//! Tests of metrics and of the health report.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use peerlimit::{
    Configured, DynRateLimiter, Limiter, ManualClock, Quota, Rules, StaticDiscoverer,
    http::{ByResponse, RateLimitLayer, key},
};
use peerlimit_testkit::{
    gateway::{self, Gateway},
    http::{Store, behind, request, send},
    process::{in_own_process_on, own_address},
    virtual_net::{lone_node, network},
    wait_async::eventually,
};
use tokio::runtime;

/// Recorded metrics. Their keys have the form `name{label=value,...}`, with sorted labels.
struct Recorded {
    /// The recorder that receives the metrics. `None` if it is installed for the whole process.
    recorder: Option<DebuggingRecorder>,
    snapshotter: Snapshotter,
    /// Values of counters and gauges. Each snapshot resets the counters, so their values are added up here.
    sums: BTreeMap<String, f64>,
    samples: BTreeMap<String, usize>,
}

impl Recorded {
    fn new() -> Self {
        let recorder = DebuggingRecorder::new();
        let snapshotter = recorder.snapshotter();
        Self { recorder: Some(recorder), snapshotter, sums: BTreeMap::new(), samples: BTreeMap::new() }
    }

    /// Installs a recorder for the whole process. This recorder receives the metrics that limiters record periodically.
    fn of_process() -> Self {
        let mut recorded = Self::new();
        recorded.recorder.take().unwrap().install().unwrap();
        recorded
    }

    /// Records and reads the metrics of `limiter`.
    fn of(&mut self, limiter: &Limiter) -> &mut Self {
        metrics::with_local_recorder(self.recorder.as_ref().unwrap(), || limiter.record_metrics());
        self.update()
    }

    /// Reads the metrics that were recorded since the last call.
    fn update(&mut self) -> &mut Self {
        for (key, _, description, value) in self.snapshotter.snapshot().into_vec() {
            let (kind, key) = key.into_parts();
            assert!(description.is_some(), "{kind:?} {} has no description", key.name());
            let mut labels: Vec<_> = key.labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
            labels.sort();
            let name = format!("{}{{{}}}", key.name(), labels.join(","));
            match value {
                DebugValue::Counter(value) => *self.sums.entry(name).or_default() += value as f64,
                DebugValue::Gauge(value) => {
                    self.sums.insert(name, value.into_inner());
                }
                DebugValue::Histogram(values) => *self.samples.entry(name).or_default() += values.len(),
            }
        }
        self
    }

    fn value(&self, name: &str) -> f64 {
        *self.sums.get(name).unwrap_or_else(|| panic!("no {name} in {:#?}", self.sums))
    }
}

/// Returns the numbers of allowed, refused, shadow-refused and exempt requests in a scope.
fn decisions(recorded: &Recorded, scope: &str) -> [f64; 4] {
    ["allowed", "refused", "shadow_refused", "exempt"].map(|outcome| {
        recorded.value(&format!("peerlimit_decisions_total{{node=local,outcome={outcome},scope={scope}}}"))
    })
}

#[test]
fn decisions_are_counted_by_scope_and_outcome() {
    let limiter = Limiter::local_with_clock(Quota::per_hour(2), ManualClock::new());
    let trial = limiter.scope("trial", Quota::per_hour(1));
    trial.set_shadow(true);
    trial.exempt("vip");
    for _ in 0..3 {
        let _ = (limiter.check("ann"), trial.check("ann"), trial.check("vip"));
    }
    // `check_many` counts one decision per key, including duplicates. `peek` is not counted.
    assert_eq!(limiter.check_many(&["bob", "bob", "bob"]).len(), 3);
    assert!(limiter.allow("cid") && limiter.peek("cid").allowed);
    let mut recorded = Recorded::new();
    assert_eq!(decisions(recorded.of(&limiter), "default"), [5.0, 2.0, 0.0, 0.0]);
    assert_eq!(decisions(&recorded, "trial"), [1.0, 0.0, 2.0, 3.0]);
    assert_eq!(recorded.value("peerlimit_keys{node=local}"), 4.0);
    assert_eq!(recorded.value("peerlimit_ready{node=local}"), 1.0);
    // The second report must include the decision that was made after the first report.
    assert!(!limiter.allow("ann"));
    assert_eq!(decisions(recorded.of(&limiter), "default"), [5.0, 3.0, 0.0, 0.0]);
}

#[test]
fn metrics_name_plans_but_no_keys() {
    let limiter = Limiter::local_with_clock(Quota::per_hour(1), ManualClock::new());
    let api = limiter.scope("api", Quota::per_hour(1));
    let rules = Rules::new().plan("pro", Quota::per_hour(2)).assign("acme", "pro").lockout(Duration::from_secs(60));
    api.set_rules(rules.clone().quota_for("bigco", Quota::per_hour(9))).unwrap();
    assert_eq!(api.check_many(&["acme", "acme", "acme", "bigco", "ann"]).len(), 5);
    let mut recorded = Recorded::new();
    let before = recorded.of(&limiter).value("peerlimit_rules_fingerprint{node=local}");
    api.set_rules(rules).unwrap();
    assert!(api.plan("pro").unwrap().allow("ann"));
    assert_eq!(decisions(recorded.of(&limiter), "api"), [5.0, 1.0, 0.0, 0.0]);
    let of_plan = |(plan, outcome)| {
        recorded.value(&format!("peerlimit_plan_decisions_total{{node=local,outcome={outcome},plan={plan},scope=api}}"))
    };
    assert_eq!([("pro", "allowed"), ("pro", "refused"), ("custom", "allowed")].map(of_plan), [3.0, 1.0, 1.0]);
    assert_eq!(recorded.value("peerlimit_bans{node=local}"), 1.0);
    assert_eq!(recorded.value("peerlimit_bans_total{node=local,outcome=started}"), 1.0);
    let after = recorded.value("peerlimit_rules_fingerprint{node=local}");
    assert!(after != before && after as u64 == limiter.health().rules_fingerprint);
    assert!(recorded.sums.keys().all(|name| !name.contains("acme") && !name.contains("bigco")));
}

#[test]
fn only_the_refusing_scope_counts_a_refused_request() {
    let limiter = Limiter::local_with_clock(Quota::per_hour(10), ManualClock::new());
    let user = limiter.scope("user", Quota::per_hour(1));
    let limits = [(limiter.default_scope(), "acme"), (&user, "ann")];
    assert!(limiter.check_all(&limits).allowed && !limiter.check_all(&limits).allowed);
    let mut recorded = Recorded::new();
    assert_eq!(decisions(recorded.of(&limiter), "default"), [1.0, 0.0, 0.0, 0.0]);
    assert_eq!(decisions(&recorded, "user"), [1.0, 1.0, 0.0, 0.0]);
}

#[tokio::test]
async fn waiting_request_is_counted_once() {
    let clock = ManualClock::new();
    let limiter = Limiter::local_with_clock(Quota::per_second(1), clock.clone());
    limiter.until_ready("key").await.unwrap();
    let waiting = limiter.clone();
    let waiter = tokio::spawn(async move { waiting.until_ready("key").await });
    while !waiter.is_finished() {
        clock.advance(Duration::from_millis(100));
        tokio::task::yield_now().await;
    }
    limiter.until_ready_n("key", 1, Duration::from_millis(10)).await.unwrap_err();
    limiter.until_ready_n("key", 9, Duration::from_secs(60)).await.unwrap_err();
    let mut recorded = Recorded::new();
    assert_eq!(decisions(recorded.of(&limiter), "default"), [2.0, 2.0, 0.0, 0.0]);
}

#[tokio::test(start_paused = true)]
async fn in_flight_limits_report_slots_and_outcomes() {
    let limiter = Limiter::local(Quota::per_hour(1));
    let exports = limiter.in_flight("exports", 2);
    let slots = (exports.acquire("ann").await.unwrap(), exports.acquire("ann").await.unwrap());
    exports.acquire("ann").await.unwrap_err();
    let waiter = tokio::spawn(exports.max_wait(Duration::MAX).acquire("ann"));
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut recorded = Recorded::new();
    let mut values = || {
        let recorded = recorded.of(&limiter);
        let of =
            |name, outcome| recorded.value(&format!("peerlimit_in_flight_{name}{{limit=exports,node=local{outcome}}}"));
        let decisions = [",outcome=granted", ",outcome=refused"].map(|outcome| of("decisions_total", outcome));
        (["slots", "waiting", "owner_timeouts_total"].map(|name| of(name, "")), decisions)
    };
    assert_eq!(values(), ([2.0, 1.0, 0.0], [2.0, 1.0]));
    drop(slots);
    drop(waiter.await.unwrap().unwrap());
    assert_eq!(values(), ([0.0, 0.0, 0.0], [3.0, 1.0]));
}

#[test]
fn one_in_1024_decisions_is_timed() {
    let limiter = Limiter::local(Quota::per_hour(1));
    let allowed = (0..10_240).filter(|key| limiter.allow(format!("key-{key}"))).count();
    assert_eq!(allowed, 10_240);
    let mut recorded = Recorded::new();
    assert_eq!(recorded.of(&limiter).samples["peerlimit_decision_seconds{node=local}"], 10);
}

#[test]
fn counters_of_limiters_with_equal_names_add_up() {
    let limiters = [Limiter::local(Quota::per_hour(1)), Limiter::local(Quota::per_hour(1))];
    let mut recorded = Recorded::new();
    for limiter in &limiters {
        assert!(limiter.allow("ann"));
        recorded.of(limiter);
    }
    assert_eq!(decisions(&recorded, "default"), [2.0, 0.0, 0.0, 0.0]);
}

#[test]
fn health_and_metrics_show_that_a_cluster_is_in_sync() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let mut recorded = Recorded::of_process();
        let builder = |name: &str| {
            let quota = Quota::per_day(1_000);
            Limiter::builder(quota).node(name).bind(own_address())
        };
        let first = builder("first").start().await.unwrap();
        let seed = first.local_addr().unwrap().to_string();
        let second = builder("second").discover(StaticDiscoverer::new([seed.clone()])).start().await.unwrap();
        second.ready().await;
        eventually("both nodes are in sync", || {
            [&first, &second].into_iter().all(|node| {
                let health = node.health();
                health.peers.len() == 1 && health.in_sync_within(Duration::from_secs(10))
            })
        })
        .await;
        assert!(first.check_n("ann", 400).allowed);
        eventually("updates arrive", || second.peek("ann").remaining <= 600).await;
        // Spend one permit at a time. Such small updates wait for the next periodic flush, so the receiver sees a
        // nonzero merge lag.
        let mut spent = 400;
        eventually("a merge lag is measured", || {
            spent += u64::from(first.allow("bob"));
            !second.health().peers[0].merge_lag.is_zero()
        })
        .await;
        let published = || first.stats().published;
        eventually("all permits are published", || published() == spent).await;

        // The nodes record their metrics periodically.
        eventually("the first node's metrics show all published permits", || {
            recorded.update().sums.get("peerlimit_published_permits_total{node=first}") == Some(&(spent as f64))
                && recorded.sums.contains_key("peerlimit_unpublished_permits{node=first}")
        })
        .await;
        // Another thread records them, so a snapshot may have only a part of a report.
        let late_gauge = format!("peerlimit_sync_age_seconds{{node=second,peer={seed}}}");
        eventually("the second node has recorded its metrics", || {
            recorded.update().sums.get("peerlimit_members{node=second}") == Some(&2.0)
                && recorded.value("peerlimit_merges_total{node=second}") >= 1.0
                && recorded.sums.get(&late_gauge).is_some_and(|age| *age > 0.0)
        })
        .await;
        assert!(recorded.value(&late_gauge) < 10.0);
        let lag = recorded.value(&format!("peerlimit_merge_lag_seconds{{node=second,peer={seed}}}"));
        assert!(lag > 0.0 && lag < 10.0, "{lag}");
        assert!(recorded.value("peerlimit_bytes_total{direction=in,node=second}") > 100.0);
        assert_eq!(recorded.value("peerlimit_excess_permits_total{node=second}"), 0.0);
        assert_eq!(recorded.value("peerlimit_unpublished_permits{node=first}"), 0.0);
        assert_eq!(recorded.value("peerlimit_drops_total{cause=malformed,node=first}"), 0.0);
        let health = second.health().to_string();
        assert!(health.starts_with("ready, 1 peer\n") && health.contains(" first alive, in sync "), "{health}");
    });
}

/// Binds a port that forwards datagrams to the returned node, but refuses TCP.
async fn node_without_tcp(name: &str, seeds: Vec<std::net::SocketAddr>) -> Limiter {
    let relay = tokio::net::UdpSocket::bind(own_address()).await.unwrap();
    let builder = Limiter::builder(Quota::per_day(50)).node(name).bind(own_address()).discover(seeds);
    let builder = builder.probe_interval(Duration::from_millis(300));
    let limiter = builder.advertise(relay.local_addr().unwrap()).start().await.unwrap();
    let to = limiter.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 2_048];
        while let Ok(length) = relay.recv(&mut buffer).await {
            relay.send_to(&buffer[..length], to).await.unwrap();
        }
    });
    limiter
}

#[test]
fn closed_tcp_port_shows_in_log_health_and_metrics() {
    in_own_process_on(runtime::Builder::new_current_thread(), async {
        let (log, mut recorded) = (crate::logs::capture_log(), Recorded::new());
        let first = node_without_tcp("first", Vec::new()).await;
        assert!(first.allow("ann"));
        eventually("the permit is published", || first.stats().published == 1).await;
        let seed = first.advertised_addr().unwrap();
        let second = node_without_tcp("second", vec![seed]).await;
        let age = format!("peerlimit_sync_age_seconds{{node=second,peer={seed}}}");
        eventually("the sync age grows", || recorded.of(&second).sums.get(&age).is_some_and(|age| *age > 1.0)).await;
        eventually("health reports it", || second.health().sync_failing).await;
        assert_eq!(second.health().peers[0].sync_age, None);
        assert_eq!(recorded.of(&second).value("peerlimit_sync_failing{node=second}"), 1.0);
        let is_warning =
            |line: &str| line.contains("WARN") && line.contains("open the port for TCP too, and check the MTU");
        eventually("the log reports it", || log.text().lines().any(is_warning)).await;
        // That warning may be the first node's, and each node updates its list of problems by a timer of its own.
        let problem = "peerlimit_problems{node=second,problem=sync_failing}";
        eventually("the problem is listed", || recorded.of(&second).value(problem) == 1.0).await;
        assert!(second.health().to_string().contains("open the port for TCP too, and check the MTU"));
    });
}

#[tokio::test(start_paused = true)]
async fn node_is_isolated_while_discovery_fails_or_hangs() {
    use peerlimit::{DiscoverError, Discoverer};

    /// Fails or hangs until the given time, and finds no peers afterwards.
    struct Broken(tokio::time::Instant, bool);

    impl Discoverer for Broken {
        async fn discover(&self) -> Result<Vec<std::net::SocketAddr>, DiscoverError> {
            let Self(until, hangs) = *self;
            if hangs {
                tokio::time::sleep_until(until).await;
            }
            if tokio::time::Instant::now() < until { Err(DiscoverError::new("blocked")) } else { Ok(Vec::new()) }
        }
    }

    for hangs in [false, true] {
        let broken = Broken(tokio::time::Instant::now() + Duration::from_secs(15), hangs);
        let builder = Limiter::builder(Quota::per_day(50)).node("a");
        let (limiter, mut recorded) = (lone_node(builder.discover(broken)).await, Recorded::new());
        let failing = "ready, 0 peers, waiting for the counts\n\
                       problem no_counts: the node lacks the counts of the cluster, because discovery fails; it waits \
                       until counts_timeout: repair discovery; or give up the counts with waive_counts\n\
                       problem discovery_failing: discovery fails, so the node may not find its peers: allow DNS \
                       traffic, or correct the discoverer; the log has the error";
        for (expected, health) in [(1.0, failing), (0.0, "ready, 0 peers")] {
            tokio::time::sleep(Duration::from_secs(12)).await;
            assert_eq!(limiter.health().to_string(), health);
            for name in ["peerlimit_isolated{node=a}", "peerlimit_failing_discoverers{node=a}"] {
                assert_eq!(recorded.of(&limiter).value(name), expected, "{name}");
            }
        }
    }

    // A closed node no longer waits, although it has never received the counts.
    let broken = Broken(tokio::time::Instant::now() + Duration::from_secs(3_600), false);
    let limiter = lone_node(Limiter::builder(Quota::per_day(50)).discover(broken)).await;
    let is_waiting = || limiter.health().to_string().contains("0 peers, waiting for the counts");
    assert!(is_waiting(), "{}", limiter.health());
    limiter.close().await;
    assert!(!is_waiting(), "{}", limiter.health());
}

#[test]
fn saves_and_rejected_snapshots_are_reported() {
    let (folder, clock) = (peerlimit_testkit::scratch::Scratch::new(), ManualClock::new());
    std::fs::write(folder.0.join("counts"), "no snapshot").unwrap();
    let builder = Limiter::builder(Quota::per_day(1)).snapshot_file(folder.0.join("counts"));
    let limiter =
        builder.on_bad_snapshot(peerlimit::OnBadSnapshot::Warn).start_local_with_clock(clock.clone()).unwrap();
    assert_eq!(folder.names().len(), 1);
    limiter.save_snapshot().unwrap();
    clock.advance(Duration::from_secs(7));
    drop(folder);
    assert!(limiter.save_snapshot().is_err());
    let mut recorded = Recorded::new();
    for (name, expected) in [
        ("peerlimit_snapshots_total{node=local,outcome=saved}", 1.0),
        ("peerlimit_snapshots_total{node=local,outcome=failed}", 1.0),
        ("peerlimit_snapshot_age_seconds{node=local}", 7.0),
        ("peerlimit_snapshot_rejected{node=local}", 1.0),
    ] {
        assert_eq!(recorded.of(&limiter).value(name), expected, "{name}");
    }
}

#[test]
fn dashboard_shows_all_metrics_and_no_unknown_ones() {
    let dashboard: serde_json::Value = serde_json::from_str(include_str!("../../examples/grafana.json")).unwrap();
    let mut recorded = Recorded::new();
    let limiter = Limiter::local(Quota::per_second(1));
    limiter.default_scope().set_rules(Rules::new().quota_for("acme", Quota::per_second(2))).unwrap();
    assert!(limiter.allow("acme"));
    let _exports = limiter.in_flight("exports", 1);
    recorded.of(&limiter);
    let known: Vec<&str> =
        recorded.sums.keys().chain(recorded.samples.keys()).map(|name| name.split('{').next().unwrap()).collect();
    // Only limiters with peers record these metrics.
    let of_peers = ["peerlimit_sync_age_seconds", "peerlimit_merge_lag_seconds", "peerlimit_clock_skew_seconds"];
    let mut shown = BTreeSet::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"].as_str().unwrap();
            shown.extend(
                query
                    .split(|char: char| !char.is_alphanumeric() && char != '_')
                    .filter(|word| word.starts_with("peerlimit_")),
            );
        }
    }
    for name in &shown {
        assert!(known.contains(name) || of_peers.contains(name), "the dashboard uses {name}, which does not exist");
    }
    for name in known.into_iter().chain(of_peers) {
        assert!(shown.contains(name), "the dashboard does not show {name}");
    }
}

#[test]
fn starved_gossip_task_shows_in_log_health_and_metrics() {
    in_own_process_on(crate::paused_runtime(), async {
        let (log, mut recorded) = (crate::logs::capture_log(), Recorded::new());
        let ([first, _second], [process, _]) =
            network().cluster(|| Limiter::builder(Quota::per_second(10)).node("first")).await;
        assert_eq!(first.health().overload, None);
        let mut keys = 0..20_000_u64;
        // The requests block the runtime's only thread.
        while first.health().overload != Some(peerlimit::Overload::Cpu) {
            assert!(!keys.is_empty(), "health reports no overload");
            keys.by_ref().take(200).for_each(|key| assert!(first.check_n(key.to_string(), 8).allowed));
            process.pause_for(Duration::from_millis(100)).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(recorded.of(&first).value("peerlimit_overloaded{cause=cpu,node=first}"), 1.0);
        let is_warning = |line: &str| line.contains("WARN") && line.contains("give the process more CPU");
        eventually("the log reports it", || log.text().lines().any(is_warning)).await;
        let problem = "overloaded (cpu), so keys may exceed their quota: give the process more CPU";
        assert!(first.health().to_string().contains(problem));
    });
}

#[tokio::test(start_paused = true)]
async fn each_final_cost_of_a_reservation_is_counted_once() {
    let limiter = Limiter::local(gateway::QUOTA);
    let scope = limiter.scope("tokens", gateway::QUOTA);
    scope.exempt("vip");
    let (handle, mut recorded) = (Configured::from(scope.clone()), Recorded::new());
    let mut before = 0;
    let mut settled = || {
        let total = recorded.of(&limiter).value("peerlimit_settled_cost_total{node=local,scope=tokens}") as u64;
        total - std::mem::replace(&mut before, total)
    };

    for key in ["ann", "vip"] {
        let (_, metered) = handle.meter(key, 500).await.unwrap();
        metered.add_cost(40);
        assert_eq!(settled(), 0, "the reservation is open");
        drop(metered);
        assert_eq!(settled(), 40, "{key}");

        let (_, estimated) = handle.reserve(key, 500).await.unwrap();
        estimated.settle(120).await;
        estimated.settle(7).await;
        drop(estimated);
        assert_eq!(settled(), 120, "{key}");
    }
    drop(handle.reserve("ann", 500).await.unwrap());
    assert_eq!(settled(), 500, "an estimate is final if no cost is named");

    let (_, refused) = handle.meter("ann", 2_000_000).await.unwrap();
    refused.settle(3).await;
    let by_response = RateLimitLayer::new(scope.clone(), key::same()).by_response(ByResponse::refund_server_errors());
    send(&behind(&by_response).0, request(&[])).await;
    assert_eq!(settled(), 0, "neither request has reserved permits");

    let (_, open) = handle.meter("ann", 500).await.unwrap();
    open.add_cost(20);
    limiter.close().await;
    open.add_cost(5);
    drop(open);
    assert_eq!(settled(), 25, "the correction at the close is not final");

    for key in ["bob", "cid"] {
        handle.meter(key, 500).await.unwrap().1.add_cost(u64::MAX);
    }
    assert_eq!(settled(), 2 * Quota::MAX_BURST);
}

#[tokio::test(start_paused = true)]
async fn settled_costs_are_counted_behind_a_layer_and_a_wrapper() {
    let limiter = Limiter::local(gateway::QUOTA);
    let wrapped = [DynRateLimiter::new(limiter.clone()), DynRateLimiter::new(Store::new(limiter.clone()))];
    for wrapper in wrapped {
        let gateway = Gateway::serve(gateway::model().layer(gateway::metering(wrapper)));
        gateway.send("GET /40/ends", "ann").await.read_to_end().await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(Recorded::new().of(&limiter).value("peerlimit_settled_cost_total{node=local,scope=default}"), 80.0);
}

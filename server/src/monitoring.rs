//! The routes for probes and metrics.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, header::CONTENT_TYPE},
    response::IntoResponse,
    routing::get,
};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use metrics_util::MetricKindMask;
use peerlimit::{CountsStatus, Health, ProblemKind, ScopeError};
use tokio::time::timeout;

use crate::{
    decide::Decider,
    log,
    reload::Staleness,
    reports::{Report, Reporter},
    tasks::Worker,
};

/// A gauge that is not set for this long is dropped, such as that of a former peer.
const GAUGE_LIFE: Duration = Duration::from_secs(60);

/// How an operator ends the wait for the counts.
const OVERRIDE: &str = "to go on without the counts, run `peerlimit-server waive-counts` against this instance, or \
                        start it with PEERLIMIT_SERVER_WAIVE_COUNTS=true";

/// Installs the recorder. Counters that were registered earlier record nothing.
pub(crate) fn install_recorder() -> anyhow::Result<PrometheusHandle> {
    let recorder = PrometheusBuilder::new().idle_timeout(MetricKindMask::GAUGE, Some(GAUGE_LIFE)).build_recorder();
    let handle = recorder.handle();
    metrics::set_global_recorder(WithoutPlans(recorder))?;
    Ok(handle)
}

/// Drops the library's metrics about plans. The limits inside descriptors are plans, so requests would choose the labels
/// of one metric, and change the value of the other.
struct WithoutPlans(PrometheusRecorder);

impl Recorder for WithoutPlans {
    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        match key.name() {
            "peerlimit_plan_decisions_total" => Counter::noop(),
            _ => self.0.register_counter(key, metadata),
        }
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        match key.name() {
            "peerlimit_rules_fingerprint" => Gauge::noop(),
            _ => self.0.register_gauge(key, metadata),
        }
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.0.register_histogram(key, metadata)
    }

    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.0.describe_counter(name, unit, text);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.0.describe_gauge(name, unit, text);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.0.describe_histogram(name, unit, text);
    }
}

pub(crate) struct Monitor {
    pub(crate) decider: Arc<Decider>,
    pub(crate) recorder: PrometheusHandle,
    /// Guards no other data, so `Relaxed` is enough.
    pub(crate) is_stopping: AtomicBool,
    pub(crate) staleness: Arc<Staleness>,
    pub(crate) reporter: Reporter,
    /// Renders the metrics. Many series take a while, and decisions must not wait for them.
    pub(crate) renderer: Worker,
}

impl Monitor {
    /// Returns the routes that the HTTP port and the debug port share.
    pub(crate) fn router(self: &Arc<Self>) -> Router {
        let probe = |failure| get(async move |State(this): State<Arc<Self>>| this.probe(failure));
        Router::new()
            .route("/ready", probe(StatusCode::SERVICE_UNAVAILABLE))
            .route("/ready/counts", get(async |State(this): State<Arc<Self>>| this.probe_counts()))
            // The status is that of envoyproxy/ratelimit.
            .route("/healthcheck", probe(StatusCode::INTERNAL_SERVER_ERROR))
            .route("/live", get(async || "OK"))
            .with_state(Arc::clone(self))
            .merge(self.metrics_router("/metrics"))
    }

    pub(crate) fn debug_router(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/rlconfig", get(async |State(this): State<Arc<Self>>| this.rule_list()))
            .route("/cluster", get(async |State(this): State<Arc<Self>>| format!("{}\n", this.health())))
            .with_state(Arc::clone(self))
            .merge(self.router())
    }

    pub(crate) fn metrics_router(self: &Arc<Self>, path: &str) -> Router {
        Router::new().route(path, get(metrics)).with_state(Arc::clone(self))
    }

    pub(crate) fn health(&self) -> Health {
        let mut health = self.decider.limiter().health();
        // The library's fingerprint describes plans, which also come from requests.
        health.rules_fingerprint = self.decider.rules().fingerprint;
        health
    }

    /// Returns a text that is equal on instances with the same rules. Peers compare it, so its form must stay.
    pub(crate) fn rules_id(&self) -> String {
        let settings = self.decider.settings();
        let modes = [settings.dialect.token_buckets, settings.dialect.exact, settings.shadow_mode, settings.quota_mode];
        format!(
            "rules {} {}{}",
            self.decider.rules().fingerprint,
            String::from_iter(modes.map(|on| if on { '1' } else { '0' })),
            if settings.dialect.mostly_local { " mostly local" } else { "" },
        )
    }

    pub(crate) fn report(&self) -> Report {
        let snapshot_failing = self.health().snapshots.is_some_and(|snapshots| snapshots.is_failing);
        Report { same_rules: true, stale_rules: self.staleness.cause().is_some(), snapshot_failing }
    }

    pub(crate) fn publish(&self) -> Result<(), ScopeError> {
        self.reporter.update(self.decider.limiter(), &self.rules_id(), self.report())?;
        self.decider.publish_top()
    }

    fn rule_list(&self) -> String {
        self.decider.rules().list(self.decider.settings().hide_rule_values)
    }

    /// Waits until a ready instance may replace an older one. Logs how to override a wait that a fault causes.
    pub(crate) async fn wait_for_counts(&self) {
        let mut is_logged = false;
        while timeout(Duration::from_secs(1), self.decider.limiter().wait_for_counts()).await.is_err() {
            if !is_logged && let Some(reason) = self.reason_to_wait() {
                is_logged = true;
                tracing::warn!(reason, "failing /ready/counts, so that a rollout stalls; {OVERRIDE}");
            }
        }
    }

    fn reason_to_wait(&self) -> Option<String> {
        self.health().problems.iter().find(|problem| problem.kind == ProblemKind::NoCounts).map(ToString::to_string)
    }

    /// Ignores the rules, because the cluster may also hold bans, or long limits from descriptors.
    pub(crate) fn probe_counts(&self) -> (StatusCode, String) {
        let failure = StatusCode::SERVICE_UNAVAILABLE;
        match self.probe(failure) {
            (StatusCode::OK, _) if self.decider.limiter().counts_status() == CountsStatus::Awaited => {
                let reason = self.reason_to_wait().unwrap_or_else(|| "looking for other instances".into());
                (failure, format!("{reason}\n{OVERRIDE}\n"))
            }
            (status, text) => (status, text.into()),
        }
    }

    fn probe(&self, failure: StatusCode) -> (StatusCode, &'static str) {
        if self.is_stopping.load(Relaxed) {
            (failure, "stopping")
        } else if self.decider.limiter().is_ready() {
            (StatusCode::OK, "OK")
        } else {
            (failure, "joining the cluster")
        }
    }
}

async fn metrics(State(this): State<Arc<Monitor>>) -> impl IntoResponse {
    let monitor = Arc::clone(&this);
    let text = this.renderer.run(move || {
        monitor.decider.limiter().record_metrics();
        log::record_metrics();
        let mut text = monitor.recorder.render();
        monitor.decider.write_metrics(&mut text);
        text
    });
    let text = text.await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()));
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

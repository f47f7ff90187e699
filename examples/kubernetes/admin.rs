//! Endpoints for the kubelet, Prometheus and operators, on a port that no Service exposes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::{Router, http::StatusCode, routing::get};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use metrics_util::MetricKindMask;
use peerlimit::{CountsStatus, Limiter};
use tokio::time::interval;

/// Gauges expire after this long without an update. Otherwise, departed peers would stay in the metrics forever.
const IDLE: Duration = Duration::from_mins(1);
/// How often the recorder aggregates the samples of histograms. Without this, the samples would accumulate until the
/// next scrape.
const UPKEEP: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Metrics(PrometheusHandle);

impl Metrics {
    /// Installs the recorder for all metrics of this process.
    pub(crate) fn install() -> Result<Self, BuildError> {
        let handle = PrometheusBuilder::new().idle_timeout(MetricKindMask::GAUGE, Some(IDLE)).install_recorder()?;
        let upkeep = handle.clone();
        tokio::spawn(async move {
            let mut ticks = interval(UPKEEP);
            loop {
                ticks.tick().await;
                upkeep.run_upkeep();
            }
        });
        Ok(Self(handle))
    }
}

pub(crate) fn router(limiter: Limiter, shutting_down: Arc<AtomicBool>, metrics: Metrics) -> Router {
    let (health, counts) = (limiter.clone(), limiter.clone());
    let ready = move || async move {
        // Readiness must not depend on reaching peers, because a network fault between pods would then take them all
        // out of service. An isolated pod still limits locally.
        match (shutting_down.load(Ordering::Relaxed), limiter.is_ready()) {
            (true, _) => (StatusCode::SERVICE_UNAVAILABLE, "shutting down\n"),
            (false, false) => (StatusCode::SERVICE_UNAVAILABLE, "waiting for the state of the cluster\n"),
            (false, true) => (StatusCode::OK, "ready\n"),
        }
    };
    let is_ready = ready.clone();
    let has_counts = move || async move {
        match is_ready().await {
            (StatusCode::OK, _) if counts.counts_status() == CountsStatus::Awaited => {
                let problems: Vec<_> = counts.health().problems.iter().map(|problem| format!("{problem}\n")).collect();
                (
                    StatusCode::SERVICE_UNAVAILABLE,
                    problems.concat() + "waiting for the counts; to go on without them, set WAIVE_COUNTS=true\n",
                )
            }
            (status, text) => (status, text.to_owned()),
        }
    };
    Router::new()
        .route("/ready", get(ready))
        .route("/ready/counts", get(has_counts))
        .route("/live", get(|| async { "alive\n" }))
        .route("/health", get(move || async move { format!("{}\n", health.health()) }))
        .route("/metrics", get(move || async move { metrics.0.render() }))
}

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
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use metrics_util::MetricKindMask;

use crate::decide::Decider;

/// A gauge that is not set for this long is dropped, such as that of a former peer.
const GAUGE_LIFE: Duration = Duration::from_secs(60);

/// Installs the recorder. Counters that were registered earlier record nothing.
pub(crate) fn install_recorder() -> Result<PrometheusHandle, BuildError> {
    PrometheusBuilder::new().idle_timeout(MetricKindMask::GAUGE, Some(GAUGE_LIFE)).install_recorder()
}

pub(crate) struct Monitor {
    pub(crate) decider: Arc<Decider>,
    pub(crate) recorder: PrometheusHandle,
    /// Guards no other data, so `Relaxed` is enough.
    pub(crate) is_stopping: AtomicBool,
}

impl Monitor {
    /// Returns the routes that the HTTP port and the debug port share.
    pub(crate) fn router(self: &Arc<Self>) -> Router {
        let probe = |failure| get(async move |State(this): State<Arc<Self>>| this.probe(failure));
        Router::new()
            .route("/ready", probe(StatusCode::SERVICE_UNAVAILABLE))
            // The status is that of envoyproxy/ratelimit.
            .route("/healthcheck", probe(StatusCode::INTERNAL_SERVER_ERROR))
            .route("/live", get(async || "OK"))
            .with_state(Arc::clone(self))
            .merge(self.metrics_router("/metrics"))
    }

    pub(crate) fn debug_router(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/rlconfig", get(async |State(decider): State<Arc<Decider>>| decider.rules().to_string()))
            .route("/cluster", get(async |State(it): State<Arc<Decider>>| format!("{}\n", it.limiter().health())))
            .with_state(Arc::clone(&self.decider))
            .merge(self.router())
    }

    pub(crate) fn metrics_router(self: &Arc<Self>, path: &str) -> Router {
        Router::new().route(path, get(metrics)).with_state(Arc::clone(self))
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

async fn metrics(State(monitor): State<Arc<Monitor>>) -> impl IntoResponse {
    // Many series take a while, and decisions must not wait for them.
    let text = tokio::task::spawn_blocking(move || {
        monitor.decider.limiter().record_metrics();
        monitor.recorder.render()
    });
    let text = text.await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()));
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

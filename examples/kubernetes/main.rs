//! A web service for Kubernetes with one rate limit for all of its pods. `README.md` in this folder explains the
//! deployment and the manifests.
//!
//! Without Kubernetes, start it with `POD_IP=127.0.0.1 API_KEYS=ann=sk-test cargo run --example kubernetes`.
//! A customer may send 100 requests a second, in bursts of 50. In another terminal:
//!
//! ```sh
//! curl -i -H 'X-Api-Key: sk-test' localhost:8080/
//! curl localhost:9090/health localhost:9090/metrics
//! ```

mod admin;
mod customers;
mod key_ring;
mod limits;
mod mounted;
mod settings;

use std::{
    error::Error,
    io::{IsTerminal as _, stdout},
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::{Router, middleware::map_request_with_state, routing::get};
use peerlimit::{
    DnsDiscoverer, Limiter, ScopeError, Secrets, Stop,
    http::{Limit, RateLimitLayer},
};
use tokio::net::TcpListener;
use tracing_subscriber::{EnvFilter, filter::LevelFilter};

use customers::{Customer, Customers, authenticate};
use mounted::MountedFile;
use settings::Settings;

/// How long pending requests get to finish after SIGTERM. The manifest's `terminationGracePeriodSeconds` must cover
/// this time, the `preStop` pause, and 3 s for closing the limiter.
const DRAIN: Duration = Duration::from_secs(15);

#[tokio::main]
async fn main() -> ExitCode {
    let filter = EnvFilter::builder().with_default_directive(LevelFilter::INFO.into()).from_env_lossy();
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(stdout().is_terminal()).init();
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    // Also print the causes of the error, because most error messages do not include them.
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text += &format!(": {cause}");
        source = cause.source();
    }
    tracing::error!("{text}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let settings = Settings::from_env()?;
    // Install the recorder before the limiter starts, so that no metrics are lost.
    let metrics = admin::Metrics::install()?;
    let limiter = start(&settings)?;
    if settings.waives_counts {
        limiter.waive_counts();
    }
    if let Some(path) = &settings.limits {
        // Without its rules, the pod would admit blocked keys. If it fails instead, a deploy stops at the first pod.
        let mut file = MountedFile::new(path.clone());
        file.changed().await;
        limits::load(path.clone(), limiter.clone()).await?;
        tokio::spawn(limits::follow(file, limiter.clone()));
    }
    if let Some(path) = &settings.key_ring {
        tokio::spawn(key_ring::follow(path.clone(), limiter.clone()));
    }

    let shutting_down = Arc::new(AtomicBool::new(false));
    let probes = TcpListener::bind(settings.admin).await?;
    let routes = admin::router(limiter.clone(), Arc::clone(&shutting_down), metrics);
    tokio::spawn(axum::serve(probes, routes).into_future());
    tracing::info!(admin = %settings.admin, "serving probes");

    let service = service(&limiter, settings.customers)?;
    let serve = async |stop: Stop| {
        let listener = TcpListener::bind(settings.listen).await?;
        tracing::info!(listen = %listener.local_addr()?, "serving requests");
        let stop = async move {
            stop.await;
            shutting_down.store(true, Ordering::Relaxed);
        };
        axum::serve(listener, service).with_graceful_shutdown(stop).await
    };
    limiter.run(DRAIN, serve).await?;
    tracing::info!("closed");
    Ok(())
}

fn start(settings: &Settings) -> Result<Limiter, Box<dyn Error>> {
    let mut builder = Limiter::builder(settings.quota)
        // Peers connect to the address that is bound here, so this must be the pod's own address.
        .bind(settings.gossip)
        .cluster(&settings.cluster)
        .max_memory(settings.memory << 20);
    if let Some(name) = &settings.pod_name {
        builder = builder.node(name);
    }
    if let Some(name) = &settings.peers {
        builder = builder.discover(DnsDiscoverer::new(name, settings.gossip.port()));
    }
    if let Some(path) = &settings.key_ring {
        builder = builder.secret(Secrets::from_file(path)?);
    }
    if let Some(secret) = &settings.digest_secret {
        builder = builder.digest_secret(secret);
    }
    if let Some(path) = &settings.snapshot {
        builder = builder.snapshot_file(path);
    }
    Ok(builder.start_on_thread()?)
}

/// Returns the service for clients, with a rate limit for each customer.
fn service(limiter: &Limiter, customers: Customers) -> Result<Router, ScopeError> {
    // This handle of the default scope also follows the setting `exact`.
    let scope = limiter.configured("")?;
    let limit = Limit::from_extension(move |Customer(name): &Customer| Ok((scope.clone(), name.clone())));
    Ok(Router::new()
        .route("/", get(|| async { "hello\n" }))
        .layer(RateLimitLayer::limits(limit).keep_body())
        .layer(map_request_with_state(customers, authenticate)))
}

//! The life of the server: start, ports, background tasks and stop.

use std::{
    convert::Infallible,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use axum::{extract::Request, response::Response};
use peerlimit::OnTimeout;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::timeout,
};

use crate::{
    admin,
    decide::{Decider, Settings},
    envoy, forward_auth, grpc, http, json,
    listener::{self, Listener},
    monitoring::{self, Monitor},
    reload::Reloader,
    settings::Serve,
    tasks,
};

/// How long a stop waits for the requests in progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn run(options: Serve) -> anyhow::Result<()> {
    let mut signals = stop_signals().context("cannot handle signals")?;
    listener::raise_file_limit();
    let recorder = monitoring::install_recorder()?;
    let dialect = options.source.dialect();
    let (reloader, rules) = Reloader::new(options.source.paths()?, dialect)?;
    let limiter = options.cluster.start().await?;
    limiter.local_addr().inspect(|address| tracing::info!(port = "gossip", %address, "listening"));

    let serving = async {
        let on_timeout = if options.refuse_on_timeout { OnTimeout::Refuse } else { OnTimeout::Decide };
        let (shadow_mode, exact_timeout) = (options.shadow_mode, options.exact_timeout);
        let settings = Settings { dialect, shadow_mode, exact_timeout, on_timeout };
        let decider = Arc::new(Decider::new(limiter.clone(), settings)?);
        decider.load(rules)?;
        reloader.spawn(Arc::clone(&decider))?;
        if shadow_mode {
            tracing::warn!("shadow mode is on; allowing all requests");
        }
        let monitor =
            Arc::new(Monitor { decider: Arc::clone(&decider), recorder, is_stopping: AtomicBool::new(false) });
        keep_house(&monitor).context("cannot start threads")?;

        let service = Arc::new(envoy::Service { decider: Arc::clone(&decider), options: options.envoy });
        let at = &options.ports;
        let lifetime = grpc::Lifetime { age: at.grpc_max_connection_age, grace: at.grpc_max_connection_age_grace };
        let grpc = grpc::Server::new(Arc::clone(&service), lifetime);
        grpc.report_health(false).await;
        let mut ports = Ports { decider: Arc::clone(&decider), servers: JoinSet::new(), stop: watch::Sender::new(()) };
        let listener = bind("grpc", &at.grpc_host, at.grpc_port).await?;
        ports.servers.spawn(Arc::clone(&grpc).serve(listener, ports.stop.subscribe()));
        if let Some(port) = at.debug_port {
            ports.http("debug", &at.debug_host, port, monitor.debug_router()).await?;
        }
        if at.use_prometheus {
            let (host, port) = &at.prometheus_addr;
            ports.http("prometheus", host, *port, monitor.metrics_router(&at.prometheus_path)).await?;
        }
        if let Some((host, port)) = &at.admin {
            ports.http("admin", host, *port, admin::router(Arc::clone(&decider))).await?;
        }
        let routes = monitor.router().merge(json::router(service));
        let routes = forward_auth::before(routes, Arc::clone(&decider), options.exempt_preflights);
        ports.http("http", &at.host, at.port, routes).await?;

        let until_failure = async {
            limiter.ready().await;
            grpc.report_health(true).await;
            tracing::info!(members = limiter.members().len(), "ready");
            ports.failure().await
        };
        tokio::select! {
            error = until_failure => return Err(error),
            _ = signals.recv() => {}
        }
        monitor.is_stopping.store(true, Relaxed);
        grpc.report_health(false).await;
        tracing::info!(drain = ?options.drain, "stopping");
        // A second signal ends the wait.
        let _elapsed = timeout(options.drain, signals.recv()).await;
        ports.stop().await;
        Ok(())
    };
    let result = serving.await;
    // Also after an error, so that peers and the snapshot get the last counts.
    limiter.close().await;
    result.inspect(|()| tracing::info!("stopped"))
}

/// Starts the periodic tasks.
fn keep_house(monitor: &Arc<Monitor>) -> io::Result<()> {
    let every = |name, seconds, task: fn(&Monitor)| {
        let monitor = Arc::clone(monitor);
        tasks::every(name, Duration::from_secs(seconds), move || task(&monitor))
    };
    every("metrics", 5, |monitor| monitor.recorder.run_upkeep())?;
    every("warnings", 60, |monitor| monitor.decider.repeat_warnings())?;
    every("overrides", 60 * 60, |monitor| monitor.decider.expire_overrides())
}

/// Returns a channel with one message for each SIGTERM or Ctrl-C. Keeps SIGHUP from ending the process.
fn stop_signals() -> io::Result<mpsc::Receiver<()>> {
    #[cfg(unix)]
    let signals = {
        use tokio::signal::unix::{SignalKind, signal};
        let mut hangups = signal(SignalKind::hangup())?;
        tokio::spawn(async move {
            while hangups.recv().await.is_some() {
                tracing::info!("SIGHUP received; changed rule files are loaded within two seconds");
            }
        });
        [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?]
    };
    #[cfg(windows)]
    let signals = [tokio::signal::windows::ctrl_c()?];
    let (sender, receiver) = mpsc::channel(1);
    for mut signal in signals {
        let sender = sender.clone();
        tokio::spawn(async move { while signal.recv().await.is_some() && sender.send(()).await.is_ok() {} });
    }
    Ok(receiver)
}

/// The servers on all TCP ports.
struct Ports {
    /// Counts the requests that cannot be parsed.
    decider: Arc<Decider>,
    servers: JoinSet<()>,
    stop: watch::Sender<()>,
}

impl Ports {
    async fn http<S>(&mut self, name: &'static str, host: &str, port: u16, routes: S) -> anyhow::Result<()>
    where
        S: tower::Service<Request, Response = Response, Error = Infallible, Future: Send> + Clone + Send + 'static,
    {
        let listener = bind(name, host, port).await?;
        self.servers.spawn(http::serve(listener, routes, Arc::clone(&self.decider), self.stop.subscribe()));
        Ok(())
    }

    /// Waits until a server ends although it was not stopped.
    async fn failure(&mut self) -> anyhow::Error {
        let error = match self.servers.join_next().await {
            Some(Err(panic)) => panic.into(),
            _ => anyhow!("its listener has closed"),
        };
        error.context("a port has stopped serving")
    }

    /// Closes the listeners, and waits for the requests in progress.
    async fn stop(mut self) {
        self.stop.send_replace(());
        let finishing = async {
            while let Some(ended) = self.servers.join_next().await {
                if let Err(error) = ended {
                    tracing::warn!(%error, "port failed while stopping");
                }
            }
        };
        if timeout(STOP_TIMEOUT, finishing).await.is_err() {
            tracing::warn!(waited = ?STOP_TIMEOUT, "connections are still open; closing them");
        }
    }
}

async fn bind(name: &'static str, host: &str, port: u16) -> anyhow::Result<Listener> {
    Listener::bind(name, host, port).await.with_context(|| format!("cannot bind the {name} port {port} on {host:?}"))
}

//! A node's whole life in one call, and the signals that end it.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{sync::oneshot, time::timeout};

use super::Limiter;

/// A future that ends when the process is asked to stop. [`Limiter::run`] passes it to your service.
#[derive(Debug)]
#[must_use = "a service that ignores this future is cut off at the end of its grace period"]
pub struct Stop(oneshot::Receiver<()>);

impl Future for Stop {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // The sender is only ever dropped.
        Pin::new(&mut self.0).poll(context).map(drop)
    }
}

impl Limiter {
    /// Runs your service: [waits for the counts](Self::wait_for_counts), calls `serve`, and [closes](Self::close) the
    /// node. Create your scopes first, and open your port inside `serve`.
    ///
    /// `serve` gets a future that ends at SIGTERM or SIGINT, and on Windows at Ctrl-C, Ctrl-Break, a shutdown or the
    /// closing of the console. The service then has `grace` to finish its requests. After that time, or at a second
    /// signal, this method drops the service's future, and logs a warning. A signal during the wait for the counts ends
    /// the call without `serve`. The node is closed in each case, also after an error.
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// use tokio::net::TcpListener;
    ///
    /// # async fn main_(limiter: peerlimit::Limiter, app: axum::Router) -> std::io::Result<()> {
    /// limiter.run(Duration::from_secs(5), async |stop| {
    ///     let listener = TcpListener::bind("0.0.0.0:8080").await?;
    ///     axum::serve(listener, app).with_graceful_shutdown(stop).await
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// With tonic, pass `stop` to `serve_with_shutdown`, and with actix-web to `shutdown_signal`. Tasks that the service
    /// has spawned keep running, and what they admit after the close is lost.
    ///
    /// These signals no longer end the process, even after the call, so return from `main` next. A program that handles
    /// signals itself calls `wait_for_counts` and `close` instead.
    ///
    /// # Errors
    ///
    /// Returns the error of `serve`.
    ///
    /// # Panics
    ///
    /// Panics outside a tokio runtime with I/O and timers, or if the system refuses to install the signal handlers.
    pub async fn run<E>(&self, grace: Duration, serve: impl AsyncFnOnce(Stop) -> Result<(), E>) -> Result<(), E> {
        #[allow(clippy::expect_used, reason = "with a second type of error, `?` would not work for each service")]
        let mut signals = signals().expect("cannot install the signal handlers");
        let served = tokio::select! {
            biased;
            () = poll_fn(&mut signals) => {
                tracing::info!("asked to stop while waiting for the counts; closing");
                Ok(())
            }
            _ = self.wait_for_counts() => serve_until_stopped(grace, serve, signals).await,
        };
        self.close().await;
        served
    }
}

async fn serve_until_stopped<E>(
    grace: Duration,
    serve: impl AsyncFnOnce(Stop) -> Result<(), E>,
    mut signals: impl FnMut(&mut Context<'_>) -> Poll<()>,
) -> Result<(), E> {
    let (running, stop) = oneshot::channel();
    let deadline = async {
        poll_fn(&mut signals).await;
        tracing::info!(?grace, "asked to stop; finishing the open requests");
        drop(running);
        timeout(grace, poll_fn(&mut signals)).await.map_or("the end of the grace period", |()| "a second signal")
    };
    tokio::select! {
        biased;
        served = serve(Stop(stop)) => served,
        cause = deadline => {
            tracing::warn!(cause, ?grace, "requests are still open; stopping anyway");
            Ok(())
        }
    }
}

/// Handles the signals that ask a process to stop. Returns a function that is ready once for each of them.
#[cfg(unix)]
fn signals() -> io::Result<impl FnMut(&mut Context<'_>) -> Poll<()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut all = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    Ok(move |context: &mut Context<'_>| ready_if(all.iter_mut().any(|signal| signal.poll_recv(context).is_ready())))
}

#[cfg(windows)]
fn signals() -> io::Result<impl FnMut(&mut Context<'_>) -> Poll<()>> {
    use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown};

    let mut all = (ctrl_c()?, ctrl_break()?, ctrl_close()?, ctrl_shutdown()?);
    Ok(move |context: &mut Context<'_>| {
        ready_if(
            all.0.poll_recv(context).is_ready()
                || all.1.poll_recv(context).is_ready()
                || all.2.poll_recv(context).is_ready()
                || all.3.poll_recv(context).is_ready(),
        )
    })
}

fn ready_if(is_ready: bool) -> Poll<()> {
    if is_ready { Poll::Ready(()) } else { Poll::Pending }
}

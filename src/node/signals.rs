//! The signals that ask a process to stop, and the grace period after them.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{sync::oneshot, task::coop::unconstrained, time::timeout};

use super::tasks::log;

/// A future that ends when the process is asked to stop, and then stays ready. [`Limiter::run`](crate::Limiter::run)
/// passes it to your service.
#[derive(Debug)]
#[must_use = "a service that ignores this future is cut off at the end of its grace period"]
pub struct Stop(oneshot::Receiver<()>);

impl Future for Stop {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.0.is_terminated() {
            return Poll::Ready(());
        }
        // The sender is only ever dropped.
        Pin::new(&mut self.0).poll(context).map(drop)
    }
}

/// Awaits `counts`, and then runs `serve`, unless a signal ends either; see [`Limiter::run`](crate::Limiter::run).
pub(crate) async fn serve_until_signal<E>(
    counts: impl Future,
    grace: Duration,
    serve: impl AsyncFnOnce(Stop) -> Result<(), E>,
) -> Result<(), E> {
    #[allow(clippy::expect_used, reason = "with a second type of error, `?` would not work for each service")]
    let mut signals = signals().expect("cannot install the signal handlers");
    tokio::select! {
        biased;
        () = poll_fn(&mut signals) => {
            log!(info, "asked to stop while waiting for the counts; closing");
            return Ok(());
        }
        _ = counts => {}
    }
    let (running, stop) = oneshot::channel();
    let deadline = async {
        poll_fn(&mut signals).await;
        log!(info, ?grace, "asked to stop; finishing the open requests");
        drop(running);
        timeout(grace, poll_fn(&mut signals)).await.map_or("the end of the grace period", |()| "a second signal")
    };
    tokio::select! {
        biased;
        served = serve(Stop(stop)) => served,
        // A busy service uses up the task's budget in each poll.
        cause = unconstrained(deadline) => {
            log!(warn, cause, ?grace, "requests are still open; stopping anyway");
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

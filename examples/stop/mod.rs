//! The signals on which the examples stop. "In production" on the guide's page `deploying` explains why.

use std::{io, time::Duration};

/// Returns a future that ends `delay` after SIGTERM or SIGINT. Handles both signals from this call on.
#[cfg(unix)]
pub(crate) fn after_signal(delay: Duration) -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigint = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! { _ = sigterm.recv() => {}, _ = sigint.recv() => {} }
        tokio::time::sleep(delay).await;
    })
}

/// Returns a future that ends `delay` after Ctrl-C.
#[cfg(windows)]
pub(crate) fn after_signal(delay: Duration) -> io::Result<impl Future<Output = ()>> {
    let mut ctrl_c = tokio::signal::windows::ctrl_c()?;
    Ok(async move {
        ctrl_c.recv().await;
        tokio::time::sleep(delay).await;
    })
}

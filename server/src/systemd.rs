//! Socket activation and `Type=notify`. Without a service manager, these functions do nothing.

use std::net::TcpListener;

use anyhow::{Context as _, ensure};
use listenfd::ListenFd;

/// Takes the socket for the HTTP port, if the process has inherited one.
///
/// This changes the environment, so call it before any thread starts.
pub(crate) fn take_socket() -> anyhow::Result<Option<TcpListener>> {
    let mut sockets = ListenFd::from_env();
    let count = sockets.len();
    ensure!(count <= 1, "systemd has passed {count} sockets, must pass at most 1, for the HTTP port");
    sockets.take_tcp_listener(0).context("cannot use the socket that systemd has passed")
}

/// Ends the wait of `systemctl start`.
pub(crate) fn report_ready() {
    #[cfg(unix)]
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot report readiness to systemd; serving anyway");
    }
}

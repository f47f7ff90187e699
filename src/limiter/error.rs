//! Errors when starting a limiter.

use std::{error::Error, fmt, io, net::SocketAddr, path::PathBuf};

use crate::{discovery::DiscoverError, setting::InvalidSetting, snapshot::SnapshotError, table::RulesError};

/// The reason why a limiter did not start. No task is left running, and no port stays bound.
///
/// The [`Debug`](fmt::Debug) output is a readable sentence, because Rust prints it when `main` returns this error.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is invalid.
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    /// The limiter has no room for the scopes or the plans of a configuration file.
    #[error(transparent)]
    Rules(#[from] RulesError),
    /// The address cannot be advertised, because its host is unspecified or multicast.
    #[error("`advertise` must be an address that peers can reach, got {addr}")]
    Advertise {
        /// The invalid address.
        addr: SocketAddr,
    },
    /// The node cannot determine which address to advertise, so you must set one. This happens if the node is bound to
    /// a wildcard address and the system has no route to the outside. A host with only one address needs no such route.
    #[error(
        "cannot choose an address to advertise for {bind}: no usable default route; set `advertise` or `advertise_network`"
    )]
    AdvertiseUnknown {
        /// The bound address.
        bind: SocketAddr,
    },
    /// The address cannot be bound, for example because it is in use or does not belong to this host.
    #[error("cannot bind {addr} for UDP and TCP")]
    Bind {
        /// The address to bind.
        addr: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A discoverer has invalid settings.
    #[error("a discoverer has invalid settings")]
    Discover(#[from] DiscoverError),
    /// The caller is not on a tokio runtime with I/O and time enabled.
    #[error("a limiter can only start inside a tokio runtime with I/O and time enabled")]
    NoRuntime,
    /// The operating system returned no random numbers.
    #[error("the operating system returned no random numbers")]
    Randomness(#[source] io::Error),
    /// The operating system has refused a thread, or the resources for its runtime.
    #[error("cannot start a thread for the node")]
    Thread(#[source] io::Error),
    /// A snapshot cannot be restored, or the folder of the snapshot file is not writable. The file is unchanged.
    #[error("cannot use {}", file.as_ref().map_or("the snapshot".into(), |file| format!("the snapshot file {file:?}")))]
    #[non_exhaustive]
    Snapshot {
        /// The snapshot file; `None` for the bytes of [`Builder::restore`](super::Builder::restore).
        file: Option<PathBuf>,
        /// The reason.
        source: SnapshotError,
    },
}

impl fmt::Debug for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_with_sources(self, f)
    }
}

/// Writes an error and its sources, separated by colons.
pub(crate) fn write_with_sources(error: &dyn Error, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write!(f, "{error}")?;
    let mut source = error.source();
    while let Some(error) = source {
        write!(f, ": {error}")?;
        source = error.source();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_contains_the_message_and_the_cause() {
        let source = io::Error::new(io::ErrorKind::AddrInUse, "address in use");
        let error = StartError::Bind { addr: ([127, 0, 0, 1], 7_946).into(), source };
        assert_eq!(format!("{error:?}"), "cannot bind 127.0.0.1:7946 for UDP and TCP: address in use");
    }
}

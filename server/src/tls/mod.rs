//! TLS on the gRPC, HTTP and admin ports.

mod identity;
mod options;
mod validity;

use std::{
    fmt,
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use metrics::{Counter, counter, describe_counter};
use parking_lot::Mutex;
use rustls::{CertificateError, client::verify_server_name, pki_types::ServerName, server::ParsedCertificate};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::{abbreviated, credentials::Current};
use identity::Identity;
pub(crate) use identity::client_config;
pub(crate) use options::{Options, Settings};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between two warnings about the handshakes of a port.
const WARNING_GAP: Duration = Duration::from_secs(60);

const HANDSHAKE_ERRORS: &str = "peerlimit_server_tls_handshake_errors_total";

pub(crate) struct Acceptor {
    port: &'static str,
    identity: Arc<Current<Identity>>,
    client_name: Option<ServerName<'static>>,
    errors: Counter,
    last_warning: Mutex<Option<Instant>>,
}

impl Acceptor {
    /// Loads the files, and follows them until the process ends.
    pub(crate) fn start(Settings { port, cert, key, client_ca, client_name }: Settings) -> anyhow::Result<Self> {
        let protocols: &[&str] = if port == "grpc" { &["h2"] } else { &["http/1.1", "http/1.0"] };
        let paths = [cert, key].into_iter().chain(client_ca).collect();
        let identity =
            Current::follow(port, paths, move |texts| Identity::parse(&texts[0], &texts[1], texts.get(2), protocols))
                .with_context(|| format!("TLS on the {port} port"))?;
        describe_counter!(HANDSHAKE_ERRORS, "TLS handshakes that the server or the client has rejected, by port");
        let errors = counter!(HANDSHAKE_ERRORS, "port" => port);
        Ok(Self { port, identity, client_name, errors, last_warning: Mutex::new(None) })
    }

    /// Returns the encrypted connection, or reports why the client gets none.
    pub(crate) async fn accept(&self, stream: TcpStream) -> Option<TlsStream<TcpStream>> {
        let client = stream.peer_addr().ok().map(tracing::field::display);
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.handshake(stream)).await;
        let error = match handshake.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => return Some(stream),
            Err(error) => error,
        };
        // Other errors mean that the client has left or is silent, as after a TCP health check.
        let is_rejected = error.kind() == ErrorKind::InvalidData;
        self.errors.increment(is_rejected.into());
        // The error may list the names in the client's certificate.
        let port = self.port;
        let error = abbreviated(&with_remedy(error).to_string(), 300);
        if is_rejected && self.is_warning_due() {
            tracing::warn!(port, client, ?error, "TLS handshake failed; closing the connection");
        } else {
            tracing::debug!(port, client, ?error, "TLS handshake failed; closing the connection");
        }
        None
    }

    async fn handshake(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let stream = TlsAcceptor::from(Arc::clone(&self.identity.get().config)).accept(stream).await?;
        if let Some(name) = &self.client_name {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            certificate
                .ok_or(rustls::Error::NoCertificatesPresented)
                .and_then(|certificate| verify_server_name(&ParsedCertificate::try_from(certificate)?, name))
                .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        }
        Ok(stream)
    }

    #[allow(clippy::disallowed_methods, reason = "the time only limits the log")]
    fn is_warning_due(&self) -> bool {
        let mut last = self.last_warning.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= WARNING_GAP);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// Rewords the error of a handshake if the other side has presented an authority as its own certificate.
pub(crate) fn with_remedy(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(cause)))
            if matches!(cause.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
        {
            let remedy = "the certificate of the other side has CA:TRUE, which only an authority may have; create it \
                          again, with `-addext basicConstraints=critical,CA:FALSE` for `openssl req -x509`";
            io::Error::new(error.kind(), remedy)
        }
        _ => error,
    }
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acceptor").field("port", &self.port).finish_non_exhaustive()
    }
}

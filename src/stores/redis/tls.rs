//! Certificates and ciphers of TLS connections.

use ::redis::{ClientTlsConfig, ConnectionAddr, ConnectionInfo, TlsCertificates};
use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};

use crate::setting::InvalidSetting;

use super::Builder;

impl Builder {
    /// Trusts only these certificate authorities, instead of those of the operating system. `pem` is the content of a
    /// PEM file with one or more certificates. Needs a [feature for TLS](super::Redis::builder), and `rediss://` URLs.
    ///
    /// The client still reads the authorities of the operating system, and cannot connect if that fails. Set the
    /// variable `SSL_CERT_FILE` to a readable file of certificates in that case, and unset `SSL_CERT_DIR`.
    pub fn ca_certificate(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.certificates.get_or_insert(NONE).root_cert = Some(pem.into());
        self
    }

    /// Sets the certificate that identifies this client, for a server with `tls-auth-clients yes`. `chain` and `key`
    /// are the contents of PEM files. Needs a [feature for TLS](super::Redis::builder), and `rediss://` URLs.
    ///
    /// The certificate cannot be replaced later. After a renewal, build a new [`Redis`](super::Redis), and new
    /// limiters from it. They share the same counts.
    pub fn client_certificate(mut self, chain: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        let identity = ClientTlsConfig { client_cert: chain.into(), client_key: key.into() };
        self.certificates.get_or_insert(NONE).client_tls = Some(identity);
        self
    }
}

const NONE: TlsCertificates = TlsCertificates { client_tls: None, root_cert: None };

pub(super) fn is_used(info: &ConnectionInfo) -> bool {
    matches!(info.addr(), ConnectionAddr::TcpTls { .. })
}

/// Makes ring the process's provider of ciphers, unless it has one. Otherwise rustls would choose by its Cargo
/// features, and panic if another dependency enables a second provider.
#[cfg(feature = "redis-tls")]
pub(super) fn choose_provider() {
    if CryptoProvider::get_default().is_none() {
        // This fails only if another thread has just installed a provider.
        let _installed = ring_provider().install_default();
    }
}

#[cfg(feature = "redis-tls")]
#[allow(deprecated, reason = "ring has no post-quantum key exchange, but the library needs no second C library for it")]
fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Checks the certificates at startup. The Redis client would accept some unusable ones, and then fail to connect.
///
/// The errors quote nothing, because a misplaced argument may be a private key.
pub(super) fn check(certificates: &TlsCertificates) -> Result<(), InvalidSetting> {
    if let Some(pem) = &certificates.root_cert {
        let is_valid = |chain: Vec<_>| RootCertStore::empty().add_parsable_certificates(chain).1 == 0;
        if !parse(pem).is_some_and(is_valid) {
            return Err(InvalidSetting::new("ca_certificate", "invalid", "the content of a PEM file of certificates"));
        }
    }
    if let Some(ClientTlsConfig { client_cert, client_key }) = &certificates.client_tls {
        let bounds = "the contents of two PEM files: a certificate chain and its unencrypted private key";
        let invalid = |what: &str| InvalidSetting::new("client_certificate", what, bounds);
        let chain = parse(client_cert).ok_or_else(|| invalid("without a certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(client_key).map_err(|_| invalid("without a private key"))?;
        let provider = CryptoProvider::get_default().cloned();
        #[cfg(feature = "redis-tls")]
        let provider = provider.or_else(|| Some(ring_provider().into()));
        // Letting rustls choose a provider here would break a later `install_default`. Connecting checks the key too.
        if let Some(provider) = provider {
            CertifiedKey::from_der(chain, key, &provider).map_err(|error| invalid(&format!("invalid ({error})")))?;
        }
    }
    Ok(())
}

/// Returns `None` unless `pem` is well-formed and has a certificate.
fn parse(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok().filter(|chain| !chain.is_empty())
}

//! The certificate, key and client authorities of a port, parsed and checked.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use metrics::{describe_gauge, gauge};
use rustls::{
    CertificateError, ClientConfig, Error, RootCertStore, ServerConfig,
    client::verify_server_cert_signed_by_trust_anchor,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject as _},
    server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier},
};

use crate::credentials::{Credentials, Text};

const EXPIRY: &str = "peerlimit_server_certificate_expiry_timestamp_seconds";

pub(super) struct Identity {
    pub(super) config: Arc<ServerConfig>,
    expiry: UnixTime,
}

impl Credentials for Identity {
    const KIND: &'static str = "tls";

    fn record(&self, port: &'static str) {
        describe_gauge!(EXPIRY, "The Unix time at which the certificate in force expires, by port");
        gauge!(EXPIRY, "port" => port).set(self.expiry.as_secs() as f64);
    }
}

impl Identity {
    /// Parses the files of a port that speaks `protocols`, which are names for ALPN.
    pub(super) fn parse(cert: &Text, key: &Text, client_ca: Option<&Text>, protocols: &[&str]) -> anyhow::Result<Self> {
        let chain = certificates(cert)?;
        let expiry =
            expiry(&chain[0]).map_err(|error| anyhow!("the first certificate in {:?} {error:#}", cert.path))?;
        let (private, provider) = (private_key(key)?, provider());
        let verifier = match client_ca {
            Some(text) => {
                WebPkiClientVerifier::builder_with_provider(roots(text)?.into(), Arc::clone(&provider)).build()?
            }
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let mut config = match builder.with_client_cert_verifier(verifier).with_single_cert(chain, private) {
            Ok(config) => config,
            Err(Error::InconsistentKeys(_)) => {
                bail!("the key in {:?} does not match the first certificate in {:?}", key.path, cert.path)
            }
            Err(error) => {
                bail!("the key in {:?} must be RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519: {error}", key.path)
            }
        };
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        // A resumed session would skip the check of a client certificate that has expired since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self { config: Arc::new(config), expiry })
    }
}

/// Returns the settings of a client that trusts the authorities in `ca`. `identity` is its certificate and its key.
pub(crate) fn client_config(ca: &Text, identity: Option<(Text, Text)>) -> anyhow::Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots(ca)?);
    let Some((cert, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    let config = builder.with_client_auth_cert(certificates(&cert)?, private_key(&key)?);
    config.with_context(|| format!("cannot use the key in {:?} with the certificate in {:?}", key.path, cert.path))
}

#[allow(deprecated, reason = "it lacks post-quantum algorithms, but the other provider needs a second C library")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn private_key(Text { path, content }: &Text) -> anyhow::Result<PrivateKeyDer<'static>> {
    // The errors of the PEM parser quote lines, which may hold the key.
    PrivateKeyDer::from_pem_slice(content.as_bytes())
        .map_err(|_| anyhow!("{path:?} must have a complete private key in PEM, without a password"))
}

fn roots(text: &Text) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    certificates(text)?.into_iter().try_for_each(|root| roots.add(root))?;
    Ok(roots)
}

/// Returns the certificates of a file, at least one.
fn certificates(Text { path, content }: &Text) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_slice_iter(content.as_bytes()).collect::<Result<Vec<_>, _>>().ok();
    // The parser skips a certificate whose first line is damaged, or joined to the end of the previous one.
    let all = all.filter(|all| content.matches(" CERTIFICATE-").count() == 2 * all.len());
    let all = all.with_context(|| format!("{path:?} has an incomplete or damaged section of PEM"))?;
    ensure!(!all.is_empty(), "{path:?} has no certificate in PEM");
    // rustls would send the rest of a chain without parsing it.
    for (number, certificate) in (1..).zip(&all) {
        let parsed = RootCertStore::empty().add(certificate.clone());
        parsed.with_context(|| format!("certificate {number} in {path:?} is damaged"))?;
    }
    Ok(all)
}

/// Returns the end of a certificate's validity, or an error if it is not valid now.
fn expiry(certificate: &CertificateDer<'_>) -> anyhow::Result<UnixTime> {
    let parsed = ParsedCertificate::try_from(certificate).context("is not valid X.509 of version 3")?;
    // rustls reveals the dates only in its errors. It checks them before it looks for an authority.
    let verify = |time| verify_server_cert_signed_by_trust_anchor(&parsed, &RootCertStore::empty(), &[], time, &[]);
    let date = |time: UnixTime| {
        humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs()))
    };
    match [UnixTime::now(), UnixTime::since_unix_epoch(Duration::MAX)].map(verify) {
        [Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })), _] => {
            bail!("expired at {}", date(not_after))
        }
        [Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. })), _] => {
            bail!("is not valid before {}", date(not_before))
        }
        [_, Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }))] => Ok(not_after),
        _ => bail!("has invalid dates"),
    }
}

//! The certificate, key and client authorities of a port, parsed and checked.

use std::{path::Path, sync::Arc, time::SystemTime};

use anyhow::{Context as _, anyhow, ensure};
use metrics::{describe_gauge, gauge};
use rustls::{
    ClientConfig, Error, RootCertStore, ServerConfig,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::{NoServerSessionStorage, WebPkiClientVerifier},
};

use crate::credentials::{Credentials, Text};

use super::validity::{first_expiry, own_expiry};

const EXPIRY: &str = "peerlimit_server_certificate_expiry_timestamp_seconds";
const AUTHORITY_EXPIRY: &str = "peerlimit_server_authority_expiry_timestamp_seconds";

pub(super) struct Identity {
    pub(super) config: Arc<ServerConfig>,
    expiry: Option<SystemTime>,
    /// The first expiry among the rest of the port's own chain, and among the authorities of clients, with its label.
    authorities: [(&'static str, Option<SystemTime>); 2],
}

impl Credentials for Identity {
    const KIND: &'static str = "tls";

    fn record(&self, port: &'static str) {
        let seconds = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        describe_gauge!(EXPIRY, "The Unix time at which the certificate in force expires, by port");
        self.expiry.inspect(|time| gauge!(EXPIRY, "port" => port).set(seconds(*time)));
        describe_gauge!(AUTHORITY_EXPIRY, "The Unix time at which the first authority expires, by port and kind");
        for (kind, expiry) in self.authorities {
            expiry.inspect(|time| gauge!(AUTHORITY_EXPIRY, "port" => port, "kind" => kind).set(seconds(*time)));
        }
    }
}

impl Identity {
    /// Parses the files of a port that speaks `protocols`, which are names for ALPN.
    pub(super) fn parse(cert: &Text, key: &Text, client_ca: Option<&Text>, protocols: &[&str]) -> anyhow::Result<Self> {
        let chain = certificates(cert)?;
        let expiry = own_expiry(&chain[0], &cert.path)
            .map_err(|error| anyhow!("the first certificate in {:?} {error:#}", cert.path))?;
        let clients = client_ca.map(certificates).transpose()?.unwrap_or_default();
        let of_clients = client_ca.and_then(|text| first_expiry(&clients, &text.path));
        let authorities = [("chain", first_expiry(&chain[1..], &cert.path)), ("clients", of_clients)];
        let private = private_key(key)?;
        let provider = provider();
        let verifier = match client_ca {
            Some(text) => {
                WebPkiClientVerifier::builder_with_provider(roots(text)?.into(), Arc::clone(&provider)).build()?
            }
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = builder.with_client_cert_verifier(verifier).with_single_cert(chain, private);
        let mut config = config.map_err(|error| unusable_key(&error, &key.path, &cert.path))?;
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        // A resumed session would skip the check of a client certificate that has expired since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self { config: Arc::new(config), expiry, authorities })
    }
}

/// Returns the settings of a client that trusts the authorities in `ca`. `identity` is its certificate and its key.
pub(crate) fn client_config(ca: &Text, identity: Option<(Text, Text)>) -> anyhow::Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots(ca)?);
    let Some((cert, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    let config = builder.with_client_auth_cert(certificates(&cert)?, private_key(&key)?);
    config.map_err(|error| unusable_key(&error, &key.path, &cert.path))
}

/// Explains why rustls has rejected a key together with its certificate.
fn unusable_key(error: &Error, key: &Path, cert: &Path) -> anyhow::Error {
    match error {
        Error::InconsistentKeys(_) => anyhow!("the key in {key:?} does not match the first certificate in {cert:?}"),
        Error::InvalidCertificate(_) => anyhow!("cannot use the first certificate in {cert:?}: {error}"),
        _ => anyhow!(
            "the key in {key:?} must be RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519. An EC key needs its public \
             part and the name of its curve, which `openssl ec -param_enc named_curve -in OLD -out NEW` adds: {error}"
        ),
    }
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

//! The dates of certificates.

use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use humantime::format_rfc3339_seconds;
use rustls::{pki_types::CertificateDer, server::ParsedCertificate};
use x509_cert::{
    certificate::{CertificateInner, Raw},
    der::{self, Decode as _},
};

/// Returns the first and the last time at which a certificate is valid.
fn dates(certificate: &CertificateDer<'_>) -> der::Result<[SystemTime; 2]> {
    // Like rustls, this profile accepts serial numbers of any length.
    let parsed = CertificateInner::<Raw>::from_der(certificate)?;
    let validity = parsed.tbs_certificate().validity();
    Ok([validity.not_before, validity.not_after].map(|time| SystemTime::UNIX_EPOCH + time.to_unix_duration()))
}

/// Returns when the certificate of a port expires, or an error if it is not valid now.
#[allow(clippy::disallowed_methods, reason = "clients check the dates by the clock of the system too")]
pub(super) fn own_expiry(certificate: &CertificateDer<'_>) -> anyhow::Result<SystemTime> {
    ParsedCertificate::try_from(certificate).context("is not valid X.509 of version 3")?;
    let ([start, end], now) = (dates(certificate).context("is not valid X.509")?, SystemTime::now());
    ensure!(now <= end, "expired at {}", format_rfc3339_seconds(end));
    ensure!(now >= start, "is not valid before {}", format_rfc3339_seconds(start));
    Ok(end)
}

/// Returns when the first of some authorities expires. An authority that only rustls can parse stays in use.
pub(super) fn first_expiry(authorities: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let warn =
        |error: &der::Error| tracing::warn!(%error, "cannot read the dates of an authority; the metric omits it");
    authorities.iter().filter_map(|it| dates(it).inspect_err(warn).ok()).map(|[_, end]| end).min()
}

//! The dates of certificates. Only rustls decides whether a certificate is well-formed.

use std::{path::Path, time::SystemTime};

use anyhow::{Context as _, bail};
use rustls::{pki_types::CertificateDer, server::ParsedCertificate};
use x509_cert::{
    der::{self, AnyRef, Decode as _, Reader as _, SliceReader, Tagged as _},
    time::Time,
};

use crate::times;

/// Returns the first and the last time at which a certificate is valid, in DER (RFC 5280, section 4.1).
///
/// Skips the other fields, because `x509_cert` rejects some that rustls accepts, such as a UUID as an identifier.
fn encoded_dates(certificate: &[u8]) -> der::Result<[&[u8]; 2]> {
    fn enter<'a>(reader: &mut SliceReader<'a>) -> der::Result<SliceReader<'a>> {
        SliceReader::new(AnyRef::decode(reader)?.value())
    }
    let mut signed = enter(&mut SliceReader::new(certificate)?)?;
    let mut fields = enter(&mut signed)?;
    // Version 1 omits the version, and starts with the serial number.
    if AnyRef::decode(&mut fields)?.tag().is_context_specific() {
        let _serial_number = fields.tlv_bytes()?;
    }
    let _algorithm = fields.tlv_bytes()?;
    let _issuer = fields.tlv_bytes()?;
    let mut validity = enter(&mut fields)?;
    Ok([validity.tlv_bytes()?, validity.tlv_bytes()?])
}

/// Returns the first and the last time at which a certificate is valid. Warns of each one that is unreadable.
fn dates(certificate: &[u8], file: &Path) -> [Option<SystemTime>; 2] {
    let warn = |error: &der::Error| {
        tracing::warn!(?file, %error, "cannot read a date of a certificate; using it without monitoring that date");
    };
    let Ok(encoded) = encoded_dates(certificate).inspect_err(warn) else { return [None; 2] };
    encoded.map(|date| Some(SystemTime::UNIX_EPOCH + Time::from_der(date).inspect_err(warn).ok()?.to_unix_duration()))
}

/// Returns when the certificate of a port expires, if that is readable, or an error if it is not valid now.
#[allow(clippy::disallowed_methods, reason = "clients check the dates by the clock of the system too")]
pub(super) fn own_expiry(certificate: &CertificateDer<'_>, file: &Path) -> anyhow::Result<Option<SystemTime>> {
    ParsedCertificate::try_from(certificate).context("is not valid X.509 of version 3")?;
    let now = SystemTime::now();
    match dates(certificate, file) {
        [_, Some(end)] if now > end => bail!("expired at {}", times::date(end)),
        [Some(start), _] if now < start => bail!("is not valid before {}", times::date(start)),
        [_, end] => Ok(end),
    }
}

/// Returns when the first of some authorities expires.
pub(super) fn first_expiry(authorities: &[CertificateDer<'_>], file: &Path) -> Option<SystemTime> {
    authorities.iter().map(|it| dates(it, file)).filter_map(|[_, end]| end).min()
}

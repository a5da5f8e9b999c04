//! Reads names and other fields from X.509 certificates.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Maximum size of a certificate to parse. rustls has the same limit in handshakes.
const MAX_CERTIFICATE_BYTES: usize = 64 << 10;

/// Maximum size of a common name. X.509 allows 64 characters.
const MAX_COMMON_NAME_BYTES: usize = 256;

/// Parses a DER certificate; `None` if invalid.
pub(crate) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let bytes = certificate.as_ref();
    if bytes.len() > MAX_CERTIFICATE_BYTES {
        return None;
    }
    let (rest, parsed) = X509Certificate::from_der(bytes).ok()?;
    rest.is_empty().then_some(parsed)
}

/// A certificate's validity period, in Unix seconds.
#[must_use]
pub fn validity_period(certificate: &CertificateDer<'_>) -> Option<Range<u64>> {
    let parsed = parse(certificate)?;
    let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
    let validity = parsed.validity();
    Some(seconds(validity.not_before.timestamp())..seconds(validity.not_after.timestamp()).saturating_add(1))
}

/// A certificate's public key and algorithm, as DER `SubjectPublicKeyInfo`.
#[must_use]
pub fn public_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    Some(parse(certificate)?.public_key().raw.to_vec())
}

/// The subject's common name; `None` unless there is exactly one and it is a valid string.
#[must_use]
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    let parsed = parse(certificate)?;
    let mut names = parsed.subject().iter_common_name();
    let (name, second) = (names.next()?, names.next());
    let name = name.as_str().ok()?;
    let is_valid = second.is_none() && !name.is_empty() && name.len() <= MAX_COMMON_NAME_BYTES;
    is_valid.then(|| Arc::from(name))
}

/// A certificate's DNS and IP subject alternative names (SANs).
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SubjectAltNames {
    /// DNS names, which may start with a `*` wildcard.
    pub dns: Vec<String>,
    /// The IP addresses that the certificate is valid for.
    pub addresses: Vec<IpAddr>,
}

/// A certificate's subject alternative names; `None` if it cannot be parsed.
#[must_use]
pub fn subject_alt_names(certificate: &CertificateDer<'_>) -> Option<SubjectAltNames> {
    parse_alt_names(&parse(certificate)?)
}

fn parse_alt_names(parsed: &X509Certificate<'_>) -> Option<SubjectAltNames> {
    let mut found = SubjectAltNames::default();
    let Some(names) = parsed.subject_alternative_name().ok()? else {
        return Some(found);
    };
    for name in &names.value.general_names {
        if let GeneralName::DNSName(name) = name {
            found.dns.push((*name).to_owned());
        } else if let GeneralName::IPAddress(bytes) = name {
            found.addresses.push(ip_from_bytes(bytes)?);
        }
    }
    Some(found)
}

fn ip_from_bytes(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Whether the certificate's SANs match this hostname or IP address. A `*` matches exactly one leftmost label.
#[must_use]
pub fn matches_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    parse(certificate).is_some_and(|parsed| alt_names_match(&parsed, host))
}

pub(crate) fn alt_names_match(parsed: &X509Certificate<'_>, host: &str) -> bool {
    let Some(alt_names) = parse_alt_names(parsed) else {
        return false;
    };
    if let Ok(address) = host.parse::<IpAddr>() {
        return alt_names.addresses.contains(&address);
    }
    let host = host.strip_suffix('.').unwrap_or(host);
    let labels = host.split_once('.').filter(|(first, _)| !first.is_empty());
    alt_names.dns.iter().any(|name| match name.strip_prefix("*.") {
        Some(parent) => labels.is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(parent)),
        None => !host.is_empty() && name.eq_ignore_ascii_case(host),
    })
}

/// The SHA-256 of a DER certificate, in lower-case hex.
#[must_use]
pub fn fingerprint(certificate: &[u8]) -> String {
    let digest = Sha256::digest(certificate);
    hex::encode(digest)
}

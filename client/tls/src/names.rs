//! Whom a certificate is for.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The longest certificate that is looked into; rustls takes no longer one in a handshake either.
const MAX_CERTIFICATE_BYTES: usize = 64 << 10;

/// The longest common name that is taken for one: X.509 allows 64 letters.
const MAX_COMMON_NAME_BYTES: usize = 256;

/// Reads one; `None` for what is none.
pub(crate) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let bytes = certificate.as_ref();
    if bytes.len() > MAX_CERTIFICATE_BYTES {
        return None;
    }
    let (rest, parsed) = X509Certificate::from_der(bytes).ok()?;
    rest.is_empty().then_some(parsed)
}

/// From when to when a certificate is valid, in seconds since 1970.
#[must_use]
pub fn validity(certificate: &CertificateDer<'_>) -> Option<Range<u64>> {
    let parsed = parse(certificate)?;
    let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
    let validity = parsed.validity();
    Some(seconds(validity.not_before.timestamp())..seconds(validity.not_after.timestamp()).saturating_add(1))
}

/// The public key of a certificate, with the name of its algorithm (`SubjectPublicKeyInfo`).
#[must_use]
pub fn public_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    Some(parse(certificate)?.public_key().raw.to_vec())
}

/// The common name of the subject; none if there is no single one that is text.
#[must_use]
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    let parsed = parse(certificate)?;
    let mut names = parsed.subject().iter_common_name();
    let (name, second) = (names.next()?, names.next());
    let name = name.as_str().ok()?;
    let is_valid = second.is_none() && !name.is_empty() && name.len() <= MAX_COMMON_NAME_BYTES;
    is_valid.then(|| Arc::from(name))
}

/// The alternative names that say where somebody is.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SubjectAltNames {
    /// Names, some with a `*` in front.
    pub dns: Vec<String>,
    /// Addresses.
    pub addresses: Vec<IpAddr>,
}

/// `None` for what cannot be read.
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
            found.addresses.push(address(bytes)?);
        }
    }
    Some(found)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Whether it is for this name or address, by its alternative names. A `*` stands for one whole part of a name, the first.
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

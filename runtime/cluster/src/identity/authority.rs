//! The cluster's own authority: each host gets a certificate that names it, and not its address, which may change.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SubjectPublicKeyInfo, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

use super::own_host::{AUTHORITY, AUTHORITY_KEY, Folder};
use crate::error::ClusterError;

/// The name by which every host is called: the certificate says which one it is by its common name.
pub(crate) const HOST: &str = "host.berth.internal";

/// Certificates begin earlier: clocks differ.
const BEFORE: Duration = Duration::from_secs(3600);
/// How long a host's certificate holds, and how long before its end a new one is asked for.
const HOLDS: Duration = Duration::from_secs(30 * 86_400);
pub(crate) const RENEWED_BEFORE: Duration = Duration::from_secs(10 * 86_400);
/// The same for the authority's.
const AUTHORITY_HOLDS: Duration = Duration::from_secs(3650 * 86_400);
pub(crate) const AUTHORITY_RENEWED_BEFORE: Duration = Duration::from_secs(1825 * 86_400);

/// A certificate and its private key, in PEM.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Pair {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

fn failed(error: &rcgen::Error) -> ClusterError {
    ClusterError::internal("making a certificate", error)
}

fn valid_for(params: &mut CertificateParams, time: Duration) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = date_time_ymd(1970, 1, 1) + now;
    params.not_before = now - BEFORE;
    params.not_after = now + time;
}

/// Makes an authority.
pub(crate) fn create() -> Result<Pair, ClusterError> {
    certify(&KeyPair::generate().map_err(|error| failed(&error))?)
}

fn certify(key: &KeyPair) -> Result<Pair, ClusterError> {
    let mut params = CertificateParams::default();
    valid_for(&mut params, AUTHORITY_HOLDS);
    // It covers what its key has signed before, and a member whose clock is years ahead locks no host out.
    params.not_before = date_time_ymd(2000, 1, 1);
    params
        .distinguished_name
        .push(DnType::CommonName, "berth cluster");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let certificate = params.self_signed(key).map_err(|error| failed(&error))?;
    Ok(Pair {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

/// A new private key, and the public one that is sent to the authority.
pub(crate) fn new_key() -> Result<(String, String), ClusterError> {
    let key = KeyPair::generate().map_err(|error| failed(&error))?;
    Ok((key.serialize_pem(), key.public_key_pem()))
}

impl Pair {
    /// A certificate for the same authority that ends later. With the same name and key, a host that has missed it still believes
    /// the others, and they believe that host.
    pub(crate) fn renewed(&self) -> Result<String, ClusterError> {
        let key = KeyPair::from_pem(&self.key).map_err(|error| failed(&error))?;
        Ok(certify(&key)?.certificate)
    }

    /// A certificate for a host, followed by that of this authority.
    pub(crate) fn sign(&self, host: &str, public_key: &str) -> Result<String, ClusterError> {
        let made = || {
            let mut params = CertificateParams::new(vec![HOST.to_owned()])?;
            valid_for(&mut params, HOLDS);
            params.distinguished_name.push(DnType::CommonName, host);
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ];
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.use_authority_key_identifier_extension = true;
            let issuer = Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)?;
            params.signed_by(&SubjectPublicKeyInfo::from_pem(public_key)?, &issuer)
        };
        let certificate = made().map_err(|error| failed(&error))?;
        Ok(certificate.pem() + &self.certificate)
    }
}

/// The blocks of a PEM file.
pub(crate) fn blocks(text: &str) -> Vec<String> {
    const BEGIN: &str = "-----BEGIN ";
    text.split(BEGIN)
        .skip(1)
        .map(|rest| format!("{BEGIN}{rest}"))
        .collect()
}

/// Whether two certificates are for the same key.
pub(crate) fn is_same(one: &str, other: &str) -> bool {
    public_key(one).is_some_and(|key| Some(key) == public_key(other))
}

fn public_key(certificate: &str) -> Option<Vec<u8>> {
    berth_tls::public_key(&CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?)
}

impl Folder {
    /// The certificate of the authority that signs.
    pub(crate) fn authority_certificate(&self) -> Result<String, ClusterError> {
        Ok(blocks(&self.read(AUTHORITY)?)
            .into_iter()
            .next()
            .unwrap_or_default())
    }

    /// The same with its key, if this host has that.
    pub(crate) fn authority(&self) -> Option<Pair> {
        let certificate = self.authority_certificate().ok()?;
        let public = public_key(&certificate)?;
        let fits =
            |key: &String| KeyPair::from_pem(key).is_ok_and(|key| public.ends_with(key.public_key_raw()));
        let key = blocks(&self.read(AUTHORITY_KEY).ok()?).into_iter().find(fits)?;
        Some(Pair { certificate, key })
    }

    /// Changes the blocks of a PEM file.
    pub(crate) fn change_blocks(
        &self,
        file: &str,
        change: impl FnOnce(&mut Vec<String>),
    ) -> Result<(), ClusterError> {
        let mut all = blocks(&self.read(file)?);
        change(&mut all);
        self.write(file, &all.concat())
    }
}

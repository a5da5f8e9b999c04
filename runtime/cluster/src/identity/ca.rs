//! The cluster CA. A host certificate contains the host's ID rather than its address, which may change.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SubjectPublicKeyInfo, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

use super::local_host::{CA_CERT_FILE, CA_KEY_FILE, ClusterDir};
use crate::error::ClusterError;

/// TLS server name shared by all hosts. The certificate's common name identifies the host.
pub(crate) const TLS_SERVER_NAME: &str = "host.berth.internal";

/// Certificates are backdated by this much to tolerate clock skew.
const CERT_BACKDATE: Duration = Duration::from_secs(3600);
/// Validity of a host certificate, and how long before expiry it is renewed.
const HOST_CERT_VALIDITY: Duration = Duration::from_secs(30 * 86_400);
pub(crate) const HOST_CERT_RENEW_BEFORE: Duration = Duration::from_secs(10 * 86_400);
/// Validity of the CA certificate, and how long before expiry it is renewed.
const CA_CERT_VALIDITY: Duration = Duration::from_secs(3650 * 86_400);
pub(crate) const CA_CERT_RENEW_BEFORE: Duration = Duration::from_secs(1825 * 86_400);

/// A certificate and its private key, in PEM.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CaKeyPair {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

fn certificate_error(error: &rcgen::Error) -> ClusterError {
    ClusterError::internal("creating a certificate", error)
}

fn set_validity(params: &mut CertificateParams, time: Duration) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = date_time_ymd(1970, 1, 1) + now;
    params.not_before = now - CERT_BACKDATE;
    params.not_after = now + time;
}

/// Generates a new CA.
pub(crate) fn generate_ca() -> Result<CaKeyPair, ClusterError> {
    self_sign(&KeyPair::generate().map_err(|error| certificate_error(&error))?)
}

fn self_sign(key: &KeyPair) -> Result<CaKeyPair, ClusterError> {
    let mut params = CertificateParams::default();
    set_validity(&mut params, CA_CERT_VALIDITY);
    // Give the CA certificate a fixed, early start date. It then also covers host certificates signed before
    // it was renewed, and is valid everywhere even if the issuing member's clock is years ahead.
    params.not_before = date_time_ymd(2000, 1, 1);
    params.distinguished_name.push(DnType::CommonName, "berth cluster");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let certificate = params.self_signed(key).map_err(|error| certificate_error(&error))?;
    Ok(CaKeyPair {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

/// Generates a private key and the public key to send to the CA, both in PEM.
pub(crate) fn generate_key_pair() -> Result<(String, String), ClusterError> {
    let key = KeyPair::generate().map_err(|error| certificate_error(&error))?;
    Ok((key.serialize_pem(), key.public_key_pem()))
}

impl CaKeyPair {
    /// Issues a CA certificate with a later expiry. Subject and key are unchanged, so a host that missed the
    /// renewal and its peers still trust each other.
    pub(crate) fn renew_certificate(&self) -> Result<String, ClusterError> {
        let key = KeyPair::from_pem(&self.key).map_err(|error| certificate_error(&error))?;
        Ok(self_sign(&key)?.certificate)
    }

    /// Issues a host certificate and returns it followed by the CA certificate.
    pub(crate) fn sign(&self, host: &str, public_key: &str) -> Result<String, ClusterError> {
        let issue = || {
            let mut params = CertificateParams::new(vec![TLS_SERVER_NAME.to_owned()])?;
            set_validity(&mut params, HOST_CERT_VALIDITY);
            params.distinguished_name.push(DnType::CommonName, host);
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.use_authority_key_identifier_extension = true;
            let issuer = Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)?;
            params.signed_by(&SubjectPublicKeyInfo::from_pem(public_key)?, &issuer)
        };
        let certificate = issue().map_err(|error| certificate_error(&error))?;
        Ok(certificate.pem() + &self.certificate)
    }
}

/// The blocks of a PEM file.
pub(crate) fn pem_blocks(text: &str) -> Vec<String> {
    const PEM_BEGIN_MARKER: &str = "-----BEGIN ";
    text.split(PEM_BEGIN_MARKER)
        .skip(1)
        .map(|rest| format!("{PEM_BEGIN_MARKER}{rest}"))
        .collect()
}

/// Whether two certificates are for the same key.
pub(crate) fn has_same_key(one: &str, other: &str) -> bool {
    public_key(one).is_some_and(|key| Some(key) == public_key(other))
}

fn public_key(certificate: &str) -> Option<Vec<u8>> {
    berth_tls::public_key(&CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?)
}

impl ClusterDir {
    /// The certificate of the active (signing) CA.
    pub(crate) fn ca_certificate(&self) -> Result<String, ClusterError> {
        Ok(pem_blocks(&self.read(CA_CERT_FILE)?)
            .into_iter()
            .next()
            .unwrap_or_default())
    }

    /// The active CA's certificate and private key, if this host has the key.
    pub(crate) fn ca_key_pair(&self) -> Option<CaKeyPair> {
        let certificate = self.ca_certificate().ok()?;
        let public = public_key(&certificate)?;
        let fits = |key: &String| KeyPair::from_pem(key).is_ok_and(|key| public.ends_with(key.public_key_raw()));
        let key = pem_blocks(&self.read(CA_KEY_FILE).ok()?).into_iter().find(fits)?;
        Some(CaKeyPair { certificate, key })
    }

    /// Reads the certificates or keys in a PEM file, applies `change` to the list and writes it back.
    pub(crate) fn update_pem_blocks(
        &self,
        file: &str,
        change: impl FnOnce(&mut Vec<String>),
    ) -> Result<(), ClusterError> {
        let mut all = pem_blocks(&self.read(file)?);
        change(&mut all);
        self.write(file, &all.concat())
    }
}

//! Certificate verification for both directions: signed by a trusted CA, not revoked, and issued for an allowed name.

use crate::tls::TlsSettings;
use crate::tls::material::LoadedCertificates;
use berth_tls::{CaClientVerifier, CaServerVerifier, InsecureVerifier, common_name, matches_host};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error, OtherError};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;

/// An allowlist of common names and host names; a certificate must match one.
#[derive(Clone, Debug, Default)]
struct AllowedNames {
    common_names: Vec<String>,
    hosts: Vec<String>,
}

/// The certificate is signed by a trusted CA but is not on the allowlist.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the certificate is for none of the allowed names (common name {:?})", common_name.as_deref().unwrap_or_default())]
pub(crate) struct NameNotAllowed {
    common_name: Option<Arc<str>>,
}

impl AllowedNames {
    fn from_settings(settings: &TlsSettings) -> AllowedNames {
        AllowedNames {
            common_names: settings.allowed_cn.clone(),
            hosts: settings.allowed_hostname.clone(),
        }
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        if self.common_names.is_empty() && self.hosts.is_empty() {
            return Ok(());
        }
        let common_name = common_name(certificate);
        let has_name = common_name
            .as_ref()
            .is_some_and(|own| self.common_names.iter().any(|name| **name == **own));
        if has_name || self.hosts.iter().any(|host| matches_host(certificate, host)) {
            return Ok(());
        }
        let error = OtherError(Arc::new(NameNotAllowed { common_name }));
        Err(Error::InvalidCertificate(CertificateError::Other(error)))
    }
}

/// Verifies client certificates on inbound connections.
#[derive(Debug)]
struct ClientVerifier {
    inner: CaClientVerifier,
    allowed: AllowedNames,
}

/// A port's client certificate verifier; `None` without trusted CAs.
pub(crate) fn client_verifier(
    settings: &TlsSettings,
    material: &LoadedCertificates,
) -> Option<Arc<dyn ClientCertVerifier>> {
    let trusted_cas = material.trusted_cas.as_ref()?;
    Some(Arc::new(ClientVerifier {
        inner: CaClientVerifier::new(Arc::clone(trusted_cas)),
        allowed: AllowedNames::from_settings(settings),
    }))
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        self.allowed.check(end_entity)?;
        Ok(verified)
    }

    berth_tls::delegate_signature_checks!(self => self.inner);
}

/// Verifies server certificates on outbound peer connections.
#[derive(Debug)]
struct ServerVerifier {
    inner: CaServerVerifier,
    allowed: AllowedNames,
}

/// The verifier for dialed peers; `None` with neither a trusted CA nor self-signed certificates.
///
/// Self-signed certificates provide encryption but no authentication.
pub(crate) fn server_verifier(
    settings: &TlsSettings,
    material: &LoadedCertificates,
    provider: &Arc<CryptoProvider>,
) -> Option<Arc<dyn ServerCertVerifier>> {
    match &material.trusted_cas {
        None if settings.self_signed => Some(Arc::new(InsecureVerifier(Arc::clone(provider)))),
        None => None,
        Some(trusted_cas) => Some(Arc::new(ServerVerifier {
            inner: CaServerVerifier::new(Arc::clone(trusted_cas)),
            allowed: AllowedNames::from_settings(settings),
        })),
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self
            .inner
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
        self.allowed.check(end_entity)?;
        Ok(verified)
    }

    berth_tls::delegate_signature_checks!(self => self.inner);
}

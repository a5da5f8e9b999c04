//! The TLS settings of an access port.

use std::io;
use std::path::Path;
use std::sync::Arc;

use berth_tls::{InsecureVerifier, Pem, SUPPORTED_TLS_VERSIONS, TlsIdentity, TlsIdentityError};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, Error, ServerConfig};

pub(crate) fn server_config(pem: &str, protocols: &[&str]) -> io::Result<Arc<ServerConfig>> {
    let provider = Arc::new(berth_tls::provider());
    let pem = Pem::from_bytes(Path::new("the server certificate"), pem.into());
    let identity = TlsIdentity::new(&pem, &pem, &provider)
        .map_err(|(TlsIdentityError::Cert(error) | TlsIdentityError::Key(error))| io::Error::other(error))?;
    let mut config = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(SUPPORTED_TLS_VERSIONS)
        .map_err(io::Error::other)?
        .with_client_cert_verifier(Arc::new(KeyPossessionVerifier(InsecureVerifier(provider))))
        .with_cert_resolver(identity.resolver());
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    Ok(Arc::new(config))
}

/// Checks only that a client has the key of its certificate. The grant is looked up after the handshake, which also
/// covers resumed sessions, and lets a rejected client learn why.
#[derive(Debug)]
struct KeyPossessionVerifier(InsecureVerifier);

impl ClientCertVerifier for KeyPossessionVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    berth_tls::delegate_signature_checks!(self => self.0);
}

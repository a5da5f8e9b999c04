//! Loads a port's certificate, key, CAs and CRLs.

use crate::tls::{Port, Setting, TlsError, TlsSettings};
use berth_tls::{FileError, Pem, TlsIdentity, TlsIdentityError, TrustedCas};
use rustls::crypto::CryptoProvider;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A port's parsed certificate, key and trusted CAs.
pub(crate) struct LoadedCertificates {
    pub(crate) identity: TlsIdentity,
    pub(crate) trusted_cas: Option<Arc<TrustedCas>>,
}

impl TlsSettings {
    /// The paths of all configured TLS files.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let files = [&self.cert, &self.key, &self.trusted_ca, &self.crl];
        files.into_iter().flatten().cloned().collect()
    }
}

/// Loads all TLS files of a port that has a certificate.
pub(crate) fn load_certificates(
    port: Port,
    settings: &TlsSettings,
    provider: &Arc<CryptoProvider>,
) -> Result<LoadedCertificates, TlsError> {
    let (Some(cert), Some(key)) = (&settings.cert, &settings.key) else {
        return Err(TlsError::NoCertificate {
            flag: port.flag(Setting::Cert),
            listen: port.flag(Setting::Listen),
        });
    };
    let flag = |setting| port.flag(setting);
    let identity = load_cert_and_key((flag(Setting::Cert), cert), (flag(Setting::Key), key), provider)?;
    let trusted_cas = match &settings.trusted_ca {
        Some(path) => Some(load_trusted_cas(port, path, settings.crl.as_deref(), provider)?),
        None => None,
    };
    Ok(LoadedCertificates { identity, trusted_cas })
}

/// Loads a certificate and its key. Each path is paired with its flag, for error messages.
pub(super) fn load_cert_and_key(
    (cert_flag, cert): (&'static str, &Path),
    (key_flag, key): (&'static str, &Path),
    provider: &CryptoProvider,
) -> Result<TlsIdentity, TlsError> {
    let cert = Pem::read(cert).map_err(|error| error.with_option_name(cert_flag))?;
    let key = Pem::read(key).map_err(|error| error.with_option_name(key_flag))?;
    let identity = TlsIdentity::new(&cert, &key, provider).map_err(|wrong| match wrong {
        TlsIdentityError::Cert(error) => error.with_option_name(cert_flag),
        TlsIdentityError::Key(error) => error.with_option_name(key_flag),
    })?;
    Ok(identity)
}

fn load_trusted_cas(
    port: Port,
    path: &Path,
    crl: Option<&Path>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<TrustedCas>, TlsError> {
    let flag = port.flag(Setting::TrustedCa);
    let with_flag = |error: FileError| error.with_option_name(flag);
    let pem = Pem::read(path).map_err(with_flag)?;
    let certificates = pem.certificates().map_err(with_flag)?;
    let trusted = TrustedCas::new(certificates, Arc::clone(provider));
    let trusted = trusted
        .map_err(|source| pem.invalid_contents_error(source))
        .map_err(with_flag)?;
    let Some(path) = crl else {
        return Ok(Arc::new(trusted));
    };
    let with_flag = |error: FileError| error.with_option_name(port.flag(Setting::Crl));
    let pem = Pem::read(path).map_err(with_flag)?;
    let trusted = trusted.with_crls(pem.revocation_lists().map_err(with_flag)?);
    let trusted = trusted
        .map_err(|source| pem.invalid_contents_error(source))
        .map_err(with_flag)?;
    Ok(Arc::new(trusted))
}

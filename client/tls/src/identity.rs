//! The certificate and private key presented to TLS peers.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, Error, InconsistentKeys, SignatureAlgorithm};

use crate::files::{FileError, Pem};
use crate::names::parse;

/// A certificate chain and its private key.
#[derive(Debug, Clone)]
pub struct TlsIdentity(Arc<CertifiedKey>);

/// An error in the certificate file or the key file.
#[derive(Debug)]
pub enum TlsIdentityError {
    /// The certificate file is invalid.
    Cert(FileError),
    /// The key file is invalid.
    Key(FileError),
}

impl TlsIdentity {
    /// Loads the certificate chain and key from their PEM files.
    ///
    /// # Errors
    /// If either file is invalid or the key does not match the certificate.
    pub fn new(cert: &Pem, key: &Pem, provider: &CryptoProvider) -> Result<TlsIdentity, TlsIdentityError> {
        let chain = cert.certificates().map_err(TlsIdentityError::Cert)?;
        let secret = key.key().map_err(TlsIdentityError::Key)?;
        let secret = provider.key_provider.load_private_key(secret);
        let secret = secret.map_err(|error| TlsIdentityError::Key(key.invalid_contents_error(error)))?;
        let unreadable = || TlsIdentityError::Cert(cert.invalid_contents_error(CertificateError::BadEncoding.into()));
        let leaf = chain.first().and_then(parse).ok_or_else(unreadable)?;
        let key_matches = secret
            .public_key()
            .is_none_or(|public| public.as_ref() == leaf.public_key().raw);
        if !key_matches {
            let mismatch = Error::InconsistentKeys(InconsistentKeys::KeyMismatch);
            return Err(TlsIdentityError::Key(key.invalid_contents_error(mismatch)));
        }
        Ok(TlsIdentity(Arc::new(CertifiedKey::new(chain, secret))))
    }

    /// The key's signature algorithm.
    #[must_use]
    pub fn algorithm(&self) -> SignatureAlgorithm {
        self.0.key.algorithm()
    }

    /// A rustls resolver that presents this certificate to every peer.
    #[must_use]
    pub fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(Arc::clone(&self.0)))
    }
}

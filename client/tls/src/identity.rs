//! The certificate that is shown to others, and its key.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, Error, InconsistentKeys, SignatureAlgorithm};

use crate::files::{FileError, Pem};
use crate::names::parse;

/// A certificate with those between it and the authority, and its private key.
#[derive(Debug, Clone)]
pub struct TlsIdentity(Arc<CertifiedKey>);

/// Which of the two files is wrong.
#[derive(Debug)]
pub enum TlsIdentityError {
    /// The certificate's.
    Cert(FileError),
    /// The key's.
    Key(FileError),
}

impl TlsIdentity {
    /// Takes both from their files.
    ///
    /// # Errors
    /// One of them does not hold what it should, or they do not go together.
    pub fn new(cert: &Pem, key: &Pem, provider: &CryptoProvider) -> Result<TlsIdentity, TlsIdentityError> {
        let chain = cert.certificates().map_err(TlsIdentityError::Cert)?;
        let secret = key.key().map_err(TlsIdentityError::Key)?;
        let secret = provider.key_provider.load_private_key(secret);
        let secret = secret.map_err(|error| TlsIdentityError::Key(key.unusable(error)))?;
        let unreadable = || TlsIdentityError::Cert(cert.unusable(CertificateError::BadEncoding.into()));
        let leaf = chain.first().and_then(parse).ok_or_else(unreadable)?;
        let key_matches = secret
            .public_key()
            .is_none_or(|public| public.as_ref() == leaf.public_key().raw);
        if !key_matches {
            let mismatch = Error::InconsistentKeys(InconsistentKeys::KeyMismatch);
            return Err(TlsIdentityError::Key(key.unusable(mismatch)));
        }
        Ok(TlsIdentity(Arc::new(CertifiedKey::new(chain, secret))))
    }

    /// What kind of key it is.
    #[must_use]
    pub fn algorithm(&self) -> SignatureAlgorithm {
        self.0.key.algorithm()
    }

    /// Shows it to everybody who asks.
    #[must_use]
    pub fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(Arc::clone(&self.0)))
    }
}

//! The rustls crypto provider: `ring`, plus the curves and hashes that it lacks.

use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms, ring};
use rustls::sign::SigningKey;
use rustls::{Error, SignatureScheme};
use rustls_pki_types::{PrivateKeyDer, SignatureVerificationAlgorithm};

use crate::curves::{self, EXTRA_ALGORITHMS};

type SignatureAlgorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// All signature verification algorithms: those of `ring` plus our own.
static ALL_ALGORITHMS: LazyLock<Vec<&'static dyn SignatureVerificationAlgorithm>> = LazyLock::new(|| {
    let from_ring = ring::default_provider().signature_verification_algorithms.all;
    from_ring
        .iter()
        .copied()
        .chain(EXTRA_ALGORITHMS.iter().copied())
        .collect()
});

/// Maps TLS signature schemes to algorithms. In TLS 1.2 a scheme specifies the hash but not the curve.
static ALGORITHMS_BY_SCHEME: LazyLock<Vec<(SignatureScheme, SignatureAlgorithms)>> = LazyLock::new(|| {
    let from_ring = ring::default_provider().signature_verification_algorithms.mapping;
    let own = (SignatureScheme::ECDSA_NISTP521_SHA512, curves::SHA512_ALGORITHMS);
    from_ring.iter().copied().chain([own]).collect()
});

/// The crypto provider to use with rustls.
#[must_use]
pub fn provider() -> CryptoProvider {
    CryptoProvider {
        signature_verification_algorithms: WebPkiSupportedAlgorithms {
            all: ALL_ALGORITHMS.as_slice(),
            mapping: ALGORITHMS_BY_SCHEME.as_slice(),
        },
        key_provider: &PrivateKeyLoader,
        ..ring::default_provider()
    }
}

/// Loads private keys for rustls: all types that `ring` supports, plus P-521.
#[derive(Debug)]
struct PrivateKeyLoader;

impl KeyProvider for PrivateKeyLoader {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let from_ring = ring::sign::any_supported_type(&key);
        from_ring.or_else(|error| curves::parse_p521_key(&key).ok_or(error))
    }
}

//! ECDSA variants that `ring` lacks: P-521, and SHA-512 with P-256 and P-384.

use std::fmt;
use std::sync::Arc;

use p521::SecretKey;
use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use p521::pkcs8::DecodePrivateKey as _;
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use rustls_pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    alg_id,
};
use sha2::{Digest as _, Sha256, Sha384, Sha512};

/// Signature algorithms that `ring` does not support.
pub(crate) const EXTRA_ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] =
    &[&P521_SHA512, &P521_SHA384, &P521_SHA256, &P384_SHA512, &P256_SHA512];

/// The ECDSA algorithms with SHA-512. P-521 comes first because TLS 1.3 uses only the first entry.
pub(crate) const SHA512_ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] =
    &[&P521_SHA512, &P384_SHA512, &P256_SHA512];

static P521_SHA512: Ecdsa = ecdsa_algorithm(alg_id::ECDSA_P521, alg_id::ECDSA_SHA512, sha512, verify_p521);
static P521_SHA384: Ecdsa = ecdsa_algorithm(alg_id::ECDSA_P521, alg_id::ECDSA_SHA384, sha384, verify_p521);
static P521_SHA256: Ecdsa = ecdsa_algorithm(alg_id::ECDSA_P521, alg_id::ECDSA_SHA256, sha256, verify_p521);
static P384_SHA512: Ecdsa = ecdsa_algorithm(alg_id::ECDSA_P384, alg_id::ECDSA_SHA512, sha512, verify_p384);
static P256_SHA512: Ecdsa = ecdsa_algorithm(alg_id::ECDSA_P256, alg_id::ECDSA_SHA512, sha512, verify_p256);

type HashFn = fn(&[u8]) -> Vec<u8>;
/// A function that verifies an ECDSA signature. Its arguments are the public key, the digest and the signature.
type VerifySignatureFn = fn(&[u8], &[u8], &[u8]) -> Option<()>;

/// An ECDSA algorithm: a curve combined with a hash function.
struct Ecdsa {
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    hash: HashFn,
    verify: VerifySignatureFn,
}

const fn ecdsa_algorithm(
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    hash: HashFn,
    verify: VerifySignatureFn,
) -> Ecdsa {
    Ecdsa {
        key,
        signature,
        hash,
        verify,
    }
}

impl fmt::Debug for Ecdsa {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = formatter.debug_struct("Ecdsa");
        debug.field("key", &self.key).field("signature", &self.signature);
        debug.finish_non_exhaustive()
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        (self.verify)(key, &(self.hash)(message), signature).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.key
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}

fn sha256(message: &[u8]) -> Vec<u8> {
    Sha256::digest(message).to_vec()
}

fn sha384(message: &[u8]) -> Vec<u8> {
    Sha384::digest(message).to_vec()
}

fn sha512(message: &[u8]) -> Vec<u8> {
    Sha512::digest(message).to_vec()
}

fn verify_p521(key: &[u8], hash: &[u8], signature: &[u8]) -> Option<()> {
    let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(key).ok()?;
    let signature = p521::ecdsa::Signature::from_der(signature).ok()?;
    key.verify_prehash(hash, &signature).ok()
}

fn verify_p384(key: &[u8], hash: &[u8], signature: &[u8]) -> Option<()> {
    let key = p384::ecdsa::VerifyingKey::from_sec1_bytes(key).ok()?;
    let signature = p384::ecdsa::Signature::from_der(signature).ok()?;
    key.verify_prehash(hash, &signature).ok()
}

fn verify_p256(key: &[u8], hash: &[u8], signature: &[u8]) -> Option<()> {
    let key = p256::ecdsa::VerifyingKey::from_sec1_bytes(key).ok()?;
    let signature = p256::ecdsa::Signature::from_der(signature).ok()?;
    key.verify_prehash(hash, &signature).ok()
}

/// Parses a P-521 private key; `None` for other key types.
pub(crate) fn parse_p521_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    let secret = if let PrivateKeyDer::Pkcs8(key) = key {
        SecretKey::from_pkcs8_der(key.secret_pkcs8_der()).ok()?
    } else if let PrivateKeyDer::Sec1(key) = key {
        SecretKey::from_sec1_der(key.secret_sec1_der()).ok()?
    } else {
        return None;
    };
    let key = p521::ecdsa::SigningKey::from_bytes(&secret.to_bytes()).ok()?;
    Some(Arc::new(P521Key(Arc::new(key))))
}

#[derive(Clone)]
struct P521Key(Arc<p521::ecdsa::SigningKey>);

impl fmt::Debug for P521Key {
    /// Omits the private key from the debug output.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("P521Key").finish_non_exhaustive()
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let is_offered = offered.contains(&self.scheme());
        is_offered.then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = p521::ecdsa::VerifyingKey::from(&*self.0).to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signed: Result<p521::ecdsa::Signature, _> = self.0.try_sign(message);
        let signed = signed.map_err(|error| Error::General(error.to_string()))?;
        Ok(signed.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

//! Certificate verification.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use webpki::RawPublicKeyEntity;

use crate::chain::{self, CertPurpose, TrustConfig};
use crate::names::{matches_host, parse};

/// Trusted CA certificates and their revocation lists.
#[derive(Debug)]
pub struct TrustedCas {
    certificates: Vec<CertificateDer<'static>>,
    /// The validity period of each CA, in Unix seconds.
    valid: Vec<Range<u64>>,
    revoked: Vec<CertificateRevocationListDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl TrustedCas {
    /// Trusts these CA certificates.
    ///
    /// # Errors
    /// If any certificate is invalid.
    pub fn new(certificates: Vec<CertificateDer<'static>>, provider: Arc<CryptoProvider>) -> Result<TrustedCas, Error> {
        for certificate in &certificates {
            RootCertStore::empty().add(certificate.clone())?;
        }
        Ok(Self::from_parsable(certificates, provider))
    }

    /// Trusts the certificates that can be parsed and skips the rest, since system bundles contain legacy ones.
    #[must_use]
    pub fn from_parsable(certificates: Vec<CertificateDer<'static>>, provider: Arc<CryptoProvider>) -> TrustedCas {
        let read = |certificate: CertificateDer<'static>| {
            let validity = parse(&certificate)?.validity().clone();
            let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
            let until = seconds(validity.not_after.timestamp()).saturating_add(1);
            Some((certificate, seconds(validity.not_before.timestamp())..until))
        };
        let (certificates, valid) = certificates.into_iter().filter_map(read).unzip();
        TrustedCas {
            certificates,
            valid,
            revoked: Vec::new(),
            provider,
        }
    }

    /// Adds CRLs. Revoked certificates are then rejected, as are those whose CA has no current CRL.
    ///
    /// # Errors
    /// If any CRL is invalid.
    pub fn with_crls(mut self, revoked: Vec<CertificateRevocationListDer<'static>>) -> Result<TrustedCas, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.certificates.iter().cloned());
        let built = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&self.provider))
            .with_crls(revoked.clone())
            .build();
        match built {
            Err(VerifierBuilderError::InvalidCrl(error)) => Err(error.into()),
            Ok(_) | Err(_) => {
                self.revoked = revoked;
                Ok(self)
            }
        }
    }

    /// The CAs that are valid at `now`, and the period during which that set stays the same.
    fn valid_at(&self, now: UnixTime) -> (RootCertStore, Range<u64>) {
        let now = now.as_secs();
        let mut roots = RootCertStore::empty();
        let mut unchanged_period = 0..u64::MAX;
        for (certificate, valid) in self.certificates.iter().zip(&self.valid) {
            if valid.contains(&now) {
                roots.add_parsable_certificates([certificate.clone()]);
            }
            for edge in [valid.start, valid.end] {
                if edge <= now {
                    unchanged_period.start = unchanged_period.start.max(edge);
                } else {
                    unchanged_period.end = unchanged_period.end.min(edge);
                }
            }
        }
        (roots, unchanged_period)
    }

    fn trust_config(&self) -> TrustConfig<'_> {
        TrustConfig {
            roots: &self.certificates,
            revoked: &self.revoked,
            algorithms: self.provider.signature_verification_algorithms.all,
        }
    }

    /// Falls back to Go-compatible chain validation if webpki rejected the certificate, except for revocation
    /// or a bad signature.
    fn verify_with_fallback(
        &self,
        webpki_result: Result<(), Error>,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: CertPurpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let Err(reason) = webpki_result else { return Ok(()) };
        if matches!(
            reason,
            Error::InvalidCertificate(CertificateError::Revoked | CertificateError::BadSignature)
        ) {
            return Err(reason);
        }
        let unknown = matches!(reason, Error::InvalidCertificate(CertificateError::UnknownIssuer));
        let Err(other) = chain::verify_chain(self.trust_config(), end_entity, intermediates, purpose, now) else {
            return Ok(());
        };
        // Prefer the Go-compatible validator's "expired" or "not yet valid" error to webpki's "unknown
        // issuer". Only that validator sees CAs outside their validity period.
        let is_validity_error = matches!(
            other,
            Error::InvalidCertificate(CertificateError::Expired | CertificateError::NotValidYet)
        );
        Err(if unknown && is_validity_error { other } else { reason })
    }
}

/// A verifier built from the currently valid CAs, cached until that set changes.
#[derive(Debug)]
struct CachedVerifier<V>(Mutex<Option<(Range<u64>, V)>>);

impl<V: Clone> CachedVerifier<V> {
    fn new() -> CachedVerifier<V> {
        CachedVerifier(Mutex::new(None))
    }

    fn get(
        &self,
        cas: &TrustedCas,
        now: UnixTime,
        build: impl FnOnce(Arc<RootCertStore>) -> Result<V, VerifierBuilderError>,
    ) -> Result<V, Error> {
        let mut built = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((unchanged_period, verifier)) = &*built
            && unchanged_period.contains(&now.as_secs())
        {
            return Ok(verifier.clone());
        }
        let (roots, unchanged_period) = cas.valid_at(now);
        let verifier = build(Arc::new(roots)).map_err(|_| CertificateError::UnknownIssuer)?;
        *built = Some((unchanged_period, verifier.clone()));
        Ok(verifier)
    }
}

/// Requires each client to present a certificate from a trusted CA.
#[derive(Debug)]
pub struct CaClientVerifier {
    cas: Arc<TrustedCas>,
    hints: Vec<DistinguishedName>,
    current: CachedVerifier<Arc<dyn ClientCertVerifier>>,
}

impl CaClientVerifier {
    /// Creates a client verifier that trusts these CAs.
    #[must_use]
    pub fn new(cas: Arc<TrustedCas>) -> CaClientVerifier {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas.certificates.iter().cloned());
        CaClientVerifier {
            cas,
            hints: roots.subjects(),
            current: CachedVerifier::new(),
        }
    }

    fn webpki_verifier(&self, now: UnixTime) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        let TrustedCas { provider, revoked, .. } = &*self.cas;
        self.current.get(&self.cas, now, |roots| {
            let builder = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider));
            builder
                .with_crls(revoked.clone())
                .enforce_revocation_expiration()
                .build()
        })
    }
}

impl ClientCertVerifier for CaClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let primary = self.webpki_verifier(now);
        let primary = primary.and_then(|primary| primary.verify_client_cert(end_entity, intermediates, now).map(drop));
        self.cas
            .verify_with_fallback(primary, end_entity, intermediates, CertPurpose::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    crate::delegate_signature_checks!(self => SignatureChecks(&self.cas.provider));
}

/// Requires each server to present a certificate from a trusted CA that matches its hostname.
#[derive(Debug)]
pub struct CaServerVerifier {
    cas: Arc<TrustedCas>,
    current: CachedVerifier<Arc<WebPkiServerVerifier>>,
}

impl CaServerVerifier {
    /// Creates a server verifier that trusts these CAs.
    #[must_use]
    pub fn new(cas: Arc<TrustedCas>) -> CaServerVerifier {
        CaServerVerifier {
            cas,
            current: CachedVerifier::new(),
        }
    }

    fn webpki_verifier(&self, now: UnixTime) -> Result<Arc<WebPkiServerVerifier>, Error> {
        let TrustedCas { provider, revoked, .. } = &*self.cas;
        self.current.get(&self.cas, now, |roots| {
            let builder = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(provider));
            builder
                .with_crls(revoked.clone())
                .enforce_revocation_expiration()
                .build()
        })
    }
}

impl ServerCertVerifier for CaServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let primary = self.webpki_verifier(now);
        let primary = primary.and_then(|primary| {
            primary
                .verify_server_cert(end_entity, intermediates, name, ocsp, now)
                .map(drop)
        });
        // On a hostname mismatch, return webpki's detailed error instead of falling back to Go-compatible
        // chain validation.
        let primary = match primary {
            Err(reason) if !matches_host(end_entity, &name.to_str()) => return Err(reason),
            primary => primary,
        };
        self.cas
            .verify_with_fallback(primary, end_entity, intermediates, CertPurpose::Server, now)?;
        Ok(ServerCertVerified::assertion())
    }

    crate::delegate_signature_checks!(self => SignatureChecks(&self.cas.provider));
}

/// Accepts any server certificate, checking only that the server has its private key.
#[derive(Debug)]
pub struct InsecureVerifier(pub Arc<CryptoProvider>);

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    crate::delegate_signature_checks!(self => SignatureChecks(&self.0));
}

/// The public key of a certificate of any X.509 version.
fn public_key_of(end_entity: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let parsed = parse(end_entity).ok_or(CertificateError::BadEncoding)?;
    Ok(SubjectPublicKeyInfoDer::from(parsed.public_key().raw.to_vec()))
}

/// Checks that a peer has the private key of its certificate.
struct SignatureChecks<'a>(&'a CryptoProvider);

impl SignatureChecks<'_> {
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let supported = &self.0.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &public_key_of(end_entity)?, signed, supported)
    }

    /// In TLS 1.2 the signature scheme specifies only the hash; the curve comes from the certificate.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let supported = self.0.signature_verification_algorithms.mapping;
        let (_, algorithms) = supported
            .iter()
            .find(|(scheme, _)| *scheme == signed.scheme)
            .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
        let key = public_key_of(end_entity)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        let valid = algorithms
            .iter()
            .any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok());
        if valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }
}

/// Implements the signature methods of a rustls client or server verifier by calling those of `$inner`.
#[macro_export]
macro_rules! delegate_signature_checks {
    ($this:ident => $inner:expr) => {
        fn verify_tls12_signature(
            &$this,
            message: &[u8],
            end_entity: &::rustls::pki_types::CertificateDer<'_>,
            signed: &::rustls::DigitallySignedStruct,
        ) -> Result<::rustls::client::danger::HandshakeSignatureValid, ::rustls::Error> {
            $inner.verify_tls12_signature(message, end_entity, signed)
        }

        fn verify_tls13_signature(
            &$this,
            message: &[u8],
            end_entity: &::rustls::pki_types::CertificateDer<'_>,
            signed: &::rustls::DigitallySignedStruct,
        ) -> Result<::rustls::client::danger::HandshakeSignatureValid, ::rustls::Error> {
            $inner.verify_tls13_signature(message, end_entity, signed)
        }

        fn supported_verify_schemes(&$this) -> Vec<::rustls::SignatureScheme> {
            $inner.supported_verify_schemes()
        }
    };
}

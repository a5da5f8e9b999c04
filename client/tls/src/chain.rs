//! Certificate chain validation by the rules of Go's `crypto/x509`, for certificates that webpki rejects:
//! X.509 v1, CA certificates used as leaves, critical policy extensions, `anyExtendedKeyUsage`, name constraints on
//! mail addresses and URIs, and leaves that are directly in the trust store.
//!
//! Runs only after webpki has rejected a chain. Unknown critical extensions are rejected.

use rustls::{CertificateError, Error};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, SignatureVerificationAlgorithm, UnixTime};
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{ExtendedKeyUsage, ParsedExtension};
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo, X509Version};

use crate::constraints::{Constraints, MAX_COMPARISONS};
use crate::names::parse;

/// Maximum number of intermediate certificates.
const MAX_INTERMEDIATES: usize = 6;
/// Maximum signature checks per connection.
const MAX_SIGNATURES: usize = 64;

/// Whether a certificate authenticates a client or a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CertPurpose {
    Client,
    Server,
}

/// The trusted CAs, CRLs and supported signature algorithms.
#[derive(Clone, Copy)]
pub(crate) struct TrustConfig<'a> {
    pub(crate) roots: &'a [CertificateDer<'static>],
    pub(crate) revoked: &'a [CertificateRevocationListDer<'static>],
    pub(crate) algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

/// State of one search for a chain to a trusted CA.
struct ChainSearch<'a> {
    trust: TrustConfig<'a>,
    roots: Vec<X509Certificate<'a>>,
    intermediates: Vec<X509Certificate<'a>>,
    purpose: CertPurpose,
    now: i64,
    signatures: usize,
    /// How many more names may be compared with name constraints.
    comparisons_left: usize,
    /// Why the last candidate issuer was rejected.
    reason: CertificateError,
}

/// Verifies that the certificate chains to a trusted CA.
pub(crate) fn verify_chain(
    trust: TrustConfig<'_>,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    purpose: CertPurpose,
    now: UnixTime,
) -> Result<(), Error> {
    let leaf = parse(end_entity).ok_or(CertificateError::BadEncoding)?;
    let mut search = ChainSearch {
        trust,
        roots: trust.roots.iter().filter_map(parse).collect(),
        intermediates: intermediates.iter().take(MAX_INTERMEDIATES).filter_map(parse).collect(),
        purpose,
        now: i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
        signatures: 0,
        comparisons_left: MAX_COMPARISONS,
        reason: CertificateError::UnknownIssuer,
    };
    search.check_certificate(&leaf)?;
    if trust.roots.iter().any(|known| known == end_entity) {
        return search.check_trusted_leaf_revocation(&leaf);
    }
    if search.chains_to_root(&[&leaf]) {
        return Ok(());
    }
    Err(search.reason.into())
}

/// Whether the extension is checked here or is irrelevant to authentication.
fn is_supported_extension(parsed: &ParsedExtension<'_>) -> bool {
    matches!(
        parsed,
        ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::BasicConstraints(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::NameConstraints(_)
    )
}

impl ChainSearch<'_> {
    /// Checks the certificate's validity period and purpose, and that it has no unsupported extensions.
    fn check_certificate(&self, certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
        let validity = certificate.validity();
        if self.now < validity.not_before.timestamp() {
            return Err(CertificateError::NotValidYet);
        }
        if self.now > validity.not_after.timestamp() {
            return Err(CertificateError::Expired);
        }
        if certificate.signature != certificate.signature_algorithm {
            return Err(CertificateError::BadEncoding);
        }
        for extension in certificate.extensions() {
            let parsed = extension.parsed_extension();
            if let ParsedExtension::ExtendedKeyUsage(uses) = parsed
                && !self.allows_purpose(uses)
            {
                return Err(CertificateError::InvalidPurpose);
            }
            let is_malformed = matches!(parsed, ParsedExtension::ParseError { .. });
            if is_malformed || (extension.critical && !is_supported_extension(parsed)) {
                return Err(CertificateError::UnhandledCriticalExtension);
            }
        }
        Ok(())
    }

    fn allows_purpose(&self, uses: &ExtendedKeyUsage<'_>) -> bool {
        let is_allowed = match self.purpose {
            CertPurpose::Client => uses.client_auth,
            CertPurpose::Server => uses.server_auth,
        };
        uses.any || is_allowed
    }

    /// Whether the last certificate of `chain`, which begins with the leaf, is signed by a trusted CA, directly or
    /// through intermediates.
    fn chains_to_root(&mut self, chain: &[&X509Certificate<'_>]) -> bool {
        let Some((certificate, below)) = chain.split_last() else {
            return false;
        };
        let depth = below.len();

        for trusted in [true, false] {
            if !trusted && depth == MAX_INTERMEDIATES {
                break;
            }
            let candidates = if trusted { &self.roots } else { &self.intermediates };
            let issuers: Vec<X509Certificate<'_>> = candidates
                .iter()
                .filter(|issuer| issuer.subject().as_raw() == certificate.issuer().as_raw())
                .cloned()
                .collect();
            for issuer in issuers {
                let checked = self.check_issuer(&issuer, certificate, depth, trusted);
                match checked.and_then(|()| self.check_name_constraints(&issuer, chain)) {
                    Ok(()) if trusted || self.chains_to_root(&[chain, &[&issuer]].concat()) => return true,
                    Ok(()) => {}
                    Err(reason) => self.reason = reason,
                }
            }
        }
        false
    }

    /// Checks that `issuer` is a valid CA that signed the certificate and has not revoked it. `depth` counts the
    /// intermediates below `issuer`, and `trusted` says whether it is in the trust store.
    fn check_issuer(
        &mut self,
        issuer: &X509Certificate<'_>,
        certificate: &X509Certificate<'_>,
        depth: usize,
        trusted: bool,
    ) -> Result<(), CertificateError> {
        self.check_certificate(issuer)?;

        let constraints = issuer.basic_constraints().map_err(|_| CertificateError::BadEncoding)?;
        let is_ca = match constraints {
            Some(constraints) => {
                let max_depth = constraints.value.path_len_constraint;
                let allows_depth =
                    max_depth.is_none_or(|max_depth| depth <= usize::try_from(max_depth).unwrap_or(usize::MAX));
                constraints.value.ca && allows_depth
            }
            // Certificates before X.509 v3 have no basic constraints, so they count as CAs only if they are
            // in the trust store.
            None => trusted && issuer.version() != X509Version::V3,
        };

        let key_usage = issuer.key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let may_sign_certificates = key_usage.is_none_or(|usage| usage.value.key_cert_sign());
        if !is_ca || !may_sign_certificates {
            return Err(CertificateError::UnknownIssuer);
        }

        let is_signed = self.is_valid_signature(
            issuer.public_key(),
            &certificate.signature_algorithm,
            certificate.tbs_certificate.as_ref(),
            &certificate.signature_value.data,
        );
        if !is_signed {
            return Err(CertificateError::BadSignature);
        }

        self.check_revocation(issuer, certificate)
    }

    /// Checks that `issuer` may vouch for the names of all certificates below it.
    fn check_name_constraints(
        &mut self,
        issuer: &X509Certificate<'_>,
        chain: &[&X509Certificate<'_>],
    ) -> Result<(), CertificateError> {
        for extension in issuer.extensions() {
            let ParsedExtension::NameConstraints(parsed) = extension.parsed_extension() else {
                continue;
            };

            let constraints = Constraints::new(extension, parsed)?;
            let mut below = chain.iter();
            if !below.all(|certificate| constraints.allow(certificate, &mut self.comparisons_left)) {
                return Err(CertificateError::NotValidForName);
            }
        }
        Ok(())
    }

    fn is_valid_signature(
        &mut self,
        key: &SubjectPublicKeyInfo<'_>,
        algorithm: &AlgorithmIdentifier<'_>,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.signatures += 1;
        if self.signatures > MAX_SIGNATURES {
            return false;
        }
        let key = key.raw.into();
        let Ok(key) = RawPublicKeyEntity::try_from(&key) else {
            return false;
        };
        // Match only the algorithm OID. Its parameters (as in RSA-PSS) are determined by trying to verify the
        // signature.
        let oid = algorithm.algorithm.as_bytes();
        let has_oid = |id: &[u8]| matches!(id, [6, length, rest @ ..] if usize::from(*length) == oid.len() && rest.starts_with(oid));
        let mut algorithms = self.trust.algorithms.iter();
        algorithms.any(|candidate| {
            has_oid(candidate.signature_alg_id().as_ref())
                && key.verify_signature(*candidate, message, signature).is_ok()
        })
    }

    /// Revocation check for a directly trusted leaf. There is no issuer key to verify CRLs with, so any CRL
    /// with the same issuer name can revoke it.
    fn check_trusted_leaf_revocation(&self, certificate: &X509Certificate<'_>) -> Result<(), Error> {
        let lists = self.trust.revoked.iter();
        let listed = lists
            .filter_map(|list| CertificateRevocationList::from_der(list).ok())
            .filter(|(_, list)| list.issuer().as_raw() == certificate.issuer().as_raw())
            .any(|(_, list)| {
                let mut revoked = list.iter_revoked_certificates();
                revoked.any(|entry| entry.raw_serial() == certificate.raw_serial())
            });
        if listed {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }

    /// If any CRLs are configured, the issuer must have a current one or the certificate is rejected.
    fn check_revocation(
        &mut self,
        issuer: &X509Certificate<'_>,
        certificate: &X509Certificate<'_>,
    ) -> Result<(), CertificateError> {
        if self.trust.revoked.is_empty() {
            return Ok(());
        }

        let mut result = Err(CertificateError::UnknownRevocationStatus);
        for list in self.trust.revoked {
            let Ok((_, list)) = CertificateRevocationList::from_der(list) else {
                continue;
            };
            if list.issuer().as_raw() != issuer.subject().as_raw() {
                continue;
            }

            let is_signed = self.is_valid_signature(
                issuer.public_key(),
                &list.signature_algorithm,
                list.tbs_cert_list.as_ref(),
                &list.signature_value.data,
            );
            if !is_signed {
                continue;
            }

            let mut revoked = list.iter_revoked_certificates();
            if revoked.any(|entry| entry.raw_serial() == certificate.raw_serial()) {
                return Err(CertificateError::Revoked);
            }

            // Any signed list can revoke, but only a current and complete one shows that a certificate is not
            // revoked. A critical extension may limit the list's scope.
            let is_current = list.next_update().is_some_and(|next| self.now < next.timestamp());
            let is_complete = !list.extensions().iter().any(|extension| extension.critical);
            if is_current && is_complete {
                result = Ok(());
            }
        }

        result
    }
}

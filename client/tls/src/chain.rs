//! From a certificate to an authority by the rules of Go's `crypto/x509`, for what webpki takes for no certificate at all:
//! those of version 1, authorities that speak for themselves, critical policies, uses that are "any", and certificates that
//! stand in the list of trusted ones themselves.
//!
//! It is asked after webpki has refused. What it does not know it refuses: a critical extension, or limits on names.

use rustls::{CertificateError, Error};
use rustls_pki_types::{
    CertificateDer, CertificateRevocationListDer, SignatureVerificationAlgorithm, UnixTime,
};
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{ExtendedKeyUsage, ParsedExtension};
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo, X509Version};

use crate::names::parse;

/// Certificates between the one that is shown and the authority.
const MAX_INTERMEDIATES: usize = 6;
/// Signatures that are looked at for one connection.
const MAX_SIGNATURES: usize = 64;

/// What a certificate is shown for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CertPurpose {
    Client,
    Server,
}

/// Who is believed, and how signatures are computed.
#[derive(Clone, Copy)]
pub(crate) struct TrustConfig<'a> {
    pub(crate) roots: &'a [CertificateDer<'static>],
    pub(crate) revoked: &'a [CertificateRevocationListDer<'static>],
    pub(crate) algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

/// One search.
struct ChainSearch<'a> {
    trust: TrustConfig<'a>,
    roots: Vec<X509Certificate<'a>>,
    intermediates: Vec<X509Certificate<'a>>,
    purpose: CertPurpose,
    now: i64,
    signatures: usize,
    /// Why the nearest authority does not do.
    reason: CertificateError,
}

/// Whether a path leads from it to an authority.
pub(crate) fn check(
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
        intermediates: intermediates
            .iter()
            .take(MAX_INTERMEDIATES)
            .filter_map(parse)
            .collect(),
        purpose,
        now: i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
        signatures: 0,
        reason: CertificateError::UnknownIssuer,
    };
    search.check_certificate(&leaf)?;
    if trust.roots.iter().any(|known| known == end_entity) {
        return search.check_trusted_leaf_revocation(&leaf);
    }
    if search.chains_to_root(&leaf, 0) {
        return Ok(());
    }
    Err(search.reason.into())
}

/// Whether it is looked at here, or says nothing about who may come in.
fn is_known(parsed: &ParsedExtension<'_>) -> bool {
    matches!(
        parsed,
        ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::BasicConstraints(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::CertificatePolicies(_)
    )
}

impl ChainSearch<'_> {
    /// Whether it is valid now, for this use, and has nothing that is not known here.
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
            let is_unsupported = matches!(
                parsed,
                ParsedExtension::NameConstraints(_) | ParsedExtension::ParseError { .. }
            );
            if is_unsupported || (extension.critical && !is_known(parsed)) {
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

    /// Whether an authority has signed it, or somebody in between for whom that holds.
    fn chains_to_root(&mut self, certificate: &X509Certificate<'_>, depth: usize) -> bool {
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
                match self.check_issuer(&issuer, certificate, depth, trusted) {
                    Ok(()) if trusted || self.chains_to_root(&issuer, depth + 1) => return true,
                    Ok(()) => {}
                    Err(reason) => self.reason = reason,
                }
            }
        }
        false
    }

    /// Whether this one is the issuer, may be one, and has not taken the certificate back.
    fn check_issuer(
        &mut self,
        issuer: &X509Certificate<'_>,
        certificate: &X509Certificate<'_>,
        depth: usize,
        trusted: bool,
    ) -> Result<(), CertificateError> {
        self.check_certificate(issuer)?;
        let constraints = issuer
            .basic_constraints()
            .map_err(|_| CertificateError::BadEncoding)?;
        let is_ca = match constraints {
            Some(constraints) => {
                let max_depth = constraints.value.path_len_constraint;
                let fits = max_depth
                    .is_none_or(|max_depth| depth <= usize::try_from(max_depth).unwrap_or(usize::MAX));
                constraints.value.ca && fits
            }
            // Before version 3 nobody could say so: it holds for those who are trusted by name.
            None => trusted && issuer.version() != X509Version::V3,
        };
        let uses = issuer.key_usage().map_err(|_| CertificateError::BadEncoding)?;
        if !is_ca || uses.is_some_and(|uses| !uses.value.key_cert_sign()) {
            return Err(CertificateError::UnknownIssuer);
        }
        let signed = self.is_signed(
            issuer.public_key(),
            &certificate.signature_algorithm,
            certificate.tbs_certificate.as_ref(),
            &certificate.signature_value.data,
        );
        if !signed {
            return Err(CertificateError::BadSignature);
        }
        self.check_revocation(issuer, certificate)
    }

    fn is_signed(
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
        // What stands behind the name (of RSA-PSS, say) is told by the signature itself.
        let oid = algorithm.algorithm.as_bytes();
        let has_oid = |id: &[u8]| matches!(id, [6, length, rest @ ..] if usize::from(*length) == oid.len() && rest.starts_with(oid));
        let mut algorithms = self.trust.algorithms.iter();
        algorithms.any(|candidate| {
            has_oid(candidate.signature_alg_id().as_ref())
                && key.verify_signature(*candidate, message, signature).is_ok()
        })
    }

    /// Nobody signs for who is trusted by name; being in a list of the same issuer is enough to be refused.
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

    /// Where there are lists, an authority without a current one is not believed.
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
            let of_issuer = list.issuer().as_raw() == issuer.subject().as_raw();
            let current = list.next_update().is_some_and(|next| self.now < next.timestamp());
            let is_complete = !list.extensions().iter().any(|extension| extension.critical);
            let signed = of_issuer
                && self.is_signed(
                    issuer.public_key(),
                    &list.signature_algorithm,
                    list.tbs_cert_list.as_ref(),
                    &list.signature_value.data,
                );
            if !signed {
                continue;
            }
            let mut revoked = list.iter_revoked_certificates();
            if revoked.any(|entry| entry.raw_serial() == certificate.raw_serial()) {
                return Err(CertificateError::Revoked);
            }
            if current && is_complete {
                result = Ok(());
            }
        }
        result
    }
}

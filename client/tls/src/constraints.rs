//! The name constraints of a CA, by the rules of Go's `crypto/x509`.
//!
//! Go skips the kinds of constraints that it does not know, unless they are critical. Here they still bind, so that no
//! CA vouches for a name that it was denied.

use std::mem::discriminant;
use std::net::IpAddr;

use rustls::CertificateError;
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints, X509Extension};

/// Go's limit on comparisons of a name with a constraint. A chain that needs more is rejected.
pub(crate) const MAX_COMPARISONS: usize = 250_000;

/// The list that a constraint is in.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subtree {
    Permitted,
    Excluded,
}

/// The names that a CA may and may not vouch for.
pub(crate) struct Constraints<'a> {
    permitted: &'a [GeneralSubtree<'a>],
    excluded: &'a [GeneralSubtree<'a>],
}

impl<'a> Constraints<'a> {
    /// Validates an extension, whose value is `parsed`.
    pub(crate) fn new(
        extension: &X509Extension<'_>,
        parsed: &'a NameConstraints<'a>,
    ) -> Result<Self, CertificateError> {
        // The parser silently drops a list that is malformed.
        let lists = [&parsed.permitted_subtrees, &parsed.excluded_subtrees];
        let parsed_lists = lists.into_iter().flatten().count();
        let encoded_lists = Vec::<Any<'_>>::from_der(extension.value).map(|(_, lists)| lists.len());
        if parsed_lists == 0 || encoded_lists.ok() != Some(parsed_lists) {
            return Err(CertificateError::BadEncoding);
        }

        for subtree in lists.into_iter().flatten().flatten() {
            match subtree.base {
                GeneralName::Invalid(..) => return Err(CertificateError::BadEncoding),
                GeneralName::OtherName(..)
                | GeneralName::X400Address(_)
                | GeneralName::DirectoryName(_)
                | GeneralName::EDIPartyName(_)
                | GeneralName::RegisteredID(_) => {
                    if extension.critical {
                        return Err(CertificateError::UnhandledCriticalExtension);
                    }
                }
                GeneralName::DNSName(_)
                | GeneralName::RFC822Name(_)
                | GeneralName::URI(_)
                | GeneralName::IPAddress(_) => {}
            }
        }

        Ok(Self {
            permitted: parsed.permitted_subtrees.as_deref().unwrap_or_default(),
            excluded: parsed.excluded_subtrees.as_deref().unwrap_or_default(),
        })
    }

    /// Whether all names of a certificate below the CA are allowed. The work is taken from `comparisons_left`.
    pub(crate) fn allow(&self, certificate: &X509Certificate<'_>, comparisons_left: &mut usize) -> bool {
        let Ok(extension) = certificate.subject_alternative_name() else {
            return false;
        };
        let alt_names = extension.map_or(&[][..], |extension| &extension.value.general_names);
        let subject = GeneralName::DirectoryName(certificate.subject().clone());

        let comparisons = (alt_names.len() + 1) * (self.permitted.len() + self.excluded.len());
        let Some(left) = comparisons_left.checked_sub(comparisons) else {
            return false;
        };
        *comparisons_left = left;

        let mut names = alt_names.iter().chain([&subject]);
        names.all(|name| self.allow_name(name) == Some(true))
    }

    /// Only the constraints of the name's own kind count. `None` if one of them cannot be compared with it.
    fn allow_name(&self, name: &GeneralName<'_>) -> Option<bool> {
        if matches!(name, GeneralName::Invalid(..)) {
            return None;
        }
        let compare = |subtrees: &[GeneralSubtree<'_>], list| -> Option<Vec<bool>> {
            let bases = subtrees.iter().map(|subtree| &subtree.base);
            let of_kind = bases.filter(|base| discriminant(*base) == discriminant(name));
            of_kind.map(|base| is_within(name, base, list)).collect()
        };

        let permitted = compare(self.permitted, Subtree::Permitted)?;
        let excluded = compare(self.excluded, Subtree::Excluded)?;
        Some((permitted.is_empty() || permitted.contains(&true)) && !excluded.contains(&true))
    }
}

/// Whether a constraint covers a name of its kind; `None` if either is malformed, or of a kind without a rule.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>, list: Subtree) -> Option<bool> {
    match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => is_in_domain(name, base, list),
        (GeneralName::URI(uri), GeneralName::URI(base)) => is_in_domain(uri_host(uri)?, base, list),
        (GeneralName::IPAddress(address), GeneralName::IPAddress(range)) => is_in_range(address, range),
        (GeneralName::RFC822Name(mailbox), GeneralName::RFC822Name(base)) => {
            let (local, domain) = split_mailbox(mailbox)?;
            if !base.contains('@') {
                return is_in_domain(domain, base, list);
            }
            let (base_local, base_domain) = split_mailbox(base)?;
            Some(local == base_local && domain.eq_ignore_ascii_case(base_domain))
        }
        // One directory name has many spellings, so comparing them can only show that it is inside.
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) if list == Subtree::Permitted => {
            Some(name.iter().take(base.iter().count()).eq(base.iter()))
        }
        _ => None,
    }
}

/// An empty constraint covers all domains, and one with a leading dot only those below it.
fn is_in_domain(domain: &str, base: &str, list: Subtree) -> Option<bool> {
    let labels = reversed_labels(domain)?;
    if base.is_empty() {
        return Some(true);
    }

    let parent = base.strip_prefix('.');
    let base_labels = reversed_labels(parent.unwrap_or(base))?;
    let min_labels = base_labels.len() + usize::from(parent.is_some());

    // A wildcard stands for an excluded name too.
    let matches = |(label, base): (&&str, &&str)| {
        label.eq_ignore_ascii_case(base) || (list == Subtree::Excluded && *label == "*")
    };
    Some(labels.len() >= min_labels && labels.iter().zip(&base_labels).all(matches))
}

/// The labels of a domain, from the last to the first; `None` if one is empty or not printable ASCII.
fn reversed_labels(domain: &str) -> Option<Vec<&str>> {
    let is_valid = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    let labels = domain.rsplit('.');
    labels.map(|label| is_valid(label).then_some(label)).collect()
}

/// The local part and the domain. A local part with quotes or escapes has other spellings, and gives `None`.
fn split_mailbox(mailbox: &str) -> Option<(&str, &str)> {
    let (local, domain) = mailbox.split_once('@')?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&byte);
    let is_atom = |atom: &str| !atom.is_empty() && atom.bytes().all(is_allowed);

    reversed_labels(domain)?;
    (local.split('.').all(is_atom) && !domain.contains('@')).then_some((local, domain))
}

/// The domain in a URI; `None` if it has none, or an IP address in its place.
fn uri_host(uri: &str) -> Option<&str> {
    let (scheme, rest) = uri.split_once(':')?;
    let authority = rest.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let host_and_port = authority.rsplit('@').next()?;
    let (host, port) = host_and_port.split_once(':').unwrap_or((host_and_port, ""));

    let is_valid = scheme
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && !authority.contains('\\')
        && !host.contains(['%', '[']);
    (is_valid && host.parse::<IpAddr>().is_err()).then_some(host)
}

/// `range` is a network's address, followed by its mask.
fn is_in_range(address: &[u8], range: &[u8]) -> Option<bool> {
    if !matches!((address.len(), range.len()), (4 | 16, 8 | 32)) {
        return None;
    }

    let (network, mask) = range.split_at(range.len() / 2);
    let mut bytes = address.iter().zip(network).zip(mask);
    Some(address.len() == network.len() && bytes.all(|((own, network), mask)| own & mask == network & mask))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_spellings_do_not_escape_a_constraint() {
        use GeneralName::{DNSName as Dns, RFC822Name as Email, URI as Uri};

        for (name, base, expected) in [
            (Dns("A.Corp.test"), Dns("corp.test"), Some(true)),
            (Dns("notcorp.test"), Dns("corp.test"), Some(false)),
            (Dns("corp.test"), Dns(".corp.test"), Some(false)),
            (Dns("corp.test."), Dns("corp.test"), None),
            (Dns("other.test"), Dns(""), Some(true)),
            (Email("ann@CORP.test"), Email("ann@corp.test"), Some(true)),
            (Email("Ann@corp.test"), Email("ann@corp.test"), Some(false)),
            (Email("\"ann\"@corp.test"), Email("ann@corp.test"), None),
            (Email("ann@other.test@a.corp.test"), Email("corp.test"), None),
            (Email("corp.test"), Email("corp.test"), None),
            (Uri("https://ann:pw@a.corp.test:8/x"), Uri("corp.test"), Some(true)),
            (Uri("https://corp.test@other.test"), Uri("corp.test"), Some(false)),
            (Uri("https://other.test#@corp.test"), Uri("corp.test"), Some(false)),
            (Uri("https://other.test\\@corp.test"), Uri("corp.test"), None),
            (Uri("https://c%6frp.test"), Uri("corp.test"), None),
            (Uri("urn:x://corp.test"), Uri("corp.test"), None),
            (Uri("file:///corp.test"), Uri(""), None),
            (Uri("https://10.0.0.1"), Uri(""), None),
            (Uri("https://[::1]"), Uri(""), None),
        ] {
            assert_eq!(is_within(&name, &base, Subtree::Permitted), expected, "{name}");
        }
    }

    #[test]
    fn a_wildcard_counts_against_the_certificate() {
        let covers = |list| is_in_domain("*.corp.test", "vault.corp.test", list);

        assert_eq!(covers(Subtree::Permitted), Some(false));
        assert_eq!(covers(Subtree::Excluded), Some(true));
    }
}

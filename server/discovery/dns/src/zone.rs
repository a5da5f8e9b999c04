//! The DNS zone that contains all service names.

use anyhow::bail;
use hickory_resolver::proto::rr::Name;

/// The domain set by `--dns-suffix`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone(Name);

impl Zone {
    /// Parses a domain. Returns `None` for an empty string.
    pub fn parse(text: &str) -> anyhow::Result<Option<Self>> {
        let bare = text.trim().trim_matches('.').to_ascii_lowercase();
        if bare.is_empty() {
            return Ok(None);
        }
        let is_valid = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
        let name = Name::from_labels(bare.split('.').map(str::as_bytes));
        match name {
            Ok(name) if bare.bytes().all(is_valid) => Ok(Some(Self(name))),
            Ok(_) | Err(_) => bail!("--dns-suffix {text:?}: not a domain, such as berth or services.example"),
        }
    }

    pub(crate) fn name(&self) -> &Name {
        &self.0
    }

    /// The labels before the zone suffix; `None` if the name is outside the zone.
    pub(crate) fn strip_zone_suffix<'a>(&self, name: &'a Name) -> Option<Vec<&'a [u8]>> {
        let mut labels: Vec<&[u8]> = name.iter().collect();
        let before = labels.len().checked_sub(self.0.iter().count())?;
        let is_ours = labels[before..]
            .iter()
            .zip(self.0.iter())
            .all(|(one, other)| one.eq_ignore_ascii_case(other));
        labels.truncate(before);
        is_ours.then_some(labels)
    }

    /// Prepends these labels to the zone name; `None` if the result is too long or invalid.
    pub(crate) fn qualified_name(&self, labels: &[&[u8]]) -> Option<Name> {
        Name::from_labels(labels.iter().copied().chain(self.0.iter())).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_strips_zone_suffix() {
        let read = |text| Zone::parse(text).expect("a domain");
        assert_eq!((read(""), read(" . ")), (None, None));
        let zone = read("Svc.example.").expect("a domain");
        let strip = |name: &str| {
            let name = Name::from_ascii(name).expect("a name");
            zone.strip_zone_suffix(&name).map(|labels| labels.len())
        };
        assert_eq!(
            ["a.web.SVC.example.", "svc.example.", "web.example.", "example."].map(strip),
            [Some(2), Some(0), None, None]
        );
        for text in ["a b", "a..b", "é", &"a".repeat(64)] {
            let error = Zone::parse(text).expect_err("no domain").to_string();
            assert!(error.starts_with("--dns-suffix"), "{error}");
        }
    }
}

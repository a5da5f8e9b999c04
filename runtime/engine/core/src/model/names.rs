//! Validates, generates and looks up container names and IDs.

use std::collections::BTreeMap;

/// Why a reference does not resolve to exactly one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LookupError {
    /// Nothing has that id, name or id prefix.
    NotFound,
    /// The prefix matches this many IDs.
    Ambiguous(usize),
}

/// Length of a short ID.
pub const SHORT_ID_LEN: usize = 12;

/// Names in use, each with the id of its container.
#[derive(Debug, Default)]
pub(crate) struct Names {
    by_name: BTreeMap<String, String>,
}

impl Names {
    /// The ID of the container that has this name.
    pub(crate) fn id_by_name(&self, name: &str) -> Option<&str> {
        self.by_name.get(name).map(String::as_str)
    }

    /// Reserves a name, which the caller has checked is free.
    pub(crate) fn reserve(&mut self, name: &str, id: &str) {
        self.by_name.insert(name.to_owned(), id.to_owned());
    }

    pub(crate) fn release(&mut self, name: &str) {
        self.by_name.remove(name);
    }

    /// Generates a free `adjective_noun` name, appending a number on collision.
    pub(crate) fn generate(&self, random: u64) -> String {
        let combinations = u64::try_from(ADJECTIVES.len() * NOUNS.len()).unwrap_or(1);
        let pick = usize::try_from(random % combinations).unwrap_or(0);
        let name = format!(
            "{}_{}",
            ADJECTIVES[pick % ADJECTIVES.len()],
            NOUNS[pick / ADJECTIVES.len()]
        );
        if !self.by_name.contains_key(&name) {
            return name;
        }
        (0u64..)
            .map(|digit| format!("{name}{digit}"))
            .find(|name| !self.by_name.contains_key(name))
            .unwrap_or(name)
    }

    /// Resolves a reference: by full ID, then name, then unique ID prefix.
    pub(crate) fn find<'a>(
        &'a self,
        reference: &str,
        mut ids: impl Iterator<Item = &'a String> + Clone,
    ) -> Result<&'a str, LookupError> {
        if is_full_id(reference)
            && let Some(id) = ids.clone().find(|id| id.as_str() == reference)
        {
            return Ok(id);
        }
        if let Some(id) = self.id_by_name(reference.strip_prefix('/').unwrap_or(reference)) {
            return Ok(id);
        }
        if reference.is_empty() {
            return Err(LookupError::NotFound);
        }
        let mut matching = ids.by_ref().filter(|id| id.starts_with(reference));
        match (matching.next(), matching.count()) {
            (None, _) => Err(LookupError::NotFound),
            (Some(id), 0) => Ok(id),
            (Some(_), more) => Err(LookupError::Ambiguous(more + 1)),
        }
    }
}

fn is_full_id(reference: &str) -> bool {
    reference.len() == 64
        && reference
            .bytes()
            .all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte))
}

/// Whether a container may have this name (without its slash): two characters at least.
pub(crate) fn is_valid_container_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|byte| byte.is_ascii_alphanumeric())
        && name.len() >= 2
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'))
}

/// Formats 32 random bytes as an ID of 64 hexadecimal digits.
pub(crate) fn id_from_random_bytes(random: &[u8; 32]) -> String {
    berth_plan::container_id_from(hex::encode(random))
}

const ADJECTIVES: [&str; 24] = [
    "agile", "amber", "brave", "brisk", "calm", "clever", "crisp", "eager", "fair", "fond", "gentle", "jolly", "keen",
    "lucid", "mellow", "nimble", "patient", "quiet", "rapid", "sturdy", "tidy", "vivid", "warm", "witty",
];

const NOUNS: [&str; 24] = [
    "anchor", "beacon", "buoy", "capstan", "clipper", "compass", "cutter", "dinghy", "ferry", "galley", "harbour",
    "jetty", "keel", "ketch", "lantern", "mooring", "pilot", "quay", "rudder", "sextant", "skiff", "sloop", "tiller",
    "wharf",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_names_are_validated() {
        for name in ["ab", "a1", "9x", "web_1.2-3"] {
            assert!(is_valid_container_name(name), "{name}");
        }
        for name in ["", "a", "_a", ".a", "-a", "a b", "a/b", "ä1", "/web"] {
            assert!(!is_valid_container_name(name), "{name}");
        }
    }

    #[test]
    fn short_id_is_never_a_number() {
        assert_eq!(&id_from_random_bytes(&[0x12; 32])[..SHORT_ID_LEN], "12121212121a");
    }

    #[test]
    fn resolves_names_ids_and_prefixes() {
        let ids = [
            id_from_random_bytes(&[0xaa; 32]),
            id_from_random_bytes(&[0xab; 32]),
            id_from_random_bytes(&[0xcc; 32]),
        ];
        let mut names = Names::default();
        names.reserve("web", &ids[0]);
        names.reserve("cc", &ids[1]);
        let find = |reference: &str| names.find(reference, ids.iter()).map(ToOwned::to_owned);
        assert_eq!(find("web"), Ok(ids[0].clone()));
        assert_eq!(find("/web"), Ok(ids[0].clone()));
        assert_eq!(find(&ids[2]), Ok(ids[2].clone()));
        assert_eq!(find("cc"), Ok(ids[1].clone()), "a name beats a prefix");
        assert_eq!(find("ccc"), Ok(ids[2].clone()));
        assert_eq!(find("a"), Err(LookupError::Ambiguous(2)));
        assert_eq!(find("f"), Err(LookupError::NotFound));
        assert_eq!(find(""), Err(LookupError::NotFound));
    }

    #[test]
    fn generated_names_are_valid_and_unique() {
        let mut names = Names::default();
        for _ in 0..3 {
            let name = names.generate(5);
            assert!(is_valid_container_name(&name));
            assert_eq!(names.id_by_name(&name), None);
            names.reserve(&name, "x");
        }
    }
}

//! Named build contexts: directories or images referenced in `FROM`, `COPY --from` and mounts.

use std::collections::BTreeMap;

use berth_images::Reference;
use berth_wire::build_context::{CONTEXTS_INDEX, NamedContext};

use super::BuildRequest;

impl BuildRequest {
    /// Looks up a named context. Short and fully qualified image references match each other.
    pub(crate) fn find_named_context(&self, name: &str) -> Option<&NamedContext> {
        let normalize = |name: &str| Reference::parse(name).ok().map(|name| name.to_string());
        let same = |key: &String| {
            key.eq_ignore_ascii_case(name) || (normalize(key).is_some() && normalize(key) == normalize(name))
        };
        let mut contexts = self.contexts.iter();
        contexts.find(|(key, _)| same(key)).map(|(_, context)| context)
    }
}

/// Parses the index of named contexts. Directory names must be numeric, which prevents path traversal.
pub(crate) fn parse_context_index(text: &[u8]) -> Result<BTreeMap<String, NamedContext>, String> {
    let contexts: BTreeMap<String, NamedContext> =
        serde_json::from_slice(text).map_err(|error| format!("{CONTEXTS_INDEX}: {error}"))?;
    let is_number = |directory: &str| !directory.is_empty() && directory.bytes().all(|digit| digit.is_ascii_digit());
    let invalid = contexts
        .values()
        .find(|context| matches!(context, NamedContext::Folder(directory) if !is_number(directory)));
    match invalid {
        Some(_) => Err(format!("{CONTEXTS_INDEX}: directory names must be numeric")),
        None => Ok(contexts),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_lookup_normalizes_image_references() {
        let text = br#"{"source":{"folder":"0"},"alpine":{"image":"mine:1"}}"#;
        let request = BuildRequest {
            contexts: parse_context_index(text).expect("contexts"),
            ..BuildRequest::default()
        };
        let mine = NamedContext::Image("mine:1".to_owned());
        for (name, expected) in [
            ("source", Some(&NamedContext::Folder("0".to_owned()))),
            ("alpine", Some(&mine)),
            ("docker.io/library/alpine:latest", Some(&mine)),
            ("alpine:3", None),
            ("other", None),
        ] {
            assert_eq!(request.find_named_context(name), expected, "{name}");
        }
        for text in ["{", r#"{"a":{"folder":"../x"}}"#, r#"{"a":{"folder":""}}"#] {
            parse_context_index(text.as_bytes()).unwrap_err();
        }
    }
}

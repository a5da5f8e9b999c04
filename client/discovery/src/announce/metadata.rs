//! Tags and attributes as documents have them. Users write them, and every member of the store keeps them, so there are bounds.

use std::collections::BTreeMap;

use super::service_settings::ServiceSettings;

/// Longest tag or value of an attribute, in bytes. A longer one is left out.
const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Tags and attributes of one document together, in bytes. The longest are left out, so that the rest fits.
const MAX_TOTAL_BYTES: usize = 64 << 10;

/// What of a text that is left out is shown, in characters.
const PREVIEW_CHARS: usize = 20;

/// What a document says of an instance beside its places.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InstanceMetadata<'a> {
    pub(super) tags: Vec<String>,
    pub(super) attributes: BTreeMap<String, &'a str>,
    /// What is left out, in words.
    pub(super) omitted: Vec<String>,
}

impl<'a> InstanceMetadata<'a> {
    /// Those of a port, without what is too long.
    pub(super) fn from_settings(settings: &ServiceSettings<'a>) -> Self {
        let (tags, attributes) = (settings.tags(), settings.attributes());
        let lengths = tags.iter().map(String::len);
        let lengths = lengths.chain(attributes.iter().map(|(key, value)| key.len() + value.len()));
        let mut kept = within_limits(&lengths.collect::<Vec<_>>()).into_iter();
        let mut metadata = Self::default();
        let mut leave_out = |name: String| {
            metadata
                .omitted
                .push(format!("{name} is too long and is left out"))
        };
        for tag in tags {
            if kept.next().unwrap_or_default() {
                metadata.tags.push(tag);
            } else {
                let preview: String = tag.chars().take(PREVIEW_CHARS).collect();
                leave_out(format!("the tag {preview:?}… of {} bytes", tag.len()));
            }
        }
        for (key, value) in attributes {
            if kept.next().unwrap_or_default() {
                metadata.attributes.insert(key, value);
            } else {
                let name = key.to_uppercase();
                leave_out(format!("SERVICE_{name} of {} bytes", value.len()));
            }
        }
        metadata
    }
}

/// Which of texts with these lengths are kept: of too many the shortest.
fn within_limits(lengths: &[usize]) -> Vec<bool> {
    let mut shortest_first: Vec<usize> = (0..lengths.len()).collect();
    shortest_first.sort_by_key(|at| lengths[*at]);
    let (mut kept, mut sum) = (vec![false; lengths.len()], 0);
    for at in shortest_first {
        sum += lengths[at];
        kept[at] = lengths[at] <= MAX_ENTRY_BYTES && sum <= MAX_TOTAL_BYTES;
    }
    kept
}

#[cfg(test)]
mod tests {
    use berth_wire::registration::Registration;

    use super::*;

    #[test]
    fn only_oversized_entries_are_omitted() {
        let variable = |name: &str, length: usize| (format!("SERVICE_{name}"), "x".repeat(length));
        let texts = |variables: &[(String, String)]| {
            let container = Registration {
                service_variables: variables.iter().cloned().collect(),
                ..Registration::default()
            };
            let texts = InstanceMetadata::from_settings(&ServiceSettings::new(&container, 80));
            let kept = texts.tags.len() + texts.attributes.len();
            (kept, texts.omitted.join(", "))
        };
        let tags = ("SERVICE_TAGS".to_owned(), "a,b".to_owned());
        let rule = variable("RULE", 8 << 10);
        assert_eq!(texts(&[tags.clone(), rule.clone()]), (3, String::new()));
        let warning = "SERVICE_CERT of 17408 bytes is too long and is left out";
        assert_eq!(
            texts(&[tags.clone(), rule, variable("CERT", 17 << 10)]),
            (3, warning.to_owned())
        );
        // Together they are too many, and one of them goes.
        let mut many: Vec<_> = (0..8).map(|at| variable(&format!("A{at}"), 9 << 10)).collect();
        many.push(tags);
        let (kept, warning) = texts(&many);
        assert_eq!((kept, warning.matches("left out").count()), (9, 1), "{warning}");
        let (kept, warning) = texts(&[("SERVICE_TAGS".to_owned(), format!("a,{}", "b".repeat(17 << 10)))]);
        assert_eq!(kept, 1);
        assert!(warning.starts_with("the tag \"bbbb"), "{warning}");
    }
}

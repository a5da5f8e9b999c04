//! The tags and attributes published for a service instance. They are size-limited because they are user
//! input replicated to every store member.

use std::collections::BTreeMap;

use super::service_settings::ServiceSettings;

/// Maximum size of a tag or attribute value, in bytes. Larger ones are omitted.
const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Maximum total size of a document's tags and attributes, in bytes. The largest are omitted until the rest fit.
const MAX_TOTAL_BYTES: usize = 64 << 10;

/// How many characters of an oversized tag are quoted in the warning that it was omitted.
const PREVIEW_CHARS: usize = 20;

/// The tags and attributes published for a service instance.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InstanceMetadata<'a> {
    pub(super) tags: Vec<String>,
    pub(super) attributes: BTreeMap<String, &'a str>,
    /// A warning for each tag or attribute that was omitted because of the size limits.
    pub(super) omitted: Vec<String>,
}

impl<'a> InstanceMetadata<'a> {
    /// Collects a port's tags and public attributes, omitting those over the size limits.
    pub(super) fn from_settings(settings: &ServiceSettings<'a>) -> Self {
        let (tags, attributes) = (settings.tags(), settings.public_attributes());
        let lengths = tags.iter().map(String::len);
        let lengths = lengths.chain(attributes.iter().map(|(key, value)| key.len() + value.len()));
        let mut kept = select_entries_that_fit(&lengths.collect::<Vec<_>>()).into_iter();
        let mut metadata = Self::default();
        for tag in tags {
            if kept.next().unwrap_or_default() {
                metadata.tags.push(tag);
            } else {
                let preview: String = tag.chars().take(PREVIEW_CHARS).collect();
                metadata
                    .omitted
                    .push(size_warning(&format!("the tag {preview:?}…"), &tag));
            }
        }
        for (key, value) in attributes {
            if kept.next().unwrap_or_default() {
                metadata.attributes.insert(key, value);
            } else {
                metadata.omitted.push(attribute_warning(&key, value));
            }
        }
        metadata
    }
}

/// The warning that an attribute is omitted for its size.
pub(super) fn attribute_warning(name: &str, value: &str) -> String {
    size_warning(&format!("SERVICE_{}", name.to_uppercase()), value)
}

fn size_warning(subject: &str, value: &str) -> String {
    format!("{subject} of {} bytes is too long and is left out", value.len())
}

/// Given the lengths of tags and attributes, returns which of them to keep within the size limits. Shorter
/// ones take priority.
pub(super) fn select_entries_that_fit(lengths: &[usize]) -> Vec<bool> {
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
        let label = |name: &str, length: usize| (format!("SERVICE_{name}"), "x".repeat(length));
        let texts = |labels: &[(String, String)]| {
            let container = Registration {
                labels: labels.iter().cloned().collect(),
                ..Registration::default()
            };
            let texts = InstanceMetadata::from_settings(&ServiceSettings::new(&container, 80));
            let kept = texts.tags.len() + texts.attributes.len();
            (kept, texts.omitted.join(", "))
        };
        let tags = ("SERVICE_TAGS".to_owned(), "a,b".to_owned());
        let rule = label("RULE", 8 << 10);
        assert_eq!(texts(&[tags.clone(), rule.clone()]), (3, String::new()));
        let warning = "SERVICE_CERT of 17408 bytes is too long and is left out";
        assert_eq!(
            texts(&[tags.clone(), rule, label("CERT", 17 << 10)]),
            (3, warning.to_owned())
        );
        // The total exceeds the limit, so one attribute is omitted.
        let mut many: Vec<_> = (0..8).map(|at| label(&format!("A{at}"), 9 << 10)).collect();
        many.push(tags);
        let (kept, warning) = texts(&many);
        assert_eq!((kept, warning.matches("left out").count()), (9, 1), "{warning}");
        let (kept, warning) = texts(&[("SERVICE_TAGS".to_owned(), format!("a,{}", "b".repeat(17 << 10)))]);
        assert_eq!(kept, 1);
        assert!(warning.starts_with("the tag \"bbbb"), "{warning}");
    }
}

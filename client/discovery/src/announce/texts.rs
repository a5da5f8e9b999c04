//! Tags and attributes as documents have them. Users write them, and every member of the store keeps them, so there are bounds.

use std::collections::BTreeMap;

use super::service_settings::ServiceSettings;

/// Longest tag or value of an attribute, in bytes. A longer one is left out.
const LONGEST: usize = 16 << 10;

/// Tags and attributes of one document together, in bytes. The longest are left out, so that the rest fits.
const MOST: usize = 64 << 10;

/// What of a text that is left out is shown, in characters.
const SHOWN: usize = 20;

/// What a document says of an instance beside its places.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Texts<'a> {
    pub(super) tags: Vec<String>,
    pub(super) attributes: BTreeMap<String, &'a str>,
    /// What is left out, in words.
    pub(super) left_out: Vec<String>,
}

impl<'a> Texts<'a> {
    /// Those of a port, without what is too long.
    pub(super) fn of(settings: &ServiceSettings<'a>) -> Self {
        let (tags, attributes) = (settings.tags(), settings.attributes());
        let lengths = tags.iter().map(String::len);
        let lengths = lengths.chain(attributes.iter().map(|(word, value)| word.len() + value.len()));
        let mut kept = kept(&lengths.collect::<Vec<_>>()).into_iter();
        let mut texts = Self::default();
        let mut leave_out = |name: String| texts.left_out.push(format!("{name} is too long and is left out"));
        for tag in tags {
            if kept.next().unwrap_or_default() {
                texts.tags.push(tag);
            } else {
                let begins: String = tag.chars().take(SHOWN).collect();
                leave_out(format!("the tag {begins:?}… of {} bytes", tag.len()));
            }
        }
        for (word, value) in attributes {
            if kept.next().unwrap_or_default() {
                texts.attributes.insert(word, value);
            } else {
                let name = word.to_uppercase();
                leave_out(format!("SERVICE_{name} of {} bytes", value.len()));
            }
        }
        texts
    }
}

/// Which of texts with these lengths are kept: of too many the shortest.
fn kept(lengths: &[usize]) -> Vec<bool> {
    let mut shortest_first: Vec<usize> = (0..lengths.len()).collect();
    shortest_first.sort_by_key(|at| lengths[*at]);
    let (mut kept, mut sum) = (vec![false; lengths.len()], 0);
    for at in shortest_first {
        sum += lengths[at];
        kept[at] = lengths[at] <= LONGEST && sum <= MOST;
    }
    kept
}

#[cfg(test)]
mod tests {
    use berth_wire::registration::Registration;

    use super::*;

    #[test]
    fn only_what_is_too_long_is_left_out() {
        let variable = |name: &str, length: usize| (format!("SERVICE_{name}"), "x".repeat(length));
        let texts = |variables: &[(String, String)]| {
            let container = Registration {
                service_variables: variables.iter().cloned().collect(),
                ..Registration::default()
            };
            let texts = Texts::of(&ServiceSettings::new(&container, 80));
            let kept = texts.tags.len() + texts.attributes.len();
            (kept, texts.left_out.join(", "))
        };
        let tags = ("SERVICE_TAGS".to_owned(), "a,b".to_owned());
        let rule = variable("RULE", 8 << 10);
        assert_eq!(texts(&[tags.clone(), rule.clone()]), (3, String::new()));
        let said = "SERVICE_CERT of 17408 bytes is too long and is left out";
        assert_eq!(
            texts(&[tags.clone(), rule, variable("CERT", 17 << 10)]),
            (3, said.to_owned())
        );
        // Together they are too many, and one of them goes.
        let mut many: Vec<_> = (0..8).map(|at| variable(&format!("A{at}"), 9 << 10)).collect();
        many.push(tags);
        let (kept, said) = texts(&many);
        assert_eq!((kept, said.matches("left out").count()), (9, 1), "{said}");
        let (kept, said) = texts(&[("SERVICE_TAGS".to_owned(), format!("a,{}", "b".repeat(17 << 10)))]);
        assert_eq!(kept, 1);
        assert!(said.starts_with("the tag \"bbbb"), "{said}");
    }
}

//! Parses and evaluates the `filters` query parameter, in either of its two JSON forms.

mod pattern;

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::labels::has_label;

use pattern::Pattern;

/// Filters by key. Values of one key are ORed, except labels, which are ANDed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Filters {
    by_key: BTreeMap<String, BTreeSet<String>>,
}

/// An invalid `filters` parameter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FilterError {
    /// The JSON has neither of the two accepted forms.
    #[error("invalid filters: not an object of lists or of objects")]
    Shape,
    /// A filter key that this endpoint does not support.
    #[error("Invalid filter '{0}'")]
    Key(String),
    /// An unknown health status.
    #[error("Unrecognised filter value for health: {0}")]
    Health(String),
    /// A boolean filter has an invalid value.
    #[error("Invalid filter '{0}=[{1}]'")]
    Flag(String, String),
    /// The value of the `exited` filter is not a number.
    #[error("strconv.Atoi: parsing {0:?}: invalid syntax")]
    Code(String),
    /// The value of the `stars` filter of `docker search` is not a number.
    #[error("Invalid filter 'stars={0}'")]
    Stars(String),
    /// An invalid port or port range.
    #[error("error while looking up for {key} {value}: {reason}")]
    Port {
        /// The filter name: `publish` or `expose`.
        key: &'static str,
        /// The filter value as given.
        value: String,
        /// Why the value is invalid.
        reason: String,
    },
    /// An unknown network type.
    #[error("invalid filter: 'type'='{0}'")]
    NetworkType(String),
    /// An invalid boolean for the `dangling` network filter.
    #[error("invalid value for filter 'dangling', must be \"true\" (or \"1\"), or \"false\" (or \"0\")")]
    Dangling,
    /// An invalid value for this filter key.
    #[error("Invalid filter '{0}={1}'")]
    Value(String, String),
}

impl Filters {
    /// Parses the parameter, accepting only the `allowed` keys.
    pub(crate) fn parse(text: &str, allowed: &[&str]) -> Result<Self, FilterError> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let value: serde_json::Value = berth_wire::json::from_str(text).map_err(|_| FilterError::Shape)?;
        if value.is_null() {
            return Ok(Self::default());
        }
        let object = value.as_object().ok_or(FilterError::Shape)?;
        let mut by_key = BTreeMap::new();
        for (key, value) in object {
            if !allowed.contains(&key.as_str()) {
                return Err(FilterError::Key(key.clone()));
            }
            by_key.insert(key.clone(), parse_filter_values(value)?);
        }
        Ok(Self { by_key })
    }

    /// The values of a key; an absent key and a key without values are the same.
    pub(crate) fn values(&self, key: &str) -> Option<&BTreeSet<String>> {
        self.by_key.get(key).filter(|values| !values.is_empty())
    }

    /// Rejects non-boolean values for a key.
    pub(crate) fn check_flag(&self, key: &str) -> Result<(), FilterError> {
        let mut values = self.values(key).into_iter().flatten();
        match values.find(|value| !["true", "1", "false", "0"].contains(&value.as_str())) {
            Some(value) => Err(FilterError::Flag(key.to_owned(), value.clone())),
            None => Ok(()),
        }
    }

    /// The value of a boolean filter; `None` without one. As in Docker, its values must say either true or false.
    pub(crate) fn flag(&self, key: &str) -> Result<Option<bool>, FilterError> {
        let Some(values) = self.values(key) else {
            return Ok(None);
        };

        let is_true = values.contains("true") || values.contains("1");
        let is_false = values.contains("false") || values.contains("0");
        if is_true == is_false {
            let listed = Vec::from_iter(values.iter().map(String::as_str));
            return Err(FilterError::Flag(key.to_owned(), listed.join(" ")));
        }
        Ok(Some(is_true))
    }

    /// True when the key is absent or one of its values satisfies the test.
    pub(crate) fn any(&self, key: &str, test: impl FnMut(&String) -> bool) -> bool {
        self.values(key).is_none_or(|values| values.iter().any(test))
    }

    /// True when none of the `label!` values (`k` or `k=v`) is among the labels.
    pub(crate) fn matches_negated_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.values("label!")
            .is_none_or(|values| !values.iter().any(|unwanted| has_label(labels, unwanted)))
    }

    /// True when every `label` value (`k` or `k=v`) is among the labels.
    pub(crate) fn matches_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.values("label")
            .is_none_or(|values| values.iter().all(|wanted| has_label(labels, wanted)))
    }
}

fn parse_filter_values(value: &serde_json::Value) -> Result<BTreeSet<String>, FilterError> {
    match value {
        serde_json::Value::Array(list) => list
            .iter()
            .map(|item| item.as_str().map(ToOwned::to_owned).ok_or(FilterError::Shape))
            .collect(),
        serde_json::Value::Object(map) => Ok(map
            .iter()
            .filter(|(_, on)| on.as_bool().unwrap_or(true))
            .map(|(item, _)| item.clone())
            .collect()),
        serde_json::Value::Null => Ok(BTreeSet::new()),
        serde_json::Value::Bool(_) | serde_json::Value::Number(_) | serde_json::Value::String(_) => {
            Err(FilterError::Shape)
        }
    }
}

/// Matches a name, with or without a leading slash, against an unanchored regex. An invalid regex matches nothing.
pub(crate) fn name_matches(pattern: &str, name: &str) -> bool {
    Pattern::parse(pattern).is_some_and(|pattern| pattern.matches(name) || pattern.matches(&format!("/{name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_map_and_list_forms() {
        let map = Filters::parse(r#"{"label":{"a=b":true,"off":false}}"#, &["label"]).expect("map");
        let list = Filters::parse(r#"{"label":["a=b"]}"#, &["label"]).expect("list");
        assert_eq!(map, list);
        assert_eq!(Filters::parse("", &[]), Ok(Filters::default()));
        assert_eq!(
            Filters::parse(r#"{"foo":["x"]}"#, &["label"]),
            Err(FilterError::Key("foo".into()))
        );
        assert_eq!(Filters::parse("[]", &["label"]), Err(FilterError::Shape));
        assert_eq!(Filters::parse("{", &["label"]), Err(FilterError::Shape));
    }

    #[test]
    fn all_label_filters_must_match() {
        let filters = Filters::parse(r#"{"label":["a=b","c"]}"#, &["label"]).expect("filters");
        let labels = |list: &[(&str, &str)]| list.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
        assert!(filters.matches_labels(&labels(&[("a", "b"), ("c", "")])));
        assert!(!filters.matches_labels(&labels(&[("a", "b")])));
        assert!(!filters.matches_labels(&labels(&[("a", "x"), ("c", "")])));
    }

    #[test]
    fn matches_names_by_regex() {
        for pattern in ["web", "^web$", "^/web$", "w", "^w", "b$", "/web"] {
            assert!(name_matches(pattern, "web"), "{pattern}");
        }
        for pattern in ["^eb", "we$", "x"] {
            assert!(!name_matches(pattern, "web"), "{pattern}");
        }
    }
}

//! The keys visible to a template: the whole store, or those listed in a confd resource.

use gotmpl::TemplateError;

use super::reader::{StoreReader, normalize_key};
use super::values::Arguments;

/// Keys with their values.
pub(super) type KeyValuePairs = Vec<(String, String)>;

/// The part of the store that a template may read: a prefix prepended to all its keys, and the allowed
/// subtrees under it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeyScope {
    /// Prefix prepended to the template's keys, with a leading but no trailing slash; empty for the whole store.
    prefix: String,
    /// The key subtrees that the template may read; empty means all.
    keys: Vec<String>,
}

impl KeyScope {
    pub(super) fn new(prefix: &str, keys: &[String]) -> Self {
        Self {
            prefix: normalize_key(prefix).trim_end_matches('/').to_owned(),
            keys: keys.iter().map(|key| normalize_key(key)).collect(),
        }
    }

    /// Converts a key used in a template to a store key by prepending the configured prefix.
    pub(super) fn full_key(&self, key: &str) -> String {
        normalize_key(&format!("{}{key}", self.prefix))
    }

    /// The visible keys and values at or below `key`, with the prefix stripped.
    pub(super) fn read_visible_keys(
        &self,
        reader: &StoreReader,
        args: Arguments<'_>,
        key: &str,
    ) -> Result<KeyValuePairs, TemplateError> {
        let found = reader.read_subtree(&self.full_key(key));
        let mut found = found.map_err(|why| args.error(&why))?;
        for (name, _) in &mut found {
            *name = normalize_key(name.strip_prefix(&self.prefix).unwrap_or(name));
        }
        found.retain(|(name, _)| self.is_visible(name));
        Ok(found)
    }

    fn is_visible(&self, name: &str) -> bool {
        let is_below = |key: &String| {
            let rest = name.strip_prefix(key.trim_end_matches('/'));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.keys.is_empty() || self.keys.iter().any(is_below)
    }
}

#[cfg(test)]
mod tests {
    use super::KeyScope;

    #[test]
    fn scope_prefixes_and_filters_keys() {
        let whole = |prefix: &str, key: &str| KeyScope::new(prefix, &[]).full_key(key);
        assert_eq!(whole("/prod", "/db/url"), "/prod/db/url");
        assert_eq!(whole("prod/", "/"), "/prod");
        assert_eq!((whole("", "/a"), whole("/", "/")), ("/a".to_owned(), "/".to_owned()));
        let scope = KeyScope::new("", &["/web".to_owned(), "db/".to_owned()]);
        let seen = ["/web", "/web/a", "/webs", "/db/url", "/x"].map(|name| scope.is_visible(name));
        assert_eq!(seen, [true, true, false, true, false]);
        assert!(KeyScope::new("", &["/".to_owned()]).is_visible("/x"));
    }
}

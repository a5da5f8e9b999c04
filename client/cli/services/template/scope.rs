//! The part of the store that a template sees: all of it, or what a resource of confd names.

use gotmpl::TemplateError;

use super::reader::{StoreReader, normalize_key};
use super::values::Arguments;

/// Keys with their values.
pub(super) type Files = Vec<(String, String)>;

/// A prefix that keys stand below without having it, and those of them that are seen.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Scope {
    /// With a slash in front and none behind; empty for the whole store.
    prefix: String,
    /// All without an entry.
    keys: Vec<String>,
}

impl Scope {
    pub(super) fn new(prefix: &str, keys: &[String]) -> Self {
        Self {
            prefix: normalize_key(prefix).trim_end_matches('/').to_owned(),
            keys: keys.iter().map(|key| normalize_key(key)).collect(),
        }
    }

    /// A key as the store has it.
    pub(super) fn full_key(&self, key: &str) -> String {
        normalize_key(&format!("{}{key}", self.prefix))
    }

    /// The files that are `key` or stand below it, by their names in the template.
    pub(super) fn files(
        &self,
        reader: &StoreReader,
        args: Arguments<'_>,
        key: &str,
    ) -> Result<Files, TemplateError> {
        let found = reader.files(&self.full_key(key));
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
    use super::Scope;

    #[test]
    fn scope_prefixes_and_filters_keys() {
        let whole = |prefix: &str, key: &str| Scope::new(prefix, &[]).full_key(key);
        assert_eq!(whole("/prod", "/db/url"), "/prod/db/url");
        assert_eq!(whole("prod/", "/"), "/prod");
        assert_eq!(
            (whole("", "/a"), whole("/", "/")),
            ("/a".to_owned(), "/".to_owned())
        );
        let scope = Scope::new("", &["/web".to_owned(), "db/".to_owned()]);
        let seen = ["/web", "/web/a", "/webs", "/db/url", "/x"].map(|name| scope.is_visible(name));
        assert_eq!(seen, [true, true, false, true, false]);
        assert!(Scope::new("", &["/".to_owned()]).is_visible("/x"));
    }
}

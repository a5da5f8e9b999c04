//! Read cache for one template render: fetches each key or directory once and records the store index of the read.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_sdk::{EtcdClient, SdkError};
use tokio::runtime::Handle;

use berth_services::follow::{KeyValueMap, list};

/// Reads keys during a template render, on a blocking thread.
#[derive(Debug)]
pub(super) struct StoreReader {
    store: EtcdClient,
    runtime: Handle,
    cache: Mutex<ReadCache>,
}

/// The keys read during one render.
#[derive(Debug, Default)]
pub(super) struct ReadCache {
    /// The store keys that have been read, with their values.
    files: KeyValueMap,
    /// The keys and directories that the template has read, each with the store index at the time of the read.
    pub(super) read_indexes: BTreeMap<String, u64>,
    /// The error from a read that failed because the store was unreachable.
    pub(super) failure: Option<SdkError>,
}

impl StoreReader {
    /// Creates a store reader for templates. Its reads block, so it must not be used on the async runtime's
    /// worker threads.
    pub(super) fn new(store: EtcdClient, runtime: Handle) -> Self {
        Self {
            store,
            runtime,
            cache: Mutex::default(),
        }
    }

    /// Locks the cache of keys read so far.
    pub(super) fn cache(&self) -> MutexGuard<'_, ReadCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The keys and values at or below `key`, sorted by key.
    pub(super) fn read_subtree(&self, key: &str) -> Result<Vec<(String, String)>, String> {
        let key = normalize_key(key);
        if !self.cache().is_cached(&key) {
            self.fetch(&key)?;
        }
        let below = format!("{}/", key.trim_end_matches('/'));
        let cache = self.cache();
        let itself = cache.files.get_key_value(&key).into_iter();
        let others = cache.files.range(below.clone()..);
        let others = others.take_while(|(name, _)| name.starts_with(&below));
        let found = itself.chain(others);
        Ok(found
            .filter(|(name, _)| !is_hidden_below(&key, name))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect())
    }

    fn fetch(&self, key: &str) -> Result<(), String> {
        let listed = self.runtime.block_on(list(&self.store, key));
        let mut cache = self.cache();
        match listed {
            Ok((files, index)) => {
                cache.read_indexes.insert(key.to_owned(), index);
                cache.files.extend(files);
                Ok(())
            }
            Err(failures) => {
                let error = failures.into_error();
                let text = error.chain();
                // Do not record a rejected request as a store outage, so that only this template fails and
                // the others are still rendered.
                if !error.is_store_refusal() {
                    cache.failure = Some(error);
                }
                Err(text)
            }
        }
    }
}

impl ReadCache {
    /// Whether `key` has already been read, directly or in the listing of an ancestor directory. Listings
    /// omit hidden (`_`-prefixed) keys.
    fn is_cached(&self, key: &str) -> bool {
        let read = |above: &str| self.read_indexes.contains_key(above) && !is_hidden_below(above, key);
        let ends = key.match_indices('/').map(|(at, _)| at).skip(1);
        read("/") || read(key) || ends.into_iter().any(|end| read(&key[..end]))
    }
}

/// Whether `key` is hidden in a v2 listing of `directory`, because a path segment below it starts with an underscore.
fn is_hidden_below(directory: &str, key: &str) -> bool {
    let directory = directory.trim_end_matches('/');
    let below = key.strip_prefix(directory).unwrap_or_default();
    below.contains("/_")
}

/// Normalizes a key: a leading slash, no trailing slash and no repeated slashes.
pub(super) fn normalize_key(key: &str) -> String {
    let parts: Vec<&str> = key.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    format!("/{}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_directory_covers_its_visible_descendants() {
        let mut cache = ReadCache::default();
        assert!(!cache.is_cached("/a"));
        cache.read_indexes.insert("/a/b".to_owned(), 1);
        for (key, known) in [
            ("/a/b", true),
            ("/a/b/c/d", true),
            ("/a/b/_c", false),
            ("/a/b/c/_d", false),
            ("/a/bc", false),
            ("/a", false),
            ("/", false),
        ] {
            assert_eq!(cache.is_cached(key), known, "{key}");
        }
        cache.read_indexes.insert("/".to_owned(), 1);
        assert!(cache.is_cached("/x") && cache.is_cached("/") && !cache.is_cached("/_x"));
    }

    #[test]
    fn normalizes_keys() {
        for key in ["/a/b", "a/b", "/a//b/", "/a/./b"] {
            assert_eq!(normalize_key(key), "/a/b");
        }
        assert_eq!(normalize_key(""), "/");
    }
}

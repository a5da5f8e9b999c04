//! What one run of a template reads of the store: each key or directory once, and at which index that was.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_sdk::{EtcdClient, SdkError};
use tokio::runtime::Handle;

use berth_discovery::follow::{Files, list};

/// Reads while a template runs, in a thread that may wait.
#[derive(Debug)]
pub(super) struct Reader {
    store: EtcdClient,
    runtime: Handle,
    seen: Mutex<Seen>,
}

/// What was read.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// The values of all files.
    files: Files,
    /// What was asked for, and the index of the store at which it was so.
    pub(super) asked: BTreeMap<String, u64>,
    /// Why the store did not answer.
    pub(super) failure: Option<SdkError>,
}

impl Reader {
    /// A reader for a template that runs outside of the runtime's own threads.
    pub(super) fn new(store: EtcdClient, runtime: Handle) -> Self {
        Self {
            store,
            runtime,
            seen: Mutex::default(),
        }
    }

    /// What was read so far.
    pub(super) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The files that are `key` or stand below it, in their order.
    pub(super) fn files(&self, key: &str) -> Result<Vec<(String, String)>, String> {
        let key = clean(key);
        if !self.seen().knows(&key) {
            self.fetch(&key)?;
        }
        let below = format!("{}/", key.trim_end_matches('/'));
        let seen = self.seen();
        let itself = seen.files.get_key_value(&key).into_iter();
        let others = seen.files.range(below.clone()..);
        let others = others.take_while(|(name, _)| name.starts_with(&below));
        let found = itself.chain(others);
        Ok(found
            .filter(|(name, _)| !is_hidden_below(&key, name))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect())
    }

    fn fetch(&self, key: &str) -> Result<(), String> {
        let listed = self.runtime.block_on(list(&self.store, key));
        let mut seen = self.seen();
        match listed {
            Ok((files, index)) => {
                seen.asked.insert(key.to_owned(), index);
                seen.files.extend(files);
                Ok(())
            }
            Err(failures) => {
                let error = failures.into_error();
                let text = error.chain();
                // A store that refuses is there: only this template fails, and no other one waits for it.
                if !error.is_store_refusal() {
                    seen.failure = Some(error);
                }
                Err(text)
            }
        }
    }
}

impl Seen {
    /// Whether a key was read, or a directory above it. What is hidden is in no listing.
    fn knows(&self, key: &str) -> bool {
        let read = |above: &str| self.asked.contains_key(above) && !is_hidden_below(above, key);
        let ends = key.match_indices('/').map(|(at, _)| at).skip(1);
        read("/") || read(key) || ends.into_iter().any(|end| read(&key[..end]))
    }
}

/// Whether a part of a key's path below `directory` begins with an underscore.
fn is_hidden_below(directory: &str, key: &str) -> bool {
    let directory = directory.trim_end_matches('/');
    let below = key.strip_prefix(directory).unwrap_or_default();
    below.contains("/_")
}

/// A key as the store has it: a slash in front, none at the end, none twice.
pub(super) fn clean(key: &str) -> String {
    let parts: Vec<&str> = key
        .split('/')
        .filter(|part| !part.is_empty() && *part != ".")
        .collect();
    format!("/{}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stands_below_a_directory_is_known_with_it() {
        let mut seen = Seen::default();
        assert!(!seen.knows("/a"));
        seen.asked.insert("/a/b".to_owned(), 1);
        for (key, known) in [
            ("/a/b", true),
            ("/a/b/c/d", true),
            ("/a/b/_c", false),
            ("/a/b/c/_d", false),
            ("/a/bc", false),
            ("/a", false),
            ("/", false),
        ] {
            assert_eq!(seen.knows(key), known, "{key}");
        }
        seen.asked.insert("/".to_owned(), 1);
        assert!(seen.knows("/x") && seen.knows("/") && !seen.knows("/_x"));
    }

    #[test]
    fn keys_are_written_in_many_ways() {
        for key in ["/a/b", "a/b", "/a//b/", "/a/./b"] {
            assert_eq!(clean(key), "/a/b");
        }
        assert_eq!(clean(""), "/");
    }
}

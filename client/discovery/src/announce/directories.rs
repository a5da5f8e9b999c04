//! Removes the directories of services that have lost their last key.

use berth_sdk::{DeleteOptions, EtcdClient};
use tokio::task::JoinSet;

use super::known_keys::directory_of;
use super::{Announcer, layouts, traefik};

/// Empty directories that are removed at once.
const MAX_CONCURRENT_DELETES: usize = 64;

impl Announcer {
    /// A service's directory goes with its last key; the store keeps one that is not empty.
    pub(super) async fn remove_empty_directories(&mut self) {
        // It may be dropped at any time: a directory is forgotten when it was dealt with.
        while let Some(level) = self.deepest_emptied() {
            let mut removals = JoinSet::new();
            let mut waiting = level.into_iter();
            loop {
                // Together they share the store's flushes.
                while removals.len() < MAX_CONCURRENT_DELETES
                    && let Some(directory) = waiting.next()
                {
                    if self.is_service_directory(&directory) && !self.known.has_own_key_in(&directory) {
                        removals.spawn(remove_empty(self.store.clone(), directory));
                    } else {
                        self.emptied.remove(&directory);
                    }
                }
                let Some(removal) = removals.join_next().await else {
                    break;
                };
                let Ok((directory, is_removed)) = removal else {
                    return;
                };
                self.emptied.remove(&directory);
                if is_removed {
                    self.emptied.insert(directory_of(&directory).to_owned());
                }
            }
        }
    }

    /// Directories that may be empty: those that stand lowest, since those above them become empty by their removal.
    fn deepest_emptied(&self) -> Option<Vec<String>> {
        let depth = |directory: &String| directory.matches('/').count();
        let deepest = self.emptied.iter().map(depth).max()?;
        let level = self
            .emptied
            .iter()
            .filter(|directory| depth(directory) == deepest);
        Some(level.cloned().collect())
    }

    /// Whether a directory is that of a service or below it. The hidden ones are used by all.
    fn is_service_directory(&self, directory: &str) -> bool {
        let is_below = |root: &str| {
            let rest = directory.strip_prefix(root).filter(|rest| rest.starts_with('/'));
            rest.is_some_and(|rest| !rest.starts_with("/_") || rest.matches('/').count() > 1)
        };
        [
            self.prefix.as_str(),
            layouts::SKYDNS,
            traefik::BACKENDS,
            traefik::FRONTENDS,
        ]
        .iter()
        .any(|root| is_below(root))
    }
}

/// Removes a directory if it is empty, and says whether it did.
async fn remove_empty(store: EtcdClient, directory: String) -> (String, bool) {
    let empty = DeleteOptions {
        dir: true,
        ..DeleteOptions::default()
    };
    let result = store.delete(&directory, &empty).await;
    if let Err(error) = &result {
        tracing::debug!(directory, %error, "the directory stays");
    }
    (directory, result.is_ok())
}

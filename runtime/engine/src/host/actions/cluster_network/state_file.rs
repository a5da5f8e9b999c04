//! Keeps the cluster network on disk, so that it comes up before the store does.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_wire::network::{Cidr, HostNetwork};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle as Runtime;

use super::lock;
use crate::host::atomic_write::write_atomically;

/// How long changes of peers, routes and names are collected for one write. A crash loses them until the
/// host reads the store again.
const SAVE_DELAY: Duration = Duration::from_millis(200);

/// The file's content; generic, so that a shared network is written without being cloned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedNetwork<N = Arc<HostNetwork>> {
    pub(crate) network: Option<N>,
    /// This host's block, and former ones that containers still use.
    pub(crate) blocks: Vec<Cidr>,
}

impl SavedNetwork {
    pub(super) const OFF: Self = Self {
        network: None,
        blocks: Vec::new(),
    };
}

#[derive(Debug)]
pub(super) struct StateFile {
    directory: PathBuf,
    unsaved: Mutex<Option<SavedNetwork>>,
    /// Held during a write, so that an older state never replaces a newer one.
    writing: Mutex<()>,
}

impl StateFile {
    pub(super) fn new(directory: &Path) -> Arc<Self> {
        Arc::new(Self {
            directory: directory.to_owned(),
            unsaved: Mutex::default(),
            writing: Mutex::default(),
        })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.directory.join("state.json")
    }

    pub(super) fn load(&self) -> io::Result<SavedNetwork> {
        let saved: SavedNetwork<HostNetwork> = match fs::read(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SavedNetwork::OFF),
            bytes => serde_json::from_slice(&bytes?)?,
        };
        Ok(SavedNetwork {
            network: saved.network.map(Arc::new),
            blocks: saved.blocks,
        })
    }

    /// Saves a change ahead of applying it. On failure the caller must not apply it.
    pub(super) fn try_save(&self, state: &SavedNetwork) -> io::Result<()> {
        let _writing = lock(&self.writing);
        self.write(state)?;
        *lock(&self.unsaved) = None;
        Ok(())
    }

    /// Saves a change that has already happened. After a failure, the next flush retries.
    pub(super) fn save(&self, state: SavedNetwork) {
        *lock(&self.unsaved) = Some(state);
        self.flush();
    }

    /// Like `save`, but in the background.
    pub(super) fn save_soon(self: &Arc<Self>, state: SavedNetwork, runtime: &Runtime) {
        if lock(&self.unsaved).replace(state).is_none() {
            let file = Arc::downgrade(self);
            runtime.spawn(async move {
                tokio::time::sleep(SAVE_DELAY).await;
                if let Some(file) = file.upgrade() {
                    tokio::task::spawn_blocking(move || file.flush());
                }
            });
        }
    }

    pub(super) fn flush(&self) {
        let _writing = lock(&self.writing);
        let Some(state) = lock(&self.unsaved).take() else {
            return;
        };
        if let Err(error) = self.write(&state) {
            tracing::error!(path = %self.path().display(), %error, "cannot save the cluster network");
            lock(&self.unsaved).get_or_insert(state);
        }
    }

    fn write(&self, state: &SavedNetwork) -> io::Result<()> {
        if *state == SavedNetwork::OFF {
            return remove_if_present(&self.path());
        }
        let borrowed = SavedNetwork {
            network: state.network.as_deref(),
            blocks: state.blocks.clone(),
        };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        write_atomically(&self.path(), &serde_json::to_vec(&borrowed)?)
    }
}

pub(super) fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::networks::cluster::tests::sample_cluster;

    #[test]
    fn failed_save_is_retried_unless_a_newer_one_succeeds() {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = StateFile::new(temp_dir.path());
        let on = SavedNetwork {
            network: Some(sample_cluster()),
            blocks: vec!["10.56.4.0/22".parse().unwrap()],
        };
        let fail_to_save = || {
            let obstacle = file.path().with_extension("new");
            fs::create_dir(&obstacle).unwrap();
            file.save(on.clone());
            fs::remove_dir(&obstacle).unwrap();
        };
        fail_to_save();
        assert_eq!(file.load().unwrap(), SavedNetwork::OFF);
        file.flush();
        assert_eq!(file.load().unwrap(), on);
        fail_to_save();
        file.try_save(&SavedNetwork::OFF).unwrap();
        file.flush();
        assert!(!file.path().exists());
    }
}

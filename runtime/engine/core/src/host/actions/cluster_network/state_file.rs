//! Keeps the cluster network on disk, so that it comes up before the store does.
//!
//! The first line is a whole state, and each further one a [`patch`]. The file is rewritten when the patches outgrow
//! the first line, and by an engine's first write, so nothing follows a line that a crash has cut off.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_futures::boxed;
use berth_wire::network::{Cidr, HostNetwork};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle as Runtime;

use super::{lock, patch};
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

/// What the file is known to hold.
#[derive(Debug)]
struct Written {
    state: SavedNetwork,
    /// The bytes that may still be appended.
    space: usize,
}

#[derive(Debug)]
pub(super) struct StateFile {
    directory: PathBuf,
    unsaved: Mutex<Option<SavedNetwork>>,
    /// Held during a write, so that an older state never replaces a newer one.
    written: Mutex<Option<Written>>,
}

impl StateFile {
    pub(super) fn new(directory: &Path) -> Arc<Self> {
        Arc::new(Self {
            directory: directory.to_owned(),
            unsaved: Mutex::default(),
            written: Mutex::default(),
        })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.directory.join("state.jsonl")
    }

    pub(super) fn load(&self) -> io::Result<SavedNetwork> {
        let bytes = match fs::read(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SavedNetwork::OFF),
            bytes => bytes?,
        };
        let mut lines = bytes.split(|byte| *byte == b'\n');
        let mut saved: SavedNetwork<HostNetwork> = serde_json::from_slice(lines.next().unwrap_or_default())?;
        if let Some(network) = &mut saved.network
            && let Err(error) = lines.try_for_each(|line| patch::apply(network, line))
        {
            tracing::debug!(%error, "ignoring the end of the saved cluster network");
        }
        Ok(SavedNetwork {
            network: saved.network.map(Arc::new),
            blocks: saved.blocks,
        })
    }

    /// Saves a change ahead of applying it. On failure the caller must not apply it.
    pub(super) fn try_save(&self, state: &SavedNetwork) -> io::Result<()> {
        let mut written = lock(&self.written);
        *written = None;
        self.write(&mut written, state)?;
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
            runtime.spawn(boxed(async move {
                tokio::time::sleep(SAVE_DELAY).await;
                if let Some(file) = file.upgrade() {
                    berth_futures::spawn_blocking(move || file.flush());
                }
            }));
        }
    }

    pub(super) fn flush(&self) {
        let mut written = lock(&self.written);
        let Some(state) = lock(&self.unsaved).take() else {
            return;
        };
        if let Err(error) = self.write(&mut written, &state) {
            tracing::error!(path = %self.path().display(), %error, "cannot save the cluster network");
            lock(&self.unsaved).get_or_insert(state);
        }
    }

    fn write(&self, written: &mut Option<Written>, state: &SavedNetwork) -> io::Result<()> {
        let appended = written.take().and_then(|last| self.append(&last, state));
        let space = appended.map_or_else(|| self.rewrite(state), Ok)?;
        *written = Some(Written {
            state: state.clone(),
            space,
        });
        Ok(())
    }

    /// Returns the remaining space, or `None` if the file must be rewritten.
    fn append(&self, last: &Written, state: &SavedNetwork) -> Option<usize> {
        let old = last
            .state
            .network
            .as_ref()
            .filter(|_| last.state.blocks == state.blocks)?;
        let mut line = vec![b'\n'];
        serde_json::to_writer(&mut line, &patch::between(old, state.network.as_ref()?)).ok()?;
        let space = last.space.checked_sub(line.len())?;
        let mut file = fs::File::options().append(true).open(self.path()).ok()?;
        file.write_all(&line).and_then(|()| file.sync_data()).ok()?;
        Some(space)
    }

    /// Returns the file's size.
    fn rewrite(&self, state: &SavedNetwork) -> io::Result<usize> {
        if *state == SavedNetwork::OFF {
            return remove_if_present(&self.path()).map(|()| 0);
        }
        let borrowed = SavedNetwork {
            network: state.network.as_deref(),
            blocks: state.blocks.clone(),
        };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        let bytes = serde_json::to_vec(&borrowed)?;
        write_atomically(&self.path(), &bytes).map(|()| bytes.len())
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
    fn changes_are_appended_and_a_torn_one_is_ignored() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (mut file, mut network) = (StateFile::new(temp_dir.path()), sample_cluster());
        let (mut previous, mut appended) = (SavedNetwork::OFF, 0);
        for step in 0..60_u8 {
            let (next, address) = (Arc::make_mut(&mut network), [10, 58, 0, step % 23].into());
            let (name, exists) = (format!("c{address}"), step % 3 > 0);
            next.mtu += u32::from(step % 7 == 0);
            next.routes.set(address, exists.then_some(step));
            next.reverse_names.set(address, exists.then(|| name.clone()));
            next.names
                .modify(name.clone(), |names| names.set(name, exists.then(|| [address].into())));
            let state = SavedNetwork {
                network: Some(Arc::clone(&network)),
                blocks: Vec::new(),
            };
            file.save(state.clone());
            assert_eq!(file.load().unwrap(), state);
            let text = fs::read_to_string(file.path()).unwrap();
            if let Some((first, patches)) = text.split_once('\n') {
                assert!(patches.len() < first.len());
                appended += 1;
                if appended % 20 == 0 {
                    fs::write(file.path(), &text.as_bytes()[..text.len() - 5]).unwrap();
                    file = StateFile::new(temp_dir.path());
                    assert_eq!(file.load().unwrap(), previous);
                }
            }
            previous = state;
        }
        assert!(appended >= 40, "{appended}");
    }

    #[test]
    fn failed_save_is_retried_unless_a_newer_one_succeeds() {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = StateFile::new(temp_dir.path());
        let on = SavedNetwork {
            network: Some(sample_cluster()),
            blocks: vec!["10.56.4.0/22".parse().unwrap()],
        };
        let fail_to_save = || {
            remove_if_present(&file.path()).unwrap();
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

//! The build step cache. `steps/HEX` holds the image config after a step, named by the cache key. The file's
//! mtime records its last use.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use super::pending_images::PendingImage;
use super::{ConfigDocument, ImageStore, PRIVATE_DIR_MODE, create_directory, digest_hex, files};
use crate::error::ImageError;

/// Maps the cache key of each build step to the image's layers after that step.
pub(super) type StepIndex = BTreeMap<String, Vec<String>>;

impl ImageStore {
    pub(super) fn step_path(&self, key: &str) -> PathBuf {
        self.root.join("steps").join(digest_hex(key))
    }

    /// Loads the cached steps and deletes unreadable ones.
    pub(super) fn load_steps(&self) -> Result<StepIndex, ImageError> {
        let directory = self.root.join("steps");
        create_directory(&directory, PRIVATE_DIR_MODE).map_err(ImageError::io(format!("creating {directory:?}")))?;
        let mut steps = StepIndex::new();
        for (key, path) in files::list_digests(&directory)? {
            let document = fs::read(&path).ok();
            let document = document.and_then(|bytes| serde_json::from_slice::<ConfigDocument>(&bytes).ok());
            match document {
                Some(document) => {
                    steps.insert(key, document.layers().to_vec());
                }
                None => fs::remove_file(&path).map_err(ImageError::io(format!("removing {path:?}")))?,
            }
        }
        Ok(steps)
    }

    /// Returns the cached result of the build step with this key.
    #[must_use]
    pub fn cached_step(&self, key: &str) -> Option<PendingImage> {
        let layers = self.state().steps.get(key).cloned()?;
        // Protect the layers from garbage collection first, so that they cannot disappear after the existence
        // check below.
        let pin = self.pin(&layers);
        let path = self.step_path(key);
        let document: ConfigDocument = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
        if !layers.iter().all(|layer| self.has_layer(layer)) {
            return None;
        }
        let used = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        if let Err(error) = used {
            tracing::debug!(?path, %error, "cannot update the last use time of a cached step");
        }
        let pending = self.pending_from_config(document);
        drop(pin);
        Some(pending)
    }

    /// Caches the results of build steps under their keys.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn cache_steps(&self, steps: &[(String, PendingImage)]) -> Result<(), ImageError> {
        let failed = || ImageError::io("caching build steps");
        for (_, pending) in steps {
            self.fix_implicit_dirs(pending.layers()).map_err(failed())?;
            // Syncing once per build step is cheap: the first `syncfs` already flushes the layers of all steps.
            self.sync_layers(pending.layers()).map_err(failed())?;
        }
        let _write_guard = self.lock_for_write();
        for (key, pending) in steps {
            let temp_dir = self.temp_path();
            // No fsync: an entry lost in a power failure is simply rebuilt.
            fs::write(&temp_dir, pending.document.encode()).map_err(failed())?;
            fs::rename(&temp_dir, self.step_path(key)).map_err(failed())?;
            self.state().steps.insert(key.clone(), pending.layers().to_vec());
        }
        Ok(())
    }

    pub(super) fn remove_cached_step(&self, key: &str) -> io::Result<()> {
        match fs::remove_file(self.step_path(key)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        self.state().steps.remove(key);
        Ok(())
    }
}

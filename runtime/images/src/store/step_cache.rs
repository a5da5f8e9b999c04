//! Steps of builds that need not be done again. `steps/HEX` has what the image was after a step, under the step's key; the time
//! of the file is that of its last use.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use super::pending_images::PendingImage;
use super::{ConfigDocument, ImageStore, PRIVATE_DIR_MODE, create_directory, files, hex};
use crate::error::ImageError;

/// By the key, the layers of what the image was.
pub(super) type StepIndex = BTreeMap<String, Vec<String>>;

impl ImageStore {
    pub(super) fn step_path(&self, key: &str) -> PathBuf {
        self.root.join("steps").join(hex(key))
    }

    /// Those that are there; what cannot be read goes.
    pub(super) fn load_steps(&self) -> Result<StepIndex, ImageError> {
        let directory = self.root.join("steps");
        create_directory(&directory, PRIVATE_DIR_MODE)
            .map_err(ImageError::io(format!("making {directory:?}")))?;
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

    /// What an image was after the step with this key, if that is known.
    #[must_use]
    pub fn cached_step(&self, key: &str) -> Option<PendingImage> {
        let layers = self.state().steps.get(key).cloned()?;
        // From here on they stay.
        let pin = self.pin(&layers);
        let path = self.step_path(key);
        let document: ConfigDocument = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
        if !layers.iter().all(|layer| self.has_layer(layer)) {
            return None;
        }
        let used = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        if let Err(error) = used {
            tracing::debug!(?path, %error, "the use of a build step was not noted");
        }
        let pending = self.pending_from_config(document);
        drop(pin);
        Some(pending)
    }

    /// Keeps what images were after their steps, each under its key.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn cache_steps(&self, steps: &[(String, PendingImage)]) -> Result<(), ImageError> {
        let failed = || ImageError::io("keeping steps of a build");
        for (_, pending) in steps {
            self.fix_implicit_dirs(pending.layers()).map_err(failed())?;
            // One flush writes all.
            self.sync_layers(pending.layers()).map_err(failed())?;
        }
        let _write_guard = self.lock_for_write();
        for (key, pending) in steps {
            let temp_dir = self.temp_path();
            // One that is lost with the power is made again.
            fs::write(&temp_dir, pending.document.encode()).map_err(failed())?;
            fs::rename(&temp_dir, self.step_path(key)).map_err(failed())?;
            self.state().steps.insert(key.clone(), pending.layers().to_vec());
        }
        Ok(())
    }

    /// Bytes of layers that only steps have, and how many steps there are.
    #[must_use]
    pub fn step_cache_usage(&self) -> (u64, usize) {
        let state = self.state();
        let cache_only = state.cache_only_layers();
        let sizes = cache_only.iter().filter_map(|layer| state.layers.get(*layer));
        (sizes.map(|layer| layer.size).sum(), state.steps.len())
    }

    /// Forgets all steps and caches. Returns the keys of the steps, and the bytes that have gone with all.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn prune_build_cache(&self) -> Result<(Vec<String>, u64), ImageError> {
        let (size, _) = self.step_cache_usage();
        let write_guard = self.lock_for_write();
        let keys: Vec<String> = self.state().steps.keys().cloned().collect();
        for key in &keys {
            self.remove_cached_step(key)
                .map_err(ImageError::io("removing steps of builds"))?;
        }
        let caches = self.remove_unused_cache_mounts();
        let caches = caches.map_err(ImageError::io("removing caches of builds"))?;
        drop(write_guard);
        self.collect_garbage();
        Ok((keys, size + caches))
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

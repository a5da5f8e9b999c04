//! Layers: their files, the archives that others get of them, and when they may go.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use berth_wire::oci::{Descriptor, is_digest};

use super::{
    ConfigDocument, Image, ImageStore, PRIVATE_DIR_MODE, ROOT_MODE, State, create_directory, files, hex,
    write_atomic,
};
use crate::error::ImageError;
use crate::throttle::ThrottledReader;
use crate::unpack::{UnpackTarget, UnpackedFiles, UnpackedLayer, unpack, unpack_files, unpack_plain};
use crate::{erase, implicit_dirs};

/// What a broken download has left is good for another try as long.
const PARTIAL_DOWNLOAD_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// The compressed form of a layer, and what names it.
const ARCHIVE_FILE: &str = "archive";
const DESCRIPTOR_FILE: &str = "archive.json";

/// What is known of a layer.
#[derive(Debug, Clone, Default)]
pub(super) struct Layer {
    /// Bytes of its files.
    pub(super) size: u64,
    /// What names its archive, if it has one.
    pub(super) archive: Option<Descriptor>,
    /// Its files may still be on their way to the disk.
    needs_sync: bool,
    /// Directories that its archive does not describe; they get owner and mode of those below them.
    implicit_dirs: Vec<PathBuf>,
}

/// How many need each layer, apart from images.
#[derive(Default)]
pub(super) struct Pins {
    counts: Mutex<BTreeMap<String, PinCount>>,
    /// See [`ImageStore::on_unused_layers`].
    notify: std::sync::OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Debug, Default)]
struct PinCount {
    pins: usize,
    /// Only the pins have kept the layer from being removed.
    is_unused: bool,
}

impl std::fmt::Debug for Pins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.counts.fmt(f)
    }
}

impl Pins {
    fn lock_counts(&self) -> MutexGuard<'_, BTreeMap<String, PinCount>> {
        // Numbers that are changed one by one.
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps layers from going, those included that come later.
#[derive(Debug)]
pub struct LayerPin {
    pins: Arc<Pins>,
    layers: Vec<String>,
}

impl Drop for LayerPin {
    fn drop(&mut self) {
        let mut counts = self.pins.lock_counts();
        let mut has_unused = false;
        for layer in &self.layers {
            if let Some(count) = counts.get_mut(layer) {
                count.pins -= 1;
                if count.pins == 0 {
                    has_unused |= count.is_unused;
                    counts.remove(layer);
                }
            }
        }
        drop(counts);
        if let Some(notify) = self.pins.notify.get().filter(|_| has_unused) {
            notify();
        }
    }
}

impl ImageStore {
    /// Has `notify` called when [`Self::collect_garbage`] is due, because an image was removed while it was being read. It must not block.
    pub fn on_unused_layers(&self, notify: impl Fn() + Send + Sync + 'static) {
        self.pins.notify.get_or_init(|| Box::new(notify));
    }

    /// Keeps layers as long as the pin is there.
    pub(crate) fn pin(&self, layers: &[String]) -> LayerPin {
        let mut counts = self.pins.lock_counts();
        for layer in layers {
            counts.entry(layer.clone()).or_default().pins += 1;
        }
        LayerPin {
            pins: Arc::clone(&self.pins),
            layers: layers.to_vec(),
        }
    }

    /// Where the bytes of a download with this digest are gathered.
    ///
    /// # Errors
    /// When the text is no digest.
    pub fn partial_download_path(&self, digest: &str) -> Result<PathBuf, ImageError> {
        if !is_digest(digest) {
            return Err(ImageError::Digest(digest.to_owned()));
        }
        Ok(self.root.join("partial").join(hex(digest)))
    }

    pub(super) fn load_layers(&self) -> Result<BTreeMap<String, Layer>, ImageError> {
        let mut layers = BTreeMap::new();
        for (digest, path) in files::list_digests(&self.root.join("layers"))? {
            // Without an image it is of a pull that a power cut has ended, and goes. What an image has is whole, or is fetched again.
            let size = files::read_size(&path).unwrap_or_else(|| {
                tracing::warn!(?path, "a layer is not whole");
                0
            });
            let archive = fs::read(path.join(DESCRIPTOR_FILE)).ok();
            let archive = archive.and_then(|bytes| serde_json::from_slice(&bytes).ok());
            let archive = archive.filter(|_| path.join(ARCHIVE_FILE).exists());
            layers.insert(
                digest,
                Layer {
                    size,
                    archive,
                    ..Layer::default()
                },
            );
        }
        Ok(layers)
    }

    /// Gives up what a pull has begun. The archives of its layers that are whole stay for the next try, which fetches only
    /// what is missing.
    pub fn abort_pull(&self) {
        let write_guard = self.lock_for_write();
        if let Err(error) = self.salvage_downloads() {
            tracing::warn!(%error, "the archives of a failed pull could not be kept");
        }
        drop(write_guard);
        self.collect_garbage();
    }

    /// Keeps the archives of layers whose image did not come to be for the next try. To be called while nothing else changes.
    pub(super) fn salvage_downloads(&self) -> io::Result<()> {
        let unused = self.state().unused_layers();
        for layer in unused {
            if self.is_retained(&layer) {
                continue;
            }
            let archive = self
                .state()
                .layers
                .get(&layer)
                .and_then(|layer| layer.archive.clone());
            if let Some(archive) = archive {
                let partial = self.root.join("partial").join(hex(&archive.digest));
                fs::rename(self.layer_dir(&layer).join(ARCHIVE_FILE), partial)?;
            }
        }
        Ok(())
    }

    /// Removes what broken downloads have left, if it is older than a day.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn drop_old_downloads(&self) -> Result<(), ImageError> {
        self.remove_downloads_older_than(PARTIAL_DOWNLOAD_TTL)
            .map_err(ImageError::io("removing old downloads"))
    }

    fn remove_downloads_older_than(&self, max_age: Duration) -> io::Result<()> {
        for entry in fs::read_dir(self.root.join("partial"))? {
            let entry = entry?;
            let age = SystemTime::now().duration_since(entry.metadata()?.modified()?);
            if age.is_ok_and(|age| age > max_age) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Unpacks an archive, compressed or not, into a new layer.
    pub(crate) fn unpack_layer(
        &self,
        reader: impl io::Read + Send,
        temp_dir: &Path,
    ) -> Result<UnpackedLayer, ImageError> {
        Ok(unpack(
            self.throttled(reader),
            create_layer_root(temp_dir)?,
            self.limits,
        )?)
    }

    /// The same where the layer gets another digest than that of the archive.
    pub(super) fn unpack_files(
        &self,
        reader: impl io::Read + Send,
        temp_dir: &Path,
    ) -> Result<UnpackedFiles, ImageError> {
        Ok(unpack_files(
            self.throttled(reader),
            create_layer_root(temp_dir)?,
            self.limits,
            UnpackTarget::Layer,
        )?)
    }

    /// The same with an archive that is not compressed.
    pub(crate) fn unpack_plain_layer(
        &self,
        reader: impl io::Read,
        temp_dir: &Path,
    ) -> Result<UnpackedLayer, ImageError> {
        Ok(unpack_plain(
            self.throttled(reader),
            create_layer_root(temp_dir)?,
            self.limits,
        )?)
    }

    /// A reader that lets others go first.
    pub(crate) fn throttled<R>(&self, source: R) -> ThrottledReader<R> {
        ThrottledReader {
            source,
            throttle: self.throttle.clone(),
        }
    }

    /// Puts a finished layer in its place, with its archive if there is one. It has to be pinned, and is on disk when its
    /// image is.
    pub(crate) fn add_layer(
        &self,
        temp_dir: &Path,
        layer: UnpackedLayer,
        archive: Option<(&Path, Descriptor)>,
    ) -> Result<(), ImageError> {
        let failed = || ImageError::io("keeping a layer");
        fs::write(temp_dir.join("size"), layer.size.to_string()).map_err(failed())?;
        let _write_guard = self.lock_for_write();
        let is_known = self.state().layers.contains_key(&layer.diff_id);
        if !is_known || !self.diff_dir(&layer.diff_id).is_dir() {
            let directory = self.layer_dir(&layer.diff_id);
            // What is left of one that has lost its files.
            erase::erase(&directory).map_err(failed())?;
            fs::rename(temp_dir, &directory).map_err(failed())?;
            let fresh = Layer {
                size: layer.size,
                archive: None,
                needs_sync: true,
                implicit_dirs: layer.implicit_dirs,
            };
            self.state().layers.insert(layer.diff_id.clone(), fresh);
        }
        match archive {
            Some((path, archive)) => self
                .store_archive_locked(&layer.diff_id, path, archive)
                .map_err(failed()),
            None => Ok(()),
        }
    }

    /// Gives a layer that is there the archive that was packed of it.
    pub(crate) fn store_archive(&self, layer: &str, path: &Path, archive: Descriptor) -> io::Result<()> {
        let _write_guard = self.lock_for_write();
        self.store_archive_locked(layer, path, archive)
    }

    /// Gives a layer its archive, unless it has one. To be called while nothing else changes.
    pub(super) fn store_archive_locked(
        &self,
        layer: &str,
        path: &Path,
        archive: Descriptor,
    ) -> io::Result<()> {
        if self.archive_of(layer).is_some() {
            return fs::remove_file(path);
        }
        let directory = self.layer_dir(layer);
        let needs_sync = self
            .state()
            .layers
            .get(layer)
            .is_some_and(|layer| layer.needs_sync);
        fs::rename(path, directory.join(ARCHIVE_FILE))?;
        let descriptor = serde_json::to_vec(&archive)?;
        if needs_sync {
            // It goes to the disk with the files of the layer.
            fs::write(directory.join(DESCRIPTOR_FILE), descriptor)?;
        } else {
            File::open(directory.join(ARCHIVE_FILE))?.sync_all()?;
            write_atomic(&self.temp_path(), &directory.join(DESCRIPTOR_FILE), &descriptor)?;
        }
        if let Some(layer) = self.state().layers.get_mut(layer) {
            layer.archive = Some(archive);
        }
        Ok(())
    }

    /// The archive of a layer and what names it, if there is one.
    pub(crate) fn archive_of(&self, layer: &str) -> Option<(PathBuf, Descriptor)> {
        let archive = self.state().layers.get(layer)?.archive.clone()?;
        Some((self.layer_dir(layer).join(ARCHIVE_FILE), archive))
    }

    /// Whether a layer is there.
    pub(crate) fn has_layer(&self, layer: &str) -> bool {
        self.state().layers.contains_key(layer) && self.diff_dir(layer).is_dir()
    }

    /// Directories that a new layer only has because something is in them look like those below.
    pub(super) fn fix_implicit_dirs(&self, layers: &[String]) -> io::Result<()> {
        for (index, layer) in layers.iter().enumerate() {
            let recorded = self
                .state()
                .layers
                .get(layer)
                .map(|layer| layer.implicit_dirs.clone());
            let implicit_dirs = recorded.unwrap_or_default();
            if implicit_dirs.is_empty() {
                continue;
            }
            let lower: Vec<PathBuf> = layers[..index]
                .iter()
                .rev()
                .map(|layer| self.diff_dir(layer))
                .collect();
            implicit_dirs::inherit_metadata(&self.diff_dir(layer), &lower, &implicit_dirs)?;
            if let Some(layer) = self.state().layers.get_mut(layer) {
                layer.implicit_dirs.clear();
            }
        }
        Ok(())
    }

    /// Makes sure that layers are on disk.
    pub(super) fn sync_layers(&self, layers: &[String]) -> io::Result<()> {
        let unsynced = |state: &State| -> Vec<String> {
            let needs_sync = |layer: &&String| state.layers.get(*layer).is_some_and(|layer| layer.needs_sync);
            layers.iter().filter(needs_sync).cloned().collect()
        };
        let written = unsynced(&self.state());
        if written.is_empty() {
            return Ok(());
        }
        files::sync_file_system(&self.root)?;
        let mut state = self.state();
        for layer in written {
            if let Some(layer) = state.layers.get_mut(&layer) {
                layer.needs_sync = false;
            }
        }
        Ok(())
    }

    /// Makes sure that all layers are there.
    pub(crate) fn check_layers(&self, image: &Image) -> Result<(), ImageError> {
        let missing = image.layers.iter().find(|layer| !self.diff_dir(layer).is_dir());
        missing.map_or(Ok(()), |layer| Err(self.missing_layer_error(&image.id, layer)))
    }

    /// An image lacks the files of a layer. Where it came from a registry they are there.
    pub(crate) fn missing_layer_error(&self, image: &str, layer: &str) -> ImageError {
        let digests = self.state().image(image).map(|image| image.digests);
        let again = match digests.unwrap_or_default().first() {
            Some(name) => format!("docker pull {name} fetches them again"),
            None => "load, import or build the image again, or put the directory back".to_owned(),
        };
        ImageError::LayerMissing {
            image: image.to_owned(),
            layer: layer.to_owned(),
            path: self.diff_dir(layer),
            again,
        }
    }

    /// The image that a reference means, if all its layers are there.
    ///
    /// # Errors
    /// As [`ImageStore::resolve`], and [`ImageError::LayerMissing`].
    pub fn resolve_complete(&self, reference: &str) -> Result<Image, ImageError> {
        let image = self.resolve(reference)?;
        self.check_layers(&image)?;
        Ok(image)
    }

    pub(crate) fn diff_dir(&self, layer: &str) -> PathBuf {
        self.layer_dir(layer).join("diff")
    }

    fn layer_dir(&self, digest: &str) -> PathBuf {
        self.root.join("layers").join(hex(digest))
    }

    /// Bytes of all layers, each counted once.
    #[must_use]
    pub fn layers_size(&self) -> u64 {
        self.state().layers.values().map(|layer| layer.size).sum()
    }

    /// Removes layers that nobody needs any more, such as those of a pull that has failed.
    pub fn collect_garbage(&self) {
        let write_guard = self.lock_for_write();
        if let Err(error) = self.trash_unused_layers() {
            tracing::warn!(%error, "unused layers could not be removed");
        }
        drop(write_guard);
        self.empty_trash();
    }

    /// A layer goes out of sight only, so that an end in the middle leaves no half of it and nobody waits for its files to
    /// go. To be called while nothing else changes.
    pub(super) fn trash_unused_layers(&self) -> io::Result<()> {
        let unused = self.state().unused_layers();
        for layer in unused {
            if let Some(count) = self.pins.lock_counts().get_mut(&layer) {
                count.is_unused = true;
            }
            if self.is_retained(&layer) {
                continue;
            }
            let trash_path = self.temp_path();
            match fs::rename(self.layer_dir(&layer), &trash_path) {
                Ok(()) => self.trash().push(trash_path),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            self.state().layers.remove(&layer);
        }
        Ok(())
    }

    /// Whether a layer stays though no image has it.
    pub(super) fn is_retained(&self, layer: &str) -> bool {
        self.is_pinned(layer) || self.state().protected_layers.contains(layer)
    }

    /// Whether somebody needs it just now.
    pub(super) fn is_pinned(&self, key: &str) -> bool {
        self.pins.lock_counts().contains_key(key)
    }

    pub(super) fn trash(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        // A path is there or not.
        self.trash.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Erases the files of layers that are out of sight. This takes as long as there are many; nobody is kept waiting. What
    /// the disk refuses is left to the next start.
    pub fn empty_trash(&self) {
        let trashed = std::mem::take(&mut *self.trash());
        for path in trashed {
            if let Err(error) = erase::erase(&path) {
                tracing::warn!(?path, %error, "a removed layer could not be erased");
            }
        }
    }
}

/// Makes the directory of a layer that is to be filled.
fn create_layer_root(temp_dir: &Path) -> Result<OwnedFd, ImageError> {
    let failed = || ImageError::io(format!("making layer {temp_dir:?}"));
    let root = temp_dir.join("diff");
    create_directory(temp_dir, PRIVATE_DIR_MODE).map_err(failed())?;
    create_directory(&root, ROOT_MODE).map_err(failed())?;
    Ok(File::open(&root).map_err(failed())?.into())
}

impl State {
    /// Those that no image has.
    pub(super) fn unused_layers(&self) -> Vec<String> {
        let used: std::collections::BTreeSet<&String> = self
            .images
            .values()
            .flat_map(ConfigDocument::layers)
            .chain(self.steps.values().flatten())
            .collect();
        let unused = self.layers.keys().filter(|layer| !used.contains(layer));
        unused.cloned().collect()
    }
}

//! Layers: their files, the archives that others get of them, and when they may go.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use berth_wire::oci::{Descriptor, is_digest};

use super::{Document, Image, ImageStore, PRIVATE, ROOT_MODE, State, files, hex, make_directory, write_file};
use crate::error::ImageError;
use crate::pauses::Pausing;
use crate::unpack::{Files, Into, Unpacked, unpack, unpack_files, unpack_plain};
use crate::{erase, settle};

/// What a broken download has left is good for another try as long.
const DOWNLOAD_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// The compressed form of a layer, and what names it.
const ARCHIVE: &str = "archive";
const ARCHIVE_NAME: &str = "archive.json";

/// What is known of a layer.
#[derive(Debug, Clone, Default)]
pub(super) struct Layer {
    /// Bytes of its files.
    pub(super) size: u64,
    /// What names its archive, if it has one.
    pub(super) archive: Option<Descriptor>,
    /// Its files may still be on their way to the disk.
    is_fresh: bool,
    /// Directories that its archive does not describe; they get owner and mode of those below them.
    undescribed: Vec<PathBuf>,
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
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, PinCount>> {
        // Numbers that are changed one by one.
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps layers from going, those included that come later.
#[derive(Debug)]
pub struct Pin {
    pins: Arc<Pins>,
    layers: Vec<String>,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut all = self.pins.all();
        let mut has_unused = false;
        for layer in &self.layers {
            if let Some(count) = all.get_mut(layer) {
                count.pins -= 1;
                if count.pins == 0 {
                    has_unused |= count.is_unused;
                    all.remove(layer);
                }
            }
        }
        drop(all);
        if let Some(notify) = self.pins.notify.get().filter(|_| has_unused) {
            notify();
        }
    }
}

impl ImageStore {
    /// Has `notify` called when [`Self::tidy`] is due, because an image was removed while it was being read. It must not block.
    pub fn on_unused_layers(&self, notify: impl Fn() + Send + Sync + 'static) {
        self.pins.notify.get_or_init(|| Box::new(notify));
    }

    /// Keeps layers as long as the pin is there.
    pub(crate) fn pin(&self, layers: &[String]) -> Pin {
        let mut all = self.pins.all();
        for layer in layers {
            all.entry(layer.clone()).or_default().pins += 1;
        }
        Pin {
            pins: Arc::clone(&self.pins),
            layers: layers.to_vec(),
        }
    }

    /// Where the bytes of a download with this digest are gathered.
    ///
    /// # Errors
    /// When the text is no digest.
    pub fn partial(&self, digest: &str) -> Result<PathBuf, ImageError> {
        if !is_digest(digest) {
            return Err(ImageError::Digest(digest.to_owned()));
        }
        Ok(self.root.join("partial").join(hex(digest)))
    }

    pub(super) fn load_layers(&self) -> Result<BTreeMap<String, Layer>, ImageError> {
        let mut layers = BTreeMap::new();
        for (digest, path) in files::digests(&self.root.join("layers"))? {
            // Without an image it is of a pull that a power cut has ended, and goes. What an image has is whole, or is fetched again.
            let size = files::read_size(&path).unwrap_or_else(|| {
                tracing::warn!(?path, "a layer is not whole");
                0
            });
            let archive = fs::read(path.join(ARCHIVE_NAME)).ok();
            let archive = archive.and_then(|bytes| serde_json::from_slice(&bytes).ok());
            let archive = archive.filter(|_| path.join(ARCHIVE).exists());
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
    pub fn give_up(&self) {
        let changing = self.changing();
        if let Err(error) = self.keep_downloads() {
            tracing::warn!(%error, "the archives of a failed pull could not be kept");
        }
        drop(changing);
        self.tidy();
    }

    /// Keeps the archives of layers whose image did not come to be for the next try. To be called while nothing else changes.
    pub(super) fn keep_downloads(&self) -> io::Result<()> {
        let unused = self.state().unused_layers();
        for layer in unused {
            if self.stays(&layer) {
                continue;
            }
            let archive = self
                .state()
                .layers
                .get(&layer)
                .and_then(|layer| layer.archive.clone());
            if let Some(archive) = archive {
                let partial = self.root.join("partial").join(hex(&archive.digest));
                fs::rename(self.layer_dir(&layer).join(ARCHIVE), partial)?;
            }
        }
        Ok(())
    }

    /// Removes what broken downloads have left, if it is older than a day.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn drop_old_downloads(&self) -> Result<(), ImageError> {
        self.drop_older(DOWNLOAD_AGE)
            .map_err(ImageError::io("removing old downloads"))
    }

    fn drop_older(&self, limit: Duration) -> io::Result<()> {
        for entry in fs::read_dir(self.root.join("partial"))? {
            let entry = entry?;
            let age = SystemTime::now().duration_since(entry.metadata()?.modified()?);
            if age.is_ok_and(|age| age > limit) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Unpacks an archive, compressed or not, into a new layer.
    pub(crate) fn unpack_layer(
        &self,
        reader: impl io::Read + Send,
        place: &Path,
    ) -> Result<Unpacked, ImageError> {
        Ok(unpack(self.pausing(reader), layer_root(place)?, self.limits)?)
    }

    /// The same where the layer gets another digest than that of the archive.
    pub(super) fn unpack_files(
        &self,
        reader: impl io::Read + Send,
        place: &Path,
    ) -> Result<Files, ImageError> {
        Ok(unpack_files(
            self.pausing(reader),
            layer_root(place)?,
            self.limits,
            Into::Layer,
        )?)
    }

    /// The same with an archive that is not compressed.
    pub(crate) fn unpack_plain_layer(
        &self,
        reader: impl io::Read,
        place: &Path,
    ) -> Result<Unpacked, ImageError> {
        Ok(unpack_plain(
            self.pausing(reader),
            layer_root(place)?,
            self.limits,
        )?)
    }

    /// A reader that lets others go first.
    pub(crate) fn pausing<R>(&self, source: R) -> Pausing<R> {
        Pausing {
            source,
            pauses: self.pauses.clone(),
        }
    }

    /// Puts a finished layer in its place, with its archive if there is one. It has to be pinned, and is on disk when its
    /// image is.
    pub(crate) fn add_layer(
        &self,
        place: &Path,
        layer: Unpacked,
        archive: Option<(&Path, Descriptor)>,
    ) -> Result<(), ImageError> {
        let failed = || ImageError::io("keeping a layer");
        fs::write(place.join("size"), layer.size.to_string()).map_err(failed())?;
        let _changing = self.changing();
        let is_known = self.state().layers.contains_key(&layer.diff_id);
        if !is_known || !self.files_of(&layer.diff_id).is_dir() {
            let directory = self.layer_dir(&layer.diff_id);
            // What is left of one that has lost its files.
            erase::erase(&directory).map_err(failed())?;
            fs::rename(place, &directory).map_err(failed())?;
            let fresh = Layer {
                size: layer.size,
                archive: None,
                is_fresh: true,
                undescribed: layer.undescribed,
            };
            self.state().layers.insert(layer.diff_id.clone(), fresh);
        }
        match archive {
            Some((path, archive)) => self.keep_archive(&layer.diff_id, path, archive).map_err(failed()),
            None => Ok(()),
        }
    }

    /// Gives a layer that is there the archive that was packed of it.
    pub(crate) fn give_archive(&self, layer: &str, path: &Path, archive: Descriptor) -> io::Result<()> {
        let _changing = self.changing();
        self.keep_archive(layer, path, archive)
    }

    /// Gives a layer its archive, unless it has one. To be called while nothing else changes.
    pub(super) fn keep_archive(&self, layer: &str, path: &Path, archive: Descriptor) -> io::Result<()> {
        if self.archive_of(layer).is_some() {
            return fs::remove_file(path);
        }
        let directory = self.layer_dir(layer);
        let is_fresh = self.state().layers.get(layer).is_some_and(|layer| layer.is_fresh);
        fs::rename(path, directory.join(ARCHIVE))?;
        let name = serde_json::to_vec(&archive)?;
        if is_fresh {
            // It goes to the disk with the files of the layer.
            fs::write(directory.join(ARCHIVE_NAME), name)?;
        } else {
            File::open(directory.join(ARCHIVE))?.sync_all()?;
            write_file(&self.temporary(), &directory.join(ARCHIVE_NAME), &name)?;
        }
        if let Some(layer) = self.state().layers.get_mut(layer) {
            layer.archive = Some(archive);
        }
        Ok(())
    }

    /// The archive of a layer and what names it, if there is one.
    pub(crate) fn archive_of(&self, layer: &str) -> Option<(PathBuf, Descriptor)> {
        let archive = self.state().layers.get(layer)?.archive.clone()?;
        Some((self.layer_dir(layer).join(ARCHIVE), archive))
    }

    /// Whether a layer is there.
    pub(crate) fn has_layer(&self, layer: &str) -> bool {
        self.state().layers.contains_key(layer) && self.files_of(layer).is_dir()
    }

    /// Directories that a new layer only has because something is in them look like those below.
    pub(super) fn settle(&self, layers: &[String]) -> io::Result<()> {
        for (index, layer) in layers.iter().enumerate() {
            let known = self
                .state()
                .layers
                .get(layer)
                .map(|layer| layer.undescribed.clone());
            let undescribed = known.unwrap_or_default();
            if undescribed.is_empty() {
                continue;
            }
            let below: Vec<PathBuf> = layers[..index]
                .iter()
                .rev()
                .map(|layer| self.files_of(layer))
                .collect();
            settle::settle(&self.files_of(layer), &below, &undescribed)?;
            if let Some(layer) = self.state().layers.get_mut(layer) {
                layer.undescribed.clear();
            }
        }
        Ok(())
    }

    /// Makes sure that layers are on disk.
    pub(super) fn flush(&self, layers: &[String]) -> io::Result<()> {
        let fresh = |state: &State| -> Vec<String> {
            let is_fresh = |layer: &&String| state.layers.get(*layer).is_some_and(|layer| layer.is_fresh);
            layers.iter().filter(is_fresh).cloned().collect()
        };
        let written = fresh(&self.state());
        if written.is_empty() {
            return Ok(());
        }
        files::sync_file_system(&self.root)?;
        let mut state = self.state();
        for layer in written {
            if let Some(layer) = state.layers.get_mut(&layer) {
                layer.is_fresh = false;
            }
        }
        Ok(())
    }

    /// Makes sure that all layers are there.
    pub(crate) fn check_layers(&self, image: &Image) -> Result<(), ImageError> {
        let missing = image.layers.iter().find(|layer| !self.files_of(layer).is_dir());
        missing.map_or(Ok(()), |layer| Err(self.missing(&image.id, layer)))
    }

    /// An image lacks the files of a layer. Where it came from a registry they are there.
    pub(crate) fn missing(&self, image: &str, layer: &str) -> ImageError {
        let digests = self.state().image(image).map(|image| image.digests);
        let again = match digests.unwrap_or_default().first() {
            Some(name) => format!("docker pull {name} fetches them again"),
            None => "load, import or build the image again, or put the directory back".to_owned(),
        };
        ImageError::LayerMissing {
            image: image.to_owned(),
            layer: layer.to_owned(),
            path: self.files_of(layer),
            again,
        }
    }

    /// The image that a reference means, if all its layers are there.
    ///
    /// # Errors
    /// As [`ImageStore::resolve`], and [`ImageError::LayerMissing`].
    pub fn resolve_whole(&self, reference: &str) -> Result<Image, ImageError> {
        let image = self.resolve(reference)?;
        self.check_layers(&image)?;
        Ok(image)
    }

    pub(crate) fn files_of(&self, layer: &str) -> PathBuf {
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
    pub fn tidy(&self) {
        let changing = self.changing();
        if let Err(error) = self.drop_unused() {
            tracing::warn!(%error, "unused layers could not be removed");
        }
        drop(changing);
        self.sweep();
    }

    /// A layer goes out of sight only, so that an end in the middle leaves no half of it and nobody waits for its files to
    /// go. To be called while nothing else changes.
    pub(super) fn drop_unused(&self) -> io::Result<()> {
        let unused = self.state().unused_layers();
        for layer in unused {
            if let Some(count) = self.pins.all().get_mut(&layer) {
                count.is_unused = true;
            }
            if self.stays(&layer) {
                continue;
            }
            let out_of_sight = self.temporary();
            match fs::rename(self.layer_dir(&layer), &out_of_sight) {
                Ok(()) => self.dropped().push(out_of_sight),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            self.state().layers.remove(&layer);
        }
        Ok(())
    }

    /// Whether a layer stays though no image has it.
    pub(super) fn stays(&self, layer: &str) -> bool {
        self.is_pinned(layer) || self.state().kept.contains(layer)
    }

    /// Whether somebody needs it just now.
    pub(super) fn is_pinned(&self, what: &str) -> bool {
        self.pins.all().contains_key(what)
    }

    pub(super) fn dropped(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        // A path is there or not.
        self.dropped.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Erases the files of layers that are out of sight. This takes as long as there are many; nobody is kept waiting. What
    /// the disk refuses is left to the next start.
    pub fn sweep(&self) {
        let dropped = std::mem::take(&mut *self.dropped());
        for place in dropped {
            if let Err(error) = erase::erase(&place) {
                tracing::warn!(?place, %error, "a removed layer could not be erased");
            }
        }
    }
}

/// Makes the directory of a layer that is to be filled.
fn layer_root(place: &Path) -> Result<OwnedFd, ImageError> {
    let failed = || ImageError::io(format!("making layer {place:?}"));
    let root = place.join("diff");
    make_directory(place, PRIVATE).map_err(failed())?;
    make_directory(&root, ROOT_MODE).map_err(failed())?;
    Ok(File::open(&root).map_err(failed())?.into())
}

impl State {
    /// Those that no image has.
    pub(super) fn unused_layers(&self) -> Vec<String> {
        let used: std::collections::BTreeSet<&String> = self
            .images
            .values()
            .flat_map(Document::layers)
            .chain(self.steps.values().flatten())
            .collect();
        let unused = self.layers.keys().filter(|layer| !used.contains(layer));
        unused.cloned().collect()
    }
}

//! Images that are being built: what their steps have come to so far. Nothing of them is seen until they are finished.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use berth_wire::docker::ImageConfig;
use rustix::fs::{AtFlags, FileType, statat, unlinkat};
use rustix::io::Errno;

use super::{ContainerLayers, Document, Image, ImageStore, NewImage, PRIVATE, Pin, make_directory};
use crate::difference::open_below;
use crate::digest;
use crate::error::ImageError;
use crate::ids::Ids;
use crate::pack::{PackMode, own_digest};
use crate::place_files::piped;
use crate::reference::Reference;
use crate::unpack::Unpacked;

/// An image in the making. Its layers stay as long as it does.
#[derive(Debug, Clone)]
pub struct Draft {
    pub(super) document: Document,
    /// Those that a finished image may not have yet.
    pins: Vec<std::sync::Arc<Pin>>,
}

/// A layer that a step has made. It stays as long as this does.
#[derive(Debug)]
pub struct MadeLayer {
    diff_id: String,
    pin: Pin,
}

/// A directory for what is needed while an image is made. It goes with this.
#[derive(Debug)]
pub struct Workplace(PathBuf);

impl Workplace {
    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Workplace {
    fn drop(&mut self) {
        if let Err(error) = crate::erase(&self.0) {
            tracing::warn!(path = ?self.0, %error, "files of a build were not removed, the next start does it");
        }
    }
}

impl Draft {
    /// What containers of it would take over.
    #[must_use]
    pub fn config(&self) -> &ImageConfig {
        self.document.config()
    }

    /// Adds a step: what the configuration is after it, what has made it, and its layer if there is one.
    pub fn add(&mut self, config: ImageConfig, created_by: &str, layer: Option<MadeLayer>) {
        let diff_id = layer.as_ref().map(|layer| layer.diff_id.as_str());
        self.document.add_step(config, created_by, diff_id);
        self.pins
            .extend(layer.map(|layer| std::sync::Arc::new(layer.pin)));
    }

    /// What images that are made of it have to do first; from here on it is done.
    pub fn take_triggers(&mut self) -> Vec<String> {
        let mut config = self.config().clone();
        let triggers = config.on_build.take().unwrap_or_default();
        if !triggers.is_empty() {
            self.document.set_config(config);
        }
        triggers
    }

    /// Has commands found where they usually are, unless it says where.
    pub fn set_usual_path(&mut self) {
        const USUAL: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
        let mut config = self.config().clone();
        if !config.env.iter().any(|entry| entry.starts_with("PATH=")) {
            config.env.push(USUAL.to_owned());
            self.document.set_config(config);
        }
    }

    /// Says who has made it.
    pub fn set_author(&mut self, author: &str) {
        self.document.set_author(author);
    }

    /// Its layers, lowest first.
    #[must_use]
    pub fn layers(&self) -> &[String] {
        self.document.layers()
    }

    /// What it is called as it is now.
    #[must_use]
    pub fn id(&self) -> String {
        digest::of(&self.document.encode())
    }
}

impl ImageStore {
    /// An empty directory on the disk of the images.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn workplace(&self) -> Result<Workplace, ImageError> {
        let place = Workplace(self.temporary());
        let made = make_directory(place.path(), PRIVATE);
        made.map_err(ImageError::io("making a directory for a build"))?;
        Ok(place)
    }

    /// Begins with an image that is there, or with nothing.
    ///
    /// # Errors
    /// When there is no such image.
    pub fn draft(&self, image: Option<&str>) -> Result<Draft, ImageError> {
        let document = match image {
            Some(image) => {
                let image = self.resolve(image)?;
                self.check_layers(&image)?;
                self.document(&image.id)?
            }
            None => Document::empty(),
        };
        Ok(self.draft_of(document))
    }

    pub(super) fn draft_of(&self, document: Document) -> Draft {
        let pin = self.pin(document.layers());
        Draft {
            document,
            pins: vec![std::sync::Arc::new(pin)],
        }
    }

    /// The layers of a draft with a place for changes in `directory`.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn draft_layers(&self, draft: &Draft, directory: &Path) -> Result<ContainerLayers, ImageError> {
        self.layers_above(draft.layers(), directory)
    }

    /// Makes a draft an image that containers can be made of, until it is taken back. Nobody else finds it.
    #[must_use]
    pub fn lend(&self, draft: &Draft, config: ImageConfig) -> String {
        let mut document = draft.document.clone();
        // Two builds may be at the same point.
        document.set_comment(&format!("build step {}", self.temporary().display()));
        document.set_config(config);
        let id = digest::of(&document.encode());
        self.state().images.insert(id.clone(), document);
        id
    }

    /// Takes back what was lent.
    pub fn take_back(&self, id: &str) {
        self.state().images.remove(id);
    }

    /// Makes a layer of what was written on top of others; none if nothing was. The directory is gone afterwards. `ids` are
    /// the users that it was written by, if they are not the host's.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn take_changes(&self, upper: &Path, ids: Option<Ids>) -> Result<Option<MadeLayer>, ImageError> {
        let failed = || ImageError::io(format!("taking the changes in {upper:?}"));
        if fs::read_dir(upper).map_err(failed())?.next().is_none() {
            return Ok(None);
        }
        let place = self.temporary();
        let taken = match ids {
            Some(ids) => self.copy_changes(upper, &place, ids),
            None => move_changes(upper, &place).map_err(failed()),
        };
        let added = taken.and_then(|layer| {
            let pin = self.pin(std::slice::from_ref(&layer.diff_id));
            let diff_id = layer.diff_id.clone();
            self.add_layer(&place, layer, None)?;
            Ok(Some(MadeLayer { diff_id, pin }))
        });
        self.forget(&place);
        added
    }

    /// With other owners than they have on the disk.
    fn copy_changes(&self, upper: &Path, place: &Path, ids: Ids) -> Result<Unpacked, ImageError> {
        let failed = || ImageError::io(format!("reading {upper:?}"));
        let directory = fs::File::open(upper).map_err(failed())?;
        piped(
            (directory.into(), PackMode::Layer, &[], Some(ids)),
            |reader| self.unpack_layer(reader, place),
            |error| failed()(error),
        )
    }

    /// Makes a draft an image, with these names.
    ///
    /// # Errors
    /// When a name is none, or the disk refuses.
    pub fn finish(&self, draft: &Draft, names: &[String]) -> Result<Image, ImageError> {
        let names = names.iter().map(|name| Reference::parse_new(name));
        self.add_image(NewImage {
            bytes: draft.document.encode(),
            document: draft.document.clone(),
            manifest: None,
            names: names.collect::<Result<_, _>>()?,
        })
    }
}

fn move_changes(upper: &Path, place: &Path) -> io::Result<Unpacked> {
    make_directory(place, PRIVATE)?;
    let files = place.join("diff");
    match fs::rename(upper, &files) {
        // Containers may have a disk of their own.
        Err(error) if error.raw_os_error() == Some(Errno::XDEV.raw_os_error()) => {
            fs::create_dir(&files)?;
            let (from, to) = (fs::File::open(upper)?, fs::File::open(&files)?);
            crate::copy_tree(from.into(), to.into()).map_err(io::Error::other)?;
        }
        moved => moved?,
    }
    Ok(Unpacked {
        diff_id: own_digest(&files)?,
        size: size_of(&files)?,
        undescribed: Vec::new(),
    })
}

/// Bytes of all files below a directory.
pub(super) fn size_of(directory: &Path) -> io::Result<u64> {
    let mut size = 0;
    let mut left = vec![directory.to_owned()];
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let found = entry.metadata()?;
            if found.is_dir() {
                left.push(entry.path());
            } else if found.is_file() {
                size += found.len();
            }
        }
    }
    Ok(size)
}

/// Removes what a layer only has because something was mounted there: empty files and directories, and what is empty without
/// them. Whatever links the container has made, nothing outside of the layer is touched.
///
/// # Errors
/// When the layer cannot be opened.
pub fn drop_mount_points(upper: &Path, targets: &[PathBuf]) -> io::Result<()> {
    let root = OwnedFd::from(fs::File::open(upper)?);
    for target in targets {
        let mut path = target.strip_prefix("/").unwrap_or(target).to_owned();
        while let (Some(above), Some(name)) = (path.parent(), path.file_name()) {
            let removed = open_below(&root, above).is_ok_and(|above| remove_empty(&above, name));
            if !removed {
                break;
            }
            path.pop();
        }
    }
    Ok(())
}

/// False when something is in it, or nothing is there.
fn remove_empty(directory: &OwnedFd, name: &OsStr) -> bool {
    let Ok(found) = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) else {
        return false;
    };
    let kind = FileType::from_raw_mode(found.st_mode);
    let how = if kind == FileType::Directory {
        AtFlags::REMOVEDIR
    } else if kind == FileType::RegularFile && found.st_size == 0 {
        AtFlags::empty()
    } else {
        return false;
    };
    unlinkat(directory, name, how).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_places_of_mounts_in_the_layer_go() {
        let place = tempfile::tempdir().unwrap();
        let (upper, outside) = (place.path().join("upper"), place.path().join("outside"));
        for directory in ["run/secrets", "full", "a/b"] {
            fs::create_dir_all(upper.join(directory)).unwrap();
        }
        fs::create_dir_all(outside.join("empty")).unwrap();
        for file in ["upper/run/secrets/key", "upper/a/kept", "outside/file"] {
            fs::write(place.path().join(file), "").unwrap();
        }
        fs::write(upper.join("full/text"), "x").unwrap();
        symlink(&outside, upper.join("link")).unwrap();
        let targets = [
            "/run/secrets/key",
            "/full",
            "/full/text",
            "/a/b",
            "/link/file",
            "/link/empty",
            "/../outside/file",
            "/none",
        ];
        drop_mount_points(&upper, &targets.map(PathBuf::from)).unwrap();
        assert!(!upper.join("run").exists() && !upper.join("a/b").exists());
        assert!(upper.join("full/text").exists() && upper.join("a/kept").exists());
        assert!(outside.join("file").exists() && outside.join("empty").exists());
    }
}

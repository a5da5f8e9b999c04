//! The built-in image: the executable of berth itself with the shared libraries it needs, so that a first container
//! needs no network and no other program.

mod libraries;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use berth_archive::canonical_digest;
use berth_archive::digest::LengthPrefixedHasher;
use berth_wire::docker::{Empty, ImageConfig, Words};
use berth_wire::reference::Reference;

use crate::error::ImageError;
use crate::store::{ConfigDocument, Image, ImageStore};
use crate::unpack::UnpackedLayer;
use libraries::Libraries;

/// Returns `executable`, or `/proc/self/exe` if that path no longer exists.
fn executable_or_proc_self_exe(executable: &Path) -> &Path {
    if executable.exists() {
        executable
    } else {
        Path::new("/proc/self/exe")
    }
}

/// Copies an executable and its dependencies into a directory: the program as `run`, its dynamic loader as
/// `loader`, and libraries under their lookup names. Replaces existing contents.
///
/// # Errors
/// When the executable or a library cannot be read, or a write fails.
pub fn install_with_libraries(executable: &Path, directory: &Path) -> io::Result<()> {
    let executable = executable_or_proc_self_exe(executable);
    let staging = directory.with_extension("new");
    berth_archive::erase(&staging)?;
    fs::create_dir_all(&staging)?;
    fs::set_permissions(&staging, fs::Permissions::from_mode(0o755))?;
    let libraries = Libraries::find(executable)?;
    fs::copy(executable, staging.join("run"))?;
    let loader = libraries::read_elf_interpreter(executable)?;
    fs::copy(loader.as_deref().unwrap_or(executable), staging.join("loader"))?;
    let flat = |path: &Path| path.file_name().map(|name| staging.join(name));
    for (inside, file) in &libraries.files {
        if let Some(destination) = flat(inside) {
            fs::copy(file, destination)?;
        }
    }
    for (inside, target) in &libraries.links {
        if let (Some(destination), Some(name)) = (flat(inside), target.file_name()) {
            match std::os::unix::fs::symlink(name, destination) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
    }
    // Replace the directory instead of overwriting files that running containers have open.
    berth_archive::erase(directory)?;
    fs::rename(&staging, directory)
}

/// The executable's path in the image.
const EXECUTABLE_PATH: &str = "/bin/berth";

/// The hidden subcommand that the built-in image runs to serve its hello page.
const HELLO_SUBCOMMAND: &str = "__hello";

const EXPOSED_PORT: &str = "80/tcp";

/// The label that identifies the executable from which the image was built.
const EXECUTABLE_FINGERPRINT_LABEL: &str = "berth.origin";

const PASSWD_AND_GROUP_FILES: [(&str, &str); 2] = [
    (
        "/etc/passwd",
        "root:x:0:0:root:/:/bin/berth\nnobody:x:65534:65534:nobody:/:/bin/berth\n",
    ),
    ("/etc/group", "root:x:0:\nnogroup:x:65534:\n"),
];

const FILE_MODE: u32 = 0o644;
const PROGRAM_MODE: u32 = 0o755;

/// A store's built-in image. It is built on first use, since it is rarely needed and copying and hashing the
/// executable is slow.
#[derive(Debug)]
pub(crate) struct BuiltinImage {
    name: Reference,
    /// Open since the start, because an upgrade may put another program at its path before the image is needed.
    executable: File,
    /// Whether the built-in image has been checked or built since the image store was opened.
    is_built: Mutex<bool>,
}

impl ImageStore {
    /// Registers the built-in image under this name. It is built from `executable` and this process's shared
    /// libraries, and rebuilt when the executable changes.
    ///
    /// # Errors
    /// When `reference` is not a valid image name, or `executable` cannot be opened.
    pub fn with_builtin(mut self, executable: &Path, reference: &str) -> Result<Self, ImageError> {
        self.builtin = Some(BuiltinImage {
            name: Reference::parse_tag_target(reference)?,
            executable: File::open(executable).map_err(ImageError::io(format!("opening {executable:?}")))?,
            is_built: Mutex::new(false),
        });
        Ok(self)
    }

    /// Whether a name is in the built-in image's repository, which anyone could claim in the default registry.
    #[must_use]
    pub fn is_builtin(&self, name: &Reference) -> bool {
        let builtin = self.builtin.as_ref();
        builtin.is_some_and(|builtin| name.name() == builtin.name.name())
    }

    /// Makes the next use of the built-in image create it again, if it was removed.
    pub fn recheck_builtin(&self) {
        if let Some(builtin) = &self.builtin {
            *builtin.is_built.lock().unwrap_or_else(PoisonError::into_inner) = false;
        }
    }

    /// How many images [`ImageStore::list`] would return, without creating the built-in one.
    ///
    /// # Errors
    /// Fails in the same cases as [`ImageStore::list`].
    pub fn count(&self) -> Result<usize, ImageError> {
        let is_pending = self.builtin.as_ref().is_some_and(|builtin| {
            let is_built = builtin.is_built.lock().unwrap_or_else(PoisonError::into_inner);
            !*is_built && self.image_by_name(&builtin.name).is_none()
        });
        Ok(self.list_existing()?.len() + usize::from(is_pending))
    }

    /// Lists the untagged built-in images of earlier executables; each upgrade leaves one.
    ///
    /// # Errors
    /// Fails in the same cases as [`ImageStore::list`].
    pub fn outdated_builtins(&self) -> Result<Vec<Image>, ImageError> {
        let mut found = self.list_existing()?;
        found.retain(|image| image.names.is_empty() && image.config.labels.contains_key(EXECUTABLE_FINGERPRINT_LABEL));
        // Exclude images built on top of the built-in one, which inherit its label but have more history entries.
        found.retain(|image| self.history(&image.id).is_ok_and(|steps| steps.len() == 1));
        Ok(found)
    }

    /// Builds the built-in image if `text` names it or is `None`. Call this before resolving or listing images.
    pub(crate) fn ensure_builtin_for(&self, text: Option<&str>) -> Result<(), ImageError> {
        let is_wanted = text.is_none_or(|text| Reference::parse(text).is_ok_and(|name| self.is_builtin(&name)));
        let Some(builtin) = self.builtin.as_ref().filter(|_| is_wanted) else {
            return Ok(());
        };
        // Ignore lock poisoning: if a build of the image panicked, the next caller retries it.
        let mut is_built = builtin.is_built.lock().unwrap_or_else(PoisonError::into_inner);
        if !*is_built {
            let executable = format!("/proc/self/fd/{}", builtin.executable.as_raw_fd());
            build_if_outdated(self, Path::new(&executable), &builtin.name)?;
            *is_built = true;
        }
        Ok(())
    }
}

/// Builds the built-in image unless it was already built from the same executable. A user's image with the
/// same name is not replaced.
fn build_if_outdated(store: &ImageStore, executable: &Path, name: &Reference) -> Result<(), ImageError> {
    let failed = || ImageError::io(format!("creating the image {:?}", name.familiar_string()));
    let origin = executable_fingerprint(executable).map_err(failed())?;
    if let Some(image) = store.image_by_name(name) {
        let from = image.config.labels.get(EXECUTABLE_FINGERPRINT_LABEL);
        if from.is_none_or(|from| *from == origin && store.check_layers(&image).is_ok()) {
            return Ok(());
        }
    }
    let libraries = Libraries::find(executable).map_err(failed())?;
    let dir = store.temp_path();
    let result = build_layer(&dir, executable, &libraries)
        .map_err(failed())
        .and_then(|layer| {
            let document = ConfigDocument::new(build_image_config(&origin, &libraries), "built in", &layer.diff_id);
            store.add_layer_and_image(&dir, layer, Some(name.clone()), document)
        });
    store.remove_temp(&dir);
    result.map(drop)
}

/// A fingerprint of the file's metadata, which detects changes without reading the content.
fn executable_fingerprint(executable: &Path) -> io::Result<String> {
    let found = fs::metadata(executable)?;
    let mut parts = LengthPrefixedHasher::default();
    for number in [
        found.dev().cast_signed(),
        found.ino().cast_signed(),
        found.size().cast_signed(),
        found.mtime(),
        found.mtime_nsec(),
        found.ctime(),
        found.ctime_nsec(),
    ] {
        parts.add(&number.to_be_bytes());
    }
    Ok(parts.finish())
}

fn build_image_config(origin: &str, libraries: &Libraries) -> ImageConfig {
    let mut env = vec!["PATH=/bin".to_owned()];
    if let Some(path) = libraries.search_path() {
        env.push(format!("LD_LIBRARY_PATH={path}"));
    }
    ImageConfig {
        cmd: Some(Words(vec![EXECUTABLE_PATH.to_owned(), HELLO_SUBCOMMAND.to_owned()])),
        env,
        exposed_ports: BTreeMap::from([(EXPOSED_PORT.to_owned(), Empty)]),
        labels: BTreeMap::from([(EXECUTABLE_FINGERPRINT_LABEL.to_owned(), origin.to_owned())]),
        ..ImageConfig::default()
    }
}

/// Writes the built-in image's layer.
fn build_layer(dir: &Path, executable: &Path, libraries: &Libraries) -> io::Result<UnpackedLayer> {
    let mut layer = Layer {
        root: dir.join("diff"),
        size: 0,
    };
    fs::create_dir_all(&layer.root)?;
    fs::set_permissions(&layer.root, fs::Permissions::from_mode(PROGRAM_MODE))?;
    layer.copy_host_file(executable, Path::new(EXECUTABLE_PATH), PROGRAM_MODE)?;
    for (path, text) in PASSWD_AND_GROUP_FILES {
        layer.add_file(&mut text.as_bytes(), Path::new(path), FILE_MODE)?;
    }
    for (inside, source) in &libraries.files {
        layer.copy_host_file(source, inside, PROGRAM_MODE)?;
    }
    for (inside, target) in &libraries.links {
        layer.add_symlink(target, inside)?;
    }
    Ok(UnpackedLayer {
        diff_id: canonical_digest(&layer.root)?,
        size: layer.size,
        implicit_dirs: Vec::new(),
    })
}

struct Layer {
    root: PathBuf,
    size: u64,
}

impl Layer {
    fn copy_host_file(&mut self, source: &Path, inside: &Path, mode: u32) -> io::Result<()> {
        self.add_file(&mut File::open(source)?, inside, mode)
    }

    fn add_file(&mut self, content: &mut impl Read, inside: &Path, mode: u32) -> io::Result<()> {
        let mut file = File::create(self.prepare_path(inside)?)?;
        self.size += io::copy(content, &mut file)?;
        file.set_permissions(fs::Permissions::from_mode(mode))
    }

    fn add_symlink(&mut self, target: &Path, inside: &Path) -> io::Result<()> {
        symlink(target, self.prepare_path(inside)?)
    }

    /// Maps a container path to its path in the layer, creating parent directories.
    fn prepare_path(&mut self, inside: &Path) -> io::Result<PathBuf> {
        let relative = inside.strip_prefix("/").map_err(io::Error::other)?;
        let mut path = self.root.clone();
        for part in relative.parent().into_iter().flat_map(Path::components) {
            path.push(part);
            match fs::create_dir(&path) {
                // Set the mode regardless of the daemon's umask.
                Ok(()) => fs::set_permissions(&path, fs::Permissions::from_mode(PROGRAM_MODE))?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.root.join(relative))
    }
}

#[cfg(test)]
mod tests;

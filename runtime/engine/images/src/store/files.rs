//! File I/O for the image store: atomic writes and validated reads.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use berth_wire::maps::CollectMap as _;
use berth_wire::reference::{Reference, is_hexadecimal};
use serde::{Deserialize, Serialize};

use crate::error::ImageError;

/// Number of hex digits in a SHA-256 digest.
const SHA256_HEX_DIGITS: usize = 64;

/// The format version of `names.json`. Version 1 had no digest references.
const NAMES_VERSION: u32 = 2;

#[derive(Serialize, Deserialize)]
struct NamesFile {
    version: u32,
    names: BTreeMap<String, String>,
}

/// Creates a directory and its parents if needed, and sets its exact mode.
pub(crate) fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Verifies the store's format marker, or writes it for a new store.
pub(super) fn check_format(root: &Path, format: &str) -> Result<(), ImageError> {
    let path = root.join("format");
    let failed = || ImageError::io(format!("image directory {root:?}"));
    match fs::read_to_string(&path) {
        Ok(found) if found == format => Ok(()),
        Ok(found) if berth_upgrade::engine::is_earlier_image_format(&found) => {
            tracing::info!(path = ?root, "upgrading the image directory to the new format");
            write_atomic(&root.join("format.new"), &path, format.as_bytes()).map_err(failed())
        }
        Ok(found) => Err(ImageError::Format {
            path: root.to_owned(),
            found: found.chars().take(40).collect(),
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            write_atomic(&root.join("format.new"), &path, format.as_bytes()).map_err(failed())
        }
        Err(error) => Err(failed()(error)),
    }
}

/// Writes a temporary file, fsyncs it and renames it to `path`.
pub(crate) fn write_atomic(temp_path: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    /// File mode that gives access only to the daemon's user.
    const PRIVATE_FILE_MODE: u32 = 0o600;
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(PRIVATE_FILE_MODE)
        .open(temp_path)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    let result = written.and_then(|()| rename_durably(temp_path, path));
    if result.is_err() {
        // If removing the temporary file fails, it is removed at the next daemon start.
        let _ = fs::remove_file(temp_path);
    }
    result
}

/// Renames a file or directory and fsyncs the new parent directory.
pub(super) fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    match to.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// Calls `syncfs` on the filesystem that contains `path`.
pub(super) fn sync_file_system(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(path)?)?)
}

/// Strips the `sha256:` prefix from a digest.
pub(crate) fn digest_hex(digest: &str) -> &str {
    digest.strip_prefix("sha256:").unwrap_or(digest)
}

/// Lists the directory entries that are named by a digest. Other entries are logged and skipped.
pub(super) fn list_digests(directory: &Path) -> Result<Vec<(String, PathBuf)>, ImageError> {
    let failed = || ImageError::io(format!("reading {directory:?}"));
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed())? {
        let entry = entry.map_err(failed())?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.len() == SHA256_HEX_DIGITS && name.bytes().all(is_hexadecimal) {
            found.push((format!("sha256:{name}"), entry.path()));
        } else {
            tracing::warn!(path = ?entry.path(), "not a part of the image store");
        }
    }
    Ok(found)
}

/// Reads a layer's size in bytes. Returns `None` if the layer is incomplete.
pub(super) fn read_size(layer: &Path) -> Option<u64> {
    let size = fs::read_to_string(layer.join("size")).ok()?.parse().ok()?;
    layer.join("diff").is_dir().then_some(size)
}

pub(super) fn encode_names(names: &BTreeMap<Reference, String>) -> Vec<u8> {
    let names = NamesFile {
        version: NAMES_VERSION,
        names: names
            .iter()
            .map(|(name, id)| (name.to_string(), id.clone()))
            .collect_map(),
    };
    serde_json::to_vec(&names).expect("a map of strings can be written")
}

/// Reads `names.json`. A missing file is treated as empty.
pub(super) fn read_names(path: &Path) -> Result<BTreeMap<Reference, String>, ImageError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(ImageError::io(format!("reading {path:?}"))(error)),
    };
    let damaged = || ImageError::CorruptNamesFile { path: path.to_owned() };
    let found: NamesFile = serde_json::from_slice(&bytes).map_err(|_| damaged())?;
    if !(1..=NAMES_VERSION).contains(&found.version) {
        return Err(ImageError::Format {
            path: path.to_owned(),
            found: format!("version {}", found.version),
        });
    }
    found
        .names
        .into_iter()
        .map(|(name, id)| Ok((Reference::parse(&name).map_err(|_| damaged())?, id)))
        .collect()
}

/// Whether a directory holds extracted `docker save` output, judging by its `manifest.json`.
pub(super) fn is_docker_save_output(root: &Path) -> bool {
    const MANIFEST_JSON_PREFIX: &[u8] = b"[{\"Config\":";
    let mut found = [0; MANIFEST_JSON_PREFIX.len()];
    let path = root.join("manifest.json");
    // Opening a FIFO would block, and a symlink or device would lead outside the archive.
    if !path.symlink_metadata().is_ok_and(|metadata| metadata.is_file()) {
        return false;
    }
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut found));
    read.is_ok() && found == *MANIFEST_JSON_PREFIX
}

//! File and directory operations for durable storage.

use crate::disk::error::{DiskError, corruption_error, io_error};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Chunk size for writing zeros: large enough to be efficient, small relative to a segment.
const IO_CHUNK_BYTES: usize = 256 << 10;

/// Creates a directory and any missing parents with mode 0700.
pub(super) fn create_dir(path: &Path) -> Result<(), DiskError> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_dir(parent)?;
    }
    DirBuilder::new()
        .mode(0o700)
        .create(path)
        .map_err(io_error(path, "create"))?;
    sync_dir(parent_of(path))
}

/// The parent directory, or `.` for a bare file name.
pub(super) fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}

/// Fsyncs a directory to make its entries durable.
pub(super) fn sync_dir(path: &Path) -> Result<(), DiskError> {
    let dir = File::open(path).map_err(io_error(path, "open"))?;
    dir.sync_all().map_err(io_error(path, "sync"))
}

/// Fsyncs a directory tree recursively.
pub(super) fn sync_tree(path: &Path) -> Result<(), DiskError> {
    for inner in list_dir(path)? {
        if inner.is_dir() {
            sync_tree(&inner)?;
        } else {
            let file = File::open(&inner).map_err(io_error(&inner, "open"))?;
            file.sync_all().map_err(io_error(&inner, "sync"))?;
        }
    }
    sync_dir(path)
}

/// The entries of a directory, sorted by name.
pub(super) fn list_dir(path: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(path).map_err(io_error(path, "list"))? {
        paths.push(entry.map_err(io_error(path, "list"))?.path());
    }
    paths.sort();
    Ok(paths)
}

/// Creates or truncates a file and opens it for reading and writing.
pub(super) fn create(path: &Path) -> Result<File, DiskError> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .map_err(io_error(path, "create"))
}

/// Sets `NOCOW` on an empty file. Otherwise copy-on-write filesystems (btrfs) need new space for each
/// overwrite, which fails on a full disk. Other filesystems do not support the flag.
pub(super) fn disable_copy_on_write(file: &File, path: &Path) {
    let set = rustix::fs::ioctl_getflags(file)
        .and_then(|flags| rustix::fs::ioctl_setflags(file, flags | rustix::fs::IFlags::NOCOW));
    if let Err(error) = set {
        tracing::trace!(%error, path = %path.display(), "cannot disable copy-on-write");
    }
}

/// Opens an existing file for reading and writing.
pub(super) fn open(path: &Path) -> Result<File, DiskError> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .map_err(io_error(path, "open"))
}

/// Writes a small file atomically and durably.
pub(super) fn write_atomic(path: &Path, bytes: &[u8]) -> Result<(), DiskError> {
    let temp_path = path.with_extension("tmp");
    let mut file = create(&temp_path)?;
    file.write_all(bytes).map_err(io_error(&temp_path, "write"))?;
    file.sync_all().map_err(io_error(&temp_path, "sync"))?;
    fs::rename(&temp_path, path).map_err(io_error(path, "rename to"))?;
    sync_dir(parent_of(path))
}

/// Reads a file. A file larger than `limit` is treated as corrupt.
pub(super) fn read_limited(path: &Path, limit: u64) -> Result<Vec<u8>, DiskError> {
    let file = File::open(path).map_err(io_error(path, "open"))?;
    let length = file.metadata().map_err(io_error(path, "read"))?.len();
    if length > limit {
        return Err(corruption_error(path, 0, "file exceeds the size limit"));
    }
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
    let read = file.take(limit).read_to_end(&mut bytes);
    read.map_err(io_error(path, "read"))?;
    Ok(bytes)
}

/// Length and CRC-32C of a file, read in chunks.
pub(super) fn checksum(path: &Path) -> Result<(u64, u32), DiskError> {
    let mut file = File::open(path).map_err(io_error(path, "open"))?;
    let mut chunk = vec![0; IO_CHUNK_BYTES];
    let (mut length, mut crc) = (0, 0);
    loop {
        match file.read(&mut chunk) {
            Ok(0) => return Ok((length, crc)),
            Ok(bytes) => {
                length += bytes as u64;
                crc = crc32c::crc32c_append(crc, &chunk[..bytes]);
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(io_error(path, "read")(error)),
        }
    }
}

/// Writes zeros over a range of a file, extending it if necessary. Does not sync.
pub(super) fn write_zeros(file: &File, path: &Path, from: u64, to: u64) -> Result<(), DiskError> {
    let zeros = vec![0; IO_CHUNK_BYTES];
    let mut at = from;
    while at < to {
        let bytes = (to - at).min(IO_CHUNK_BYTES as u64);
        let chunk = &zeros[..usize::try_from(bytes).unwrap_or(IO_CHUNK_BYTES)];
        file.write_all_at(chunk, at).map_err(io_error(path, "write"))?;
        at += bytes;
    }
    Ok(())
}

/// Evicts a file from the page cache, if it exists.
pub(super) fn drop_page_cache(path: &Path) {
    let advise = |file| Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?);
    if let Err(error) = File::open(path).and_then(advise) {
        tracing::trace!(%error, path = %path.display(), "cannot drop the page cache");
    }
}

/// Removes a file if it exists.
pub(super) fn remove_file(path: &Path) -> Result<(), DiskError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error(path, "remove")(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Removes a directory recursively, if it exists.
pub(super) fn remove_tree(path: &Path) -> Result<(), DiskError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error(path, "remove")(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// The size of the files at or under `path`. What cannot be read counts as empty.
pub(super) fn tree_bytes(path: &Path) -> u64 {
    let Ok(metadata) = path.symlink_metadata() else {
        return 0;
    };
    if !metadata.is_dir() {
        return metadata.len();
    }
    let children = list_dir(path).unwrap_or_default();
    children.iter().map(|child| tree_bytes(child)).sum()
}

/// Available bytes on the filesystem that contains `path`.
pub(super) fn free_bytes(path: &Path) -> Result<u64, DiskError> {
    let stats = rustix::fs::statvfs(path).map_err(|error| io_error(path, "query free space at")(error.into()))?;
    // ramfs and some network filesystems report no size. Treat them as unlimited; only a failed write shows
    // that they are full.
    if stats.f_blocks == 0 {
        return Ok(u64::MAX);
    }
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// A random number other than 0.
pub(super) fn random_nonzero_u64() -> Result<u64, DiskError> {
    let source = Path::new("getrandom");
    let mut bytes = [0; 8];
    loop {
        rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
            .map_err(|error| io_error(source, "read")(error.into()))?;
        let number = u64::from_le_bytes(bytes);
        if number != 0 {
            return Ok(number);
        }
    }
}

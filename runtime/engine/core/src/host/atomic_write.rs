//! Atomic writes of small files, safe against power loss and a full disk.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// Atomically replaces a file and syncs it to disk.
///
/// # Errors
/// Fails on I/O errors; the previous contents are kept.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let write = || {
        let mut file = File::create(&temp_path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temp_path, path)
    };
    write().inspect_err(|_| drop(fs::remove_file(&temp_path)))?;
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
}

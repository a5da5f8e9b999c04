//! Small files that are there as a whole or not at all, also after a power cut or on a full disk.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// Writes a file. It is on the disk when this returns.
///
/// # Errors
/// When the disk refuses: what was there before is there still.
pub(crate) fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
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

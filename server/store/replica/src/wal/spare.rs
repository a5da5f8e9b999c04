//! Preallocated WAL segments: zero-filled after the header, synced and renamed to their final name.

use crate::wal::files::Files;
use crate::wal::segment;
use std::path::Path;

/// Temporary name of a segment being preallocated; it is renamed once complete and synced.
pub const TEMP_SEGMENT_NAME: &str = "prepare.tmp";

/// A preallocated segment.
#[derive(Debug)]
pub struct SpareSegment<F> {
    /// The segment number, which determines the file name.
    pub number: u64,
    /// The open segment file.
    pub file: F,
    /// The seed for record checksums.
    pub seed: u32,
}

/// Preallocates a segment. On failure the temporary file is removed immediately, since the disk may be full.
pub fn preallocate<F: Files>(
    files: &F,
    dir: &Path,
    number: u64,
    bytes: u64,
) -> Result<SpareSegment<F::File>, F::Error> {
    let temp_path = dir.join(TEMP_SEGMENT_NAME);
    let result = create_zeroed_segment(files, dir, number, bytes, &temp_path);
    if result.is_err() {
        files.remove(&temp_path)?;
    }
    result
}

fn create_zeroed_segment<F: Files>(
    files: &F,
    dir: &Path,
    number: u64,
    bytes: u64,
    temp_path: &Path,
) -> Result<SpareSegment<F::File>, F::Error> {
    let header = segment::encode_segment_header(number, files.generate_salt()?);
    let file = files.create(temp_path)?;
    files.write_zeros(&file, temp_path, 0, bytes)?;
    files.write(&file, temp_path, &header, 0)?;
    files.sync_all(&file, temp_path)?;
    files.rename(temp_path, &segment::path(dir, number))?;
    files.sync_dir(dir)?;
    Ok(SpareSegment {
        number,
        file,
        seed: segment::checksum_seed(&header),
    })
}

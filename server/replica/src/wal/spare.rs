//! A segment to go on in: full of zeros but for its header, durable, under its name.

use crate::wal::files::Files;
use crate::wal::segment;
use std::path::Path;

/// The name under which a segment is filled; it gets its own name when it is whole and durable.
pub const TEMP_SEGMENT_NAME: &str = "prepare.tmp";

/// A segment to go on in.
#[derive(Debug)]
pub struct SpareSegment<F> {
    /// Its number, which is its name.
    pub number: u64,
    /// The file.
    pub file: F,
    /// What the checksums of its records begin with.
    pub seed: u32,
}

/// Makes a segment. What a failure leaves goes at once, for it may hold the very space that is missing.
pub fn preallocate<F: Files>(
    files: &F,
    dir: &Path,
    number: u64,
    bytes: u64,
) -> Result<SpareSegment<F::File>, F::Error> {
    let temp_path = dir.join(TEMP_SEGMENT_NAME);
    let result = fill(files, dir, number, bytes, &temp_path);
    if result.is_err() {
        files.remove(&temp_path)?;
    }
    result
}

fn fill<F: Files>(
    files: &F,
    dir: &Path,
    number: u64,
    bytes: u64,
    temp_path: &Path,
) -> Result<SpareSegment<F::File>, F::Error> {
    let header = segment::header(number, files.salt()?);
    let file = files.create(temp_path)?;
    files.write_zeros(&file, temp_path, 0, bytes)?;
    files.write(&file, temp_path, &header, 0)?;
    files.sync_all(&file, temp_path)?;
    files.rename(temp_path, &segment::path(dir, number))?;
    files.sync_dir(dir)?;
    Ok(SpareSegment {
        number,
        file,
        seed: segment::seed(&header),
    })
}

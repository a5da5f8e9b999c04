//! Where an export is written. An earlier export is overwritten only once the new one is complete. It is not
//! replaced by a rename, which would lose its ACLs and links.

use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate};
use rustix::io::Errno;

use super::file_error;
use crate::exit::Failure;

pub(super) struct ExportOutput {
    pub(super) writer: BufWriter<Box<dyn Write>>,
    /// The unnamed file that `writer` fills, and the earlier export.
    replacement: Option<(File, File)>,
}

impl ExportOutput {
    /// Opens a file, which gets `mode` if it is new, or else standard output.
    pub(super) fn open(path: Option<&Path>, mode: u32) -> Result<Self, Failure> {
        let Some(path) = path else {
            return Ok(Self {
                writer: BufWriter::new(Box::new(io::stdout().lock())),
                replacement: None,
            });
        };
        Self::open_file(path, mode).map_err(|error| file_error(path, error))
    }

    fn open_file(path: &Path, mode: u32) -> io::Result<Self> {
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(mode)
            .open(path)?;
        let mut replacement = None;
        // Pipes and devices have no length.
        if file.metadata()?.len() > 0 {
            let directory = path.canonicalize().unwrap_or_default().with_file_name(".");
            match rustix::fs::open(
                directory,
                OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC,
                Mode::RUSR | Mode::WUSR,
            ) {
                Ok(unnamed) => {
                    replacement = Some((
                        unnamed.try_clone()?.into(),
                        std::mem::replace(&mut file, unnamed.into()),
                    ))
                }
                // The directory is read-only, or its file system has no unnamed files.
                Err(Errno::ACCESS | Errno::PERM | Errno::ROFS | Errno::OPNOTSUPP) => file.set_len(0)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Self {
            writer: BufWriter::new(Box::new(file)),
            replacement,
        })
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.writer.flush()?;
        self.replacement.map_or(Ok(()), |(mut complete, mut target)| {
            // Reserve the space first, so that a full disk leaves the earlier export intact.
            let length = complete.metadata()?.len();
            match fallocate(&target, FallocateFlags::KEEP_SIZE, 0, length.max(1)) {
                Ok(()) | Err(Errno::OPNOTSUPP) => {}
                Err(error) => return Err(error.into()),
            }
            complete.rewind()?;
            io::copy(&mut complete, &mut target)?;
            target.set_len(length)?;
            target.sync_all()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_export_replaces_the_earlier_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys");
        for (text, finishes, expected) in [("first", true, "first"), ("cut", false, "first"), ("new", true, "new")] {
            let mut output = ExportOutput::open_file(&path, 0o600).unwrap();
            output.writer.write_all(text.as_bytes()).unwrap();
            if finishes {
                output.finish().unwrap()
            } else {
                drop(output)
            }
            assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
            assert_eq!(directory.path().read_dir().unwrap().count(), 1);
        }
    }
}

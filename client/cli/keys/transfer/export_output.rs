//! Where an export is written. An earlier export is replaced only by a complete one.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use super::file_error;
use crate::atomic_file::{Ownership, TempFile};
use crate::exit::Failure;

pub(super) struct ExportOutput {
    pub(super) writer: BufWriter<Box<dyn Write>>,
    replacement: Option<TempFile>,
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
            match TempFile::write(path, "", Ownership::default()) {
                Ok(temporary) => file = replacement.insert(temporary).file().try_clone()?,
                // Only the file is writable, not its directory.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
                    ) =>
                {
                    file.set_len(0)?
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Self {
            writer: BufWriter::new(Box::new(file)),
            replacement,
        })
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.writer.flush()?;
        self.replacement.map_or(Ok(()), |temporary| {
            temporary.file().sync_all()?;
            temporary.commit()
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

//! Where an export is written. An earlier export is replaced only by a complete one.

#[cfg(not(target_os = "linux"))]
mod files;

use std::fs::{self, File};
use std::io::{self, BufWriter, Seek as _, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

#[cfg(target_os = "linux")]
use berth_linux::files;
use rustix::fs::{Mode, OFlags, RawMode};
use rustix::io::Errno;

use super::{file_error, random_id};
use crate::plumbing::exit::Failure;

pub(super) struct ExportOutput {
    writer: BufWriter<Box<dyn Write>>,
    /// What errors call the output.
    name: String,
    replacement: Option<Replacement>,
}

/// An unnamed file that gets its path once the export is complete.
struct Replacement {
    unnamed: File,
    /// Its name just before the rename, or from the start where files must have one.
    temporary: PathBuf,
    path: PathBuf,
    mode: u32,
}

/// A path and the targets of its links, as far as the kernel follows them. The last one may not exist.
fn link_chain(path: &Path) -> impl Iterator<Item = PathBuf> {
    std::iter::successors(Some(path.to_owned()), |link| {
        Some(link.with_file_name(link.read_link().ok()?))
    })
    .take(41)
}

/// Whether a path names an open descriptor of any process, as `/dev/stdout` and `/proc/1/fd/1` do.
fn is_descriptor(path: &Path) -> bool {
    link_chain(path).any(|link| files::has_descriptors(&link.with_file_name(".")))
}

/// Whether a path names standard output, which would lose its offset if it were opened again.
fn is_stdout(path: &Path) -> bool {
    match (rustix::fs::stat(path), rustix::fs::fstat(io::stdout())) {
        (Ok(file), Ok(own)) => is_descriptor(path) && (file.st_dev, file.st_ino) == (own.st_dev, own.st_ino),
        // `/proc` may not be mounted.
        _ => link_chain(path).any(|link| files::STDOUT_PATHS.iter().any(|own| link == Path::new(own))),
    }
}

fn named_error(name: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{name}: {error}"))
}

impl Drop for Replacement {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.temporary));
    }
}

impl Replacement {
    fn new(path: &Path, mode: u32) -> io::Result<Self> {
        let path = link_chain(path).last().unwrap_or_default();
        let temporary = path.with_file_name(format!(".berth-export-{:016x}", random_id()));
        let new_mode = Mode::from_raw_mode(RawMode::try_from(mode).map_err(io::Error::other)?);

        let unnamed = files::create_unnamed(&path.with_file_name("."), new_mode).or_else(|_| {
            // The file system has no unnamed files, as with NFS.
            let mode = if path.exists() {
                Mode::RUSR | Mode::WUSR
            } else {
                new_mode
            };
            rustix::fs::open(
                &temporary,
                OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC,
                mode,
            )
        });
        let unnamed = match unnamed {
            Err(Errno::ACCESS | Errno::PERM | Errno::ROFS) if path.exists() => files::create_scratch(new_mode),
            beside => beside,
        };
        Ok(Self {
            unnamed: unnamed?.into(),
            temporary,
            path,
            mode,
        })
    }

    /// Replaces whatever has the path now, atomically, with the same owner, mode and ACL.
    fn rename(&self) -> io::Result<()> {
        if let Ok(old) = self.path.symlink_metadata() {
            if old.nlink() != 1 || !old.is_file() {
                return Err(io::ErrorKind::TooManyLinks.into());
            }
            fchown(&self.unnamed, Some(old.uid()), Some(old.gid()))?;
            files::copy_acl(&self.path, &self.unnamed)?;
            self.unnamed.set_permissions(old.permissions())?;
        }
        if self.unnamed.metadata()?.nlink() == 0 {
            files::link(&self.unnamed, &self.temporary)?;
        }
        fs::rename(&self.temporary, &self.path)
    }

    /// Overwrites a file that cannot be renamed, if there is space. An interruption truncates it, but never
    /// mixes two exports.
    fn overwrite(&mut self, mut target: File) -> io::Result<()> {
        target.lock()?;
        files::reserve(&target, self.unnamed.metadata()?.len())?;
        target.set_len(0)?;
        self.unnamed.rewind()?;
        io::copy(&mut self.unnamed, &mut target)?;
        target.sync_all()
    }

    fn commit(&mut self) -> io::Result<()> {
        self.unnamed.sync_all()?;
        if let Err(error) = self.rename() {
            // On a full or failing disk, overwriting would put the earlier export at risk.
            if matches!(
                Errno::from_io_error(&error),
                Some(Errno::NOSPC | Errno::DQUOT | Errno::IO)
            ) {
                return Err(error);
            }
            let is_new = !self.path.exists();
            let target = File::options()
                .write(true)
                .create_new(is_new)
                .mode(self.mode)
                .open(&self.path)?;
            let copied = self.overwrite(target);
            if copied.is_err() && is_new {
                drop(fs::remove_file(&self.path));
            }
            copied?;
        }
        // A directory may be writable but not readable, and not every file system syncs one.
        match File::open(self.path.with_file_name(".")).map(|directory| directory.sync_all()) {
            Ok(Err(error)) if error.kind() != io::ErrorKind::InvalidInput => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

impl ExportOutput {
    /// Opens a file, which gets `mode` if it is new, or else standard output.
    pub(super) fn open(path: Option<&Path>, mode: u32) -> Result<Self, Failure> {
        let Some(path) = path.filter(|path| !is_stdout(path)) else {
            return Ok(Self {
                writer: BufWriter::new(Box::new(io::stdout().lock())),
                name: "standard output".to_owned(),
                replacement: None,
            });
        };
        Self::open_file(path, mode).map_err(|error| file_error(path, error))
    }

    fn open_file(path: &Path, mode: u32) -> io::Result<Self> {
        let is_descriptor = is_descriptor(path);
        let mut replacement = None;
        let file = match File::options().write(true).append(is_descriptor).open(path) {
            Ok(stream) if is_descriptor || !stream.metadata()?.is_file() => stream,
            Err(error) if is_descriptor || error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => replacement.insert(Replacement::new(path, mode)?).unnamed.try_clone()?,
        };
        Ok(Self {
            writer: BufWriter::new(Box::new(file)),
            name: path.display().to_string(),
            replacement,
        })
    }

    pub(super) fn write_line(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.writer, "{line}").map_err(|error| named_error(&self.name, &error))
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.writer
            .flush()
            .and_then(|()| self.replacement.as_mut().map_or(Ok(()), Replacement::commit))
            .map_err(|error| named_error(&self.name, &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_with_one_process_id_have_different_temporary_names() {
        let directory = tempfile::tempdir().unwrap();
        let [first, second] = ["a", "b"].map(|name| Replacement::new(&directory.path().join(name), 0o600).unwrap());
        assert_ne!(first.temporary, second.temporary);
    }

    #[test]
    fn descriptor_named_by_process_id_is_appended_to() {
        use std::os::fd::AsRawFd as _;

        let mut log = tempfile::NamedTempFile::new().unwrap();
        log.write_all(b"old ").unwrap();
        let path = fs::canonicalize("/dev/fd").unwrap().join(log.as_raw_fd().to_string());
        let mut output = ExportOutput::open(Some(&path), 0o600).unwrap();
        output.write_line("new").unwrap();
        output.finish().unwrap();
        assert_eq!(fs::read(log.path()).unwrap(), b"old new\n");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn write_errors_name_the_file() {
        let mut output = ExportOutput::open_file(Path::new("/dev/full"), 0o600).unwrap();
        output.write_line("buffered").unwrap();
        for result in [output.write_line(&"x".repeat(1 << 16)), output.finish()] {
            assert!(result.unwrap_err().to_string().starts_with("/dev/full: "));
        }
    }

    #[test]
    fn path_is_used_only_when_the_export_finishes() {
        let directory = tempfile::tempdir().unwrap();
        let (path, rotated) = (directory.path().join("keys"), directory.path().join("keys.1"));
        drop(ExportOutput::open_file(&path, 0o600).unwrap());
        assert!(!path.exists());
        fs::write(&path, "old").unwrap();
        let mut output = ExportOutput::open_file(&path, 0o600).unwrap();
        fs::rename(&path, &rotated).unwrap();
        output.writer.write_all(b"new").unwrap();
        output.finish().unwrap();
        assert_eq!(
            [path, rotated].map(|file| fs::read_to_string(file).unwrap()),
            ["new", "old"]
        );
    }

    #[test]
    fn file_is_renamed_unless_it_has_another_link() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys");
        let export = |text: &str, mode| {
            let mut output = ExportOutput::open_file(&path, mode).unwrap();
            output.writer.write_all(text.as_bytes()).unwrap();
            output.finish().unwrap();
            path.metadata().unwrap()
        };
        let (first, second) = (export("first", 0o700), export("second", 0o600));
        assert!(first.ino() != second.ino() && first.mode() == second.mode());
        fs::hard_link(&path, path.with_file_name("link")).unwrap();
        export("new", 0o600);
        assert_eq!(fs::read(path.with_file_name("link")).unwrap(), b"new");
    }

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

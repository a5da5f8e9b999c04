//! Where an export is written. An earlier export is replaced only by a complete one.

use std::fs::{self, File};
use std::io::{self, BufWriter, Seek as _, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, Mode, OFlags, XattrFlags, fallocate, fremovexattr, fsetxattr, getxattr, linkat,
};
use rustix::io::Errno;

use super::file_error;
use crate::exit::Failure;

pub(super) struct ExportOutput {
    pub(super) writer: BufWriter<Box<dyn Write>>,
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

/// The number of the open descriptor that a path such as `/dev/stdout` names.
fn descriptor_number(path: &Path) -> Option<u32> {
    let mut links = link_chain(path);
    let link = links.find(|link| {
        ["/dev/fd", "/proc/self/fd", "/proc/thread-self/fd"]
            .iter()
            .any(|prefix| link.starts_with(prefix))
    })?;
    link.file_name()?.to_str()?.parse().ok()
}

impl Drop for Replacement {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.temporary));
    }
}

impl Replacement {
    fn new(path: &Path, mode: u32) -> io::Result<Self> {
        let path = link_chain(path).last().unwrap_or_default();
        let temporary = path.with_file_name(format!(".berth-export-{}", std::process::id()));
        // A killed export may have had the same process ID.
        drop(fs::remove_file(&temporary));
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let create = |directory: PathBuf| rustix::fs::open(directory, flags, Mode::from_raw_mode(mode));
        let unnamed = create(path.with_file_name(".")).or_else(|_| {
            // The file system has no unnamed files, as with NFS.
            let mode = Mode::from_raw_mode(if path.exists() { 0o600 } else { mode });
            rustix::fs::open(
                &temporary,
                OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC,
                mode,
            )
        });
        let unnamed = match unnamed {
            Err(Errno::ACCESS | Errno::PERM | Errno::ROFS) if path.exists() => create(std::env::temp_dir())
                .or_else(|_| rustix::fs::memfd_create("export", rustix::fs::MemfdFlags::CLOEXEC)),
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
        const ACL: &str = "system.posix_acl_access";
        if let Ok(old) = self.path.symlink_metadata() {
            if old.nlink() != 1 || !old.is_file() {
                return Err(io::ErrorKind::TooManyLinks.into());
            }
            fchown(&self.unnamed, Some(old.uid()), Some(old.gid()))?;
            let mut acl = vec![0; 64 << 10];
            match getxattr(&self.path, ACL, &mut acl[..]) {
                Ok(length) => fsetxattr(&self.unnamed, ACL, &acl[..length], XattrFlags::empty())?,
                Err(_) => fremovexattr(&self.unnamed, ACL).unwrap_or(()),
            }
            self.unnamed.set_permissions(old.permissions())?;
        }
        if self.unnamed.metadata()?.nlink() == 0 {
            let descriptor = format!("/proc/self/fd/{}", self.unnamed.as_raw_fd());
            linkat(CWD, descriptor, CWD, &self.temporary, AtFlags::SYMLINK_FOLLOW)?;
        }
        fs::rename(&self.temporary, &self.path)
    }

    /// Overwrites a file that cannot be renamed, if there is space. An interruption truncates it, but never
    /// mixes two exports.
    fn overwrite(&mut self) -> io::Result<()> {
        let mut target = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(self.mode)
            .open(&self.path)?;
        target.lock()?;
        match fallocate(
            &target,
            FallocateFlags::KEEP_SIZE,
            0,
            self.unnamed.metadata()?.len().max(1),
        ) {
            Ok(()) | Err(Errno::OPNOTSUPP) => target.set_len(0)?,
            Err(error) => return Err(error.into()),
        }
        self.unnamed.rewind()?;
        io::copy(&mut self.unnamed, &mut target)?;
        target.sync_all()
    }
}

impl ExportOutput {
    /// Opens a file, which gets `mode` if it is new, or else standard output.
    pub(super) fn open(path: Option<&Path>, mode: u32) -> Result<Self, Failure> {
        let Some(path) = path.filter(|path| descriptor_number(path) != Some(1)) else {
            return Ok(Self {
                writer: BufWriter::new(Box::new(io::stdout().lock())),
                replacement: None,
            });
        };
        Self::open_file(path, mode).map_err(|error| file_error(path, error))
    }

    fn open_file(path: &Path, mode: u32) -> io::Result<Self> {
        let is_descriptor = descriptor_number(path).is_some();
        let mut replacement = None;
        let file = match File::options().write(true).append(is_descriptor).open(path) {
            Ok(stream) if is_descriptor || !stream.metadata()?.is_file() => stream,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => replacement.insert(Replacement::new(path, mode)?).unnamed.try_clone()?,
        };
        Ok(Self {
            writer: BufWriter::new(Box::new(file)),
            replacement,
        })
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.writer.flush()?;
        let Some(mut replacement) = self.replacement else {
            return Ok(());
        };
        replacement.unnamed.sync_all()?;
        replacement.rename().or_else(|_| replacement.overwrite())?;
        // A directory may be writable but not readable, and not every file system syncs one.
        match File::open(replacement.path.with_file_name(".")).map(|directory| directory.sync_all()) {
            Ok(Err(error)) if error.kind() != io::ErrorKind::InvalidInput => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

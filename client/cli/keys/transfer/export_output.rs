//! Where an export is written. An earlier export is replaced only by a complete one.

use std::fs::{self, File};
use std::io::{self, BufWriter, Seek as _, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, Mode, OFlags, XattrFlags, fallocate, fgetxattr, fremovexattr, fsetxattr, linkat,
};
use rustix::io::Errno;

use super::file_error;
use crate::exit::Failure;

pub(super) struct ExportOutput {
    pub(super) writer: BufWriter<Box<dyn Write>>,
    replacement: Option<Replacement>,
}

/// An unnamed file that takes the place of an earlier export.
struct Replacement {
    unnamed: File,
    earlier: File,
    path: PathBuf,
}

impl Replacement {
    fn new(earlier: File, path: &Path) -> io::Result<Self> {
        let create = |directory: PathBuf| {
            rustix::fs::open(
                directory,
                OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC,
                Mode::RUSR | Mode::WUSR,
            )
        };
        let beside = path.canonicalize().unwrap_or_default().with_file_name(".");
        let unnamed = create(beside)
            .or_else(|_| create(std::env::temp_dir()))
            .or_else(|_| rustix::fs::memfd_create("export", rustix::fs::MemfdFlags::CLOEXEC))?
            .into();
        Ok(Self {
            unnamed,
            earlier,
            path: path.to_owned(),
        })
    }

    /// Replaces the file atomically, with the same owner, mode and ACL.
    fn rename(&self) -> io::Result<()> {
        const ACL: &str = "system.posix_acl_access";
        let (old, mut acl) = (self.earlier.metadata()?, vec![0; 64 << 10]);
        if old.nlink() != 1
            || ["/dev/stdout", "/dev/fd", "/proc"]
                .iter()
                .any(|open| self.path.starts_with(open))
        {
            return Err(io::ErrorKind::TooManyLinks.into());
        }
        fchown(&self.unnamed, Some(old.uid()), Some(old.gid()))?;
        match fgetxattr(&self.earlier, ACL, &mut acl[..]) {
            Ok(length) => fsetxattr(&self.unnamed, ACL, &acl[..length], XattrFlags::empty())?,
            Err(_) => fremovexattr(&self.unnamed, ACL).unwrap_or(()),
        }
        self.unnamed.set_permissions(old.permissions())?;
        let target = self.path.canonicalize()?;
        let named = target.with_file_name(format!(".berth-export-{}", std::process::id()));
        linkat(
            CWD,
            format!("/proc/self/fd/{}", self.unnamed.as_raw_fd()),
            CWD,
            &named,
            AtFlags::SYMLINK_FOLLOW,
        )?;
        fs::rename(&named, target).inspect_err(|_| drop(fs::remove_file(&named)))
    }

    /// Overwrites a file that cannot be renamed, if there is space. An interruption truncates it, but never mixes two exports.
    fn overwrite(&mut self) -> io::Result<()> {
        match fallocate(
            &self.earlier,
            FallocateFlags::KEEP_SIZE,
            0,
            self.unnamed.metadata()?.len().max(1),
        ) {
            Ok(()) | Err(Errno::OPNOTSUPP) => self.earlier.set_len(0)?,
            Err(error) => return Err(error.into()),
        }
        self.unnamed.rewind()?;
        io::copy(&mut self.unnamed, &mut self.earlier)?;
        self.earlier.sync_all()
    }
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
            file = replacement.insert(Replacement::new(file, path)?).unnamed.try_clone()?;
        }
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
        replacement.rename().or_else(|_| replacement.overwrite())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

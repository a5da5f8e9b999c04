//! Atomic file replacement.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use crate::args::Owner;

/// Default mode of a newly created file.
const DEFAULT_FILE_MODE: u32 = 0o644;

/// Mask for the permission bits of a file mode.
const MODE_BITS: u32 = 0o7777;

/// Mode and owner for the new file. Unset values are copied from the old file.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ownership {
    pub(super) mode: Option<u32>,
    pub(super) owner: Option<Owner>,
}

/// A temporary file next to its target. Deleted on drop unless committed.
#[derive(Debug)]
pub(super) struct TempFile {
    file: File,
    path: PathBuf,
    target: PathBuf,
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // Delete the temporary file unless it has already been renamed over the target.
        if self.owns_path() {
            drop(fs::remove_file(&self.path));
        }
    }
}

/// Whether a file already has this content, and the requested mode and owner, if any.
pub(super) fn is_up_to_date(target: &Path, text: &str, ownership: Ownership) -> bool {
    let Ok(old) = fs::metadata(target) else {
        return false;
    };
    let mode = ownership.mode.is_none_or(|mode| mode == old.mode() & MODE_BITS);
    let owner = ownership.owner.is_none_or(|owner| {
        owner.user.is_none_or(|user| user == old.uid()) && owner.group.is_none_or(|group| group == old.gid())
    });
    mode && owner && old.len() == text.len() as u64 && fs::read(target).is_ok_and(|known| known == text.as_bytes())
}

/// Sets a new file's owner and mode. What `ownership` leaves unset comes from the `old` file, if there is one.
fn apply_ownership(file: &File, ownership: Ownership, old: Option<&fs::Metadata>) -> io::Result<()> {
    let owner = ownership.owner.unwrap_or_default();
    let user = owner.user.or(old.map(MetadataExt::uid));
    let group = owner.group.or(old.map(MetadataExt::gid));
    let created = file.metadata()?;
    let changes_user = user.is_some_and(|user| user != created.uid());
    let changes_group = group.is_some_and(|group| group != created.gid());
    if changes_user || changes_group {
        fchown(file, user, group)?;
    }

    // Set the mode after `fchown`, which clears the setuid and setgid bits.
    let mode = ownership.mode.or(old.map(|old| old.mode() & MODE_BITS));
    file.set_permissions(fs::Permissions::from_mode(mode.unwrap_or(DEFAULT_FILE_MODE)))
}

impl TempFile {
    /// Writes a temporary file next to `target`, by default with its mode and owner. A symlink is followed,
    /// not replaced.
    pub(super) fn write(target: &Path, text: &str, ownership: Ownership) -> io::Result<Self> {
        let target = match fs::canonicalize(target) {
            Err(error) if error.kind() == ErrorKind::NotFound => target.to_owned(),
            result => result?,
        };
        let old = match fs::metadata(&target) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            result => Some(result?),
        };
        if old.as_ref().is_some_and(|old| !old.is_file()) {
            return Err(io::Error::other("not a regular file"));
        }
        let name = target
            .file_name()
            .ok_or_else(|| io::Error::other("not a regular file"))?;

        // Start the temporary file's name with a dot, so that programs that load `*.conf` or `*` do not pick it up.
        let mut temp_name = OsString::from(".");
        temp_name.push(name);
        temp_name.push(".berth");
        let path = target.with_file_name(temp_name);
        // Remove any temporary file left by a killed process.
        drop(fs::remove_file(&path));
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(&path)?;
        let staged = Self { file, path, target };

        let mut file = &staged.file;
        file.write_all(text.as_bytes())?;
        apply_ownership(file, ownership, old.as_ref())?;
        file.sync_all()?;
        Ok(staged)
    }

    /// The path of the temporary file.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the temporary path still refers to the file we created. Another process writing the same
    /// target may have replaced it.
    fn owns_path(&self) -> bool {
        let (Ok(opened), Ok(at_path)) = (self.file.metadata(), fs::symlink_metadata(&self.path)) else {
            return false;
        };
        opened.dev() == at_path.dev() && opened.ino() == at_path.ino()
    }

    /// Renames the temporary file over the target.
    pub(super) fn commit(self) -> io::Result<()> {
        if !self.owns_path() {
            return Err(io::Error::other("another process is also writing it"));
        }
        match fs::rename(&self.path, &self.target) {
            // A bind-mounted file, common in containers, can only be overwritten in place.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                let text = fs::read(&self.path)?;
                fs::write(&self.target, text)
            }
            Err(error) => Err(error),
            Ok(()) => match self.target.parent() {
                // Sync the directory, so that either the old or the new file survives a power failure.
                Some(directory) if !directory.as_os_str().is_empty() => File::open(directory)?.sync_all(),
                Some(_) | None => Ok(()),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_preserves_mode_and_symlinks_without_leftovers() {
        let directory = std::env::temp_dir().join(format!("berth-swap-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("a directory");
        let (target, link) = (directory.join("x.conf"), directory.join("link"));
        let put = |target: &Path, text: &str, ownership| {
            let staged = TempFile::write(target, text, ownership).expect("a file");
            staged.commit().expect("a swap");
        };
        let mode = |mode| Ownership {
            mode: Some(mode),
            owner: None,
        };
        put(&target, "one", Ownership::default());
        assert_eq!(
            fs::metadata(&target).expect("a file").mode() & MODE_BITS,
            DEFAULT_FILE_MODE
        );
        put(&target, "two", mode(0o4640));
        std::os::unix::fs::symlink("x.conf", &link).expect("a link");
        put(&link, "three", Ownership::default());
        assert!(fs::symlink_metadata(&link).expect("a link").is_symlink());
        assert_eq!(fs::metadata(&target).expect("a file").mode() & MODE_BITS, 0o4640);
        assert!(is_up_to_date(&target, "three", mode(0o4640)) && !is_up_to_date(&target, "three", mode(0o600)));
        assert!(!is_up_to_date(&target, "other", Ownership::default()));
        drop(TempFile::write(&target, "never", Ownership::default()).expect("a file"));
        assert_eq!(fs::read(&target).expect("a file"), b"three");
        let write = |text| TempFile::write(&target, text, Ownership::default()).expect("a file");
        let (late, last) = (write("of one process"), write("four"));
        assert!(late.commit().is_err());
        last.commit().expect("a swap");
        assert_eq!(fs::read(&target).expect("a file"), b"four");
        assert_eq!(
            fs::read_dir(&directory).expect("a directory").count(),
            2,
            "no temporary file is left"
        );
        assert!(TempFile::write(&directory, "x", Ownership::default()).is_err());
        fs::remove_dir_all(&directory).expect("cleanup");
    }
}

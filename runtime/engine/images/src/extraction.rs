//! Extracts files into an existing directory, for copies into a container or volume.

use std::io::{self, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::path::Path;

use berth_archive::{IdMapping, PackMode, end_archive, pack_directory};

use crate::error::ArchiveError;
use crate::permissions::ChmodSpec;
use crate::unpack::{ArchiveLimits, UnpackTarget, unpack_files, unpack_into_subdir};

/// Options for extracting into an existing directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExtractOptions {
    /// Do not replace an existing file with a directory.
    pub keep_files: bool,
    /// Whether to keep the target directory's own metadata, even if the archive has an entry for its root.
    pub keep_root: bool,
    /// Overrides the UID and GID of all entries.
    pub owner: Option<(u32, u32)>,
    /// Overrides or modifies the mode of all entries.
    pub mode: Option<ChmodSpec>,
    /// The target container's UID/GID mapping, if it uses a user namespace.
    pub ids: Option<IdMapping>,
    /// Follow symlinks to directories, resolving them within the root.
    pub follow_links: bool,
}

/// Extracts a plain or gzipped archive into a directory. Symlinks are not followed, so entries cannot escape it.
///
/// # Errors
/// If the archive is rejected or a write fails. Files already extracted are kept.
pub fn extract(reader: impl Read + Send, directory: OwnedFd, options: ExtractOptions) -> Result<(), ArchiveError> {
    unpack_files(
        reader,
        directory,
        ArchiveLimits::default(),
        UnpackTarget::ExistingDir(options),
    )
    .map(drop)
}

/// Extracts an archive into a subdirectory of a root filesystem. Directory symlinks resolve as inside the
/// container, for example `lib` to `usr/lib`.
///
/// # Errors
/// Fails in the same cases as [`extract`].
pub fn extract_in_rootfs(
    reader: impl Read + Send,
    root: OwnedFd,
    subdir: &Path,
    options: ExtractOptions,
) -> Result<(), ArchiveError> {
    let options = ExtractOptions {
        follow_links: true,
        ..options
    };
    unpack_into_subdir(reader, root, subdir, UnpackTarget::ExistingDir(options)).map(drop)
}

/// Copies a directory tree into an empty directory, preserving on-disk owners and the top directory's owner,
/// mode and mtime.
///
/// # Errors
/// If reading the source or writing the destination fails.
pub fn copy_tree(from: OwnedFd, to: OwnedFd) -> Result<(), ArchiveError> {
    stream_directory_as_tar(
        (from, PackMode::Everything, &[], None),
        |reader| extract(reader, to, ExtractOptions::default()),
        ArchiveError::Read,
    )
}

/// Archives a directory on a separate thread while `unpack` reads the stream. `failed` converts archiving errors.
pub(crate) fn stream_directory_as_tar<T, E>(
    (directory, mode, skip, ids): (OwnedFd, PackMode, &[&[u8]], Option<IdMapping>),
    unpack: impl FnOnce(PipeReader) -> Result<T, E>,
    failed: impl Fn(io::Error) -> E,
) -> Result<T, E> {
    let pack = move |writer: &mut dyn io::Write| {
        pack_directory(directory, b".", mode, skip, ids, writer)?;
        end_archive(writer)
    };
    pipe_archive(pack, unpack, failed)
}

/// Runs `pack` on a separate thread and pipes its output to `unpack`.
pub(crate) fn pipe_archive<T, E>(
    pack: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send,
    unpack: impl FnOnce(PipeReader) -> Result<T, E>,
    failed: impl Fn(io::Error) -> E,
) -> Result<T, E> {
    let (reader, mut writer) = io::pipe().map_err(&failed)?;
    std::thread::scope(|scope| {
        let packing = scope.spawn(move || pack(&mut io::BufWriter::with_capacity(PIPE_BUFFER_BYTES, &mut writer)));
        let unpacked = unpack(reader);
        let packed = packing
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("packing has failed")));
        match packed {
            // `BrokenPipe` from the packing thread means that unpacking stopped first, so return the unpack
            // result, which has the real cause.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(failed(error)),
            Ok(()) | Err(_) => unpacked,
        }
    })
}

/// The capacity of a kernel pipe buffer.
const PIPE_BUFFER_BYTES: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
    use std::path::Path;

    use super::copy_tree;

    #[test]
    fn copy_tree_preserves_files_symlinks_and_modes() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(from.path().join("d")).unwrap();
        fs::write(from.path().join("d/.wh.file"), "no whiteout").unwrap();
        symlink("/etc/passwd", from.path().join("link")).unwrap();
        fs::set_permissions(from.path(), fs::Permissions::from_mode(0o1777)).unwrap();
        let open = |path: &Path| OwnedFd::from(File::open(path).unwrap());
        copy_tree(open(from.path()), open(to.path())).unwrap();
        assert_eq!(fs::read_to_string(to.path().join("d/.wh.file")).unwrap(), "no whiteout");
        assert_eq!(fs::read_link(to.path().join("link")).unwrap(), Path::new("/etc/passwd"));
        assert_eq!(fs::metadata(to.path()).unwrap().mode() & 0o7777, 0o1777);
    }
}

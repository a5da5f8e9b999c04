//! Files that go into a directory which is there already: what is copied into a container or a volume.

use std::io::{self, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::path::Path;

use crate::error::ArchiveError;
use crate::id_map::IdMapping;
use crate::pack::{PackMode, end_archive, pack_directory};
use crate::permissions::ChmodSpec;
use crate::unpack::{ArchiveLimits, UnpackTarget, unpack_files, unpack_into_subdir};

/// How files are put into a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExtractOptions {
    /// A directory does not take the place of a file.
    pub keep_files: bool,
    /// The directory itself stays as it is, whatever the archive says about it.
    pub keep_root: bool,
    /// Everything belongs to this user and group, whatever the archive says.
    pub owner: Option<(u32, u32)>,
    /// What becomes of the permissions that the archive says.
    pub mode: Option<ChmodSpec>,
    /// The users of the container that it is for, if they are not the host's.
    pub ids: Option<IdMapping>,
    /// Links to directories are followed, below the root of all.
    pub follow_links: bool,
}

/// Unpacks an archive, plain or gzipped, into a directory. Nothing outside of it is reached: no link is followed.
///
/// # Errors
/// When the archive is refused or the disk does not take it; what was unpacked before stays.
pub fn extract(
    reader: impl Read + Send,
    directory: OwnedFd,
    options: ExtractOptions,
) -> Result<(), ArchiveError> {
    unpack_files(
        reader,
        directory,
        ArchiveLimits::default(),
        UnpackTarget::ExistingDir(options),
    )
    .map(drop)
}

/// Unpacks an archive below a directory of a root file system. Links to directories lead where programs find them: what belongs
/// into `lib` goes to `usr/lib` where that is meant.
///
/// # Errors
/// As [`extract`].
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

/// Copies all that is in a directory, with the owners that it has on disk, and its own owner, mode and time, to another one that is empty.
///
/// # Errors
/// When one cannot be read or the other not be written.
pub fn copy_tree(from: OwnedFd, to: OwnedFd) -> Result<(), ArchiveError> {
    pipe_directory(
        (from, PackMode::Everything, &[], None),
        |reader| extract(reader, to, ExtractOptions::default()),
        ArchiveError::Read,
    )
}

/// Packs a directory in a thread of its own while `unpack` reads the archive; `failed` tells of what cannot be packed.
pub(crate) fn pipe_directory<T, E>(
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

/// The same with whatever writes an archive.
pub(crate) fn pipe_archive<T, E>(
    pack: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send,
    unpack: impl FnOnce(PipeReader) -> Result<T, E>,
    failed: impl Fn(io::Error) -> E,
) -> Result<T, E> {
    let (reader, mut writer) = io::pipe().map_err(&failed)?;
    std::thread::scope(|scope| {
        let packing =
            scope.spawn(move || pack(&mut io::BufWriter::with_capacity(PIPE_BUFFER_BYTES, &mut writer)));
        let unpacked = unpack(reader);
        let packed = packing
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("packing has failed")));
        match packed {
            // Whoever reads has stopped first, and knows why.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(failed(error)),
            Ok(()) | Err(_) => unpacked,
        }
    })
}

/// What a pipe of the kernel holds.
const PIPE_BUFFER_BYTES: usize = 64 * 1024;

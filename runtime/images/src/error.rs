//! What can go wrong with images, and which kind of failure it is to the one who asked.

use std::io;
use std::path::PathBuf;

use rustix::io::Errno;

use crate::changes::ChangeError;
use crate::reference::ReferenceError;
use crate::store::ImageUser;

/// A failure of the image store.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// There is no such image; the text names it as docker does.
    #[error("No such image: {0}")]
    NotFound(String),
    /// The beginning of an id belongs to several images.
    #[error("multiple IDs found with provided prefix: {0}")]
    Ambiguous(String),
    /// A name that is not one.
    #[error(transparent)]
    Reference(#[from] ReferenceError),
    /// A change that cannot be made to the configuration.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The image cannot be removed as asked.
    #[error(
        "conflict: unable to remove repository reference {reference:?} (must force) - container {container} is using its referenced image {id}"
    )]
    NameInUse {
        /// The name, as it was asked for.
        reference: String,
        /// The short id of a container that needs the image.
        container: String,
        /// The short id of the image.
        id: String,
    },
    /// The image cannot be removed while a container needs it.
    #[error(
        "conflict: unable to delete {id} ({how}) - image is being used by {state} container {container}",
        how = if *forcible { "must be forced" } else { "cannot be forced" },
        state = if user.running { "running" } else { "stopped" },
        container = user.container
    )]
    InUse {
        /// The short id of the image.
        id: String,
        /// A container that needs it.
        user: ImageUser,
        /// Force would do.
        forcible: bool,
    },
    /// The image has several names.
    #[error(
        "conflict: unable to delete {id} (must be forced) - image is referenced in multiple repositories"
    )]
    MultipleReferences {
        /// The short id of the image.
        id: String,
    },
    /// Other images were made of it.
    #[error("conflict: unable to delete {id} (cannot be forced) - image has dependent child images")]
    HasChildren {
        /// The short id of the image.
        id: String,
    },
    /// What should be a digest is none, or of a kind that is not known.
    #[error("invalid digest: {0:?}")]
    Digest(String),
    /// What came is not an image.
    #[error("this is no image: {0}")]
    InvalidImage(String),
    /// It is there for others only.
    #[error("no matching manifest for linux/{0} in the manifest list entries")]
    NoMatchingPlatform(String),
    /// What came is not what was promised.
    #[error("{what}: {found} came instead of {wanted}")]
    DigestMismatch {
        /// What it should be.
        what: &'static str,
        /// The digest that was promised.
        wanted: String,
        /// The digest of what came.
        found: String,
    },
    /// The archive is refused.
    #[error("archive: {0}")]
    Archive(#[from] ArchiveError),
    /// The directory was written by something that this version does not know.
    #[error("{path:?} has format {found:?} and was written by a newer berth: start that one")]
    Format {
        /// The directory.
        path: PathBuf,
        /// What it says about itself.
        found: String,
    },
    /// The names of images cannot be read.
    #[error("{path:?} is damaged: delete it, and the images stay and lose their names")]
    CorruptNamesFile {
        /// The file.
        path: PathBuf,
    },
    /// The files of a layer are not where they should be.
    #[error("image {image}: the files of its layer {layer} are missing, {path:?} is not there: {again}")]
    LayerMissing {
        /// The id of the image.
        image: String,
        /// The digest of the layer.
        layer: String,
        /// Where its files should be.
        path: PathBuf,
        /// How to get them back.
        again: String,
    },
    /// The disk refused.
    #[error("{doing}: {source}")]
    Io {
        /// What was being done, naming the thing.
        doing: String,
        /// The kernel's answer.
        source: io::Error,
    },
}

/// What a failure means to the one who asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageErrorKind {
    /// No such image.
    NotFound,
    /// The request cannot be understood.
    BadRequest,
    /// The request does not go with what is there.
    Conflict,
    /// The store or the host is at fault.
    Internal,
}

impl ImageError {
    /// The kind of failure.
    #[must_use]
    pub fn kind(&self) -> ImageErrorKind {
        match self {
            Self::NotFound(_) | Self::NoMatchingPlatform(_) => ImageErrorKind::NotFound,
            Self::Ambiguous(_)
            | Self::Reference(_)
            | Self::Change(_)
            | Self::Digest(_)
            | Self::InvalidImage(_)
            | Self::DigestMismatch { .. } => ImageErrorKind::BadRequest,
            Self::NameInUse { .. }
            | Self::InUse { .. }
            | Self::MultipleReferences { .. }
            | Self::HasChildren { .. } => ImageErrorKind::Conflict,
            Self::Archive(error) => match error {
                ArchiveError::Write { .. } => ImageErrorKind::Internal,
                ArchiveError::Read(_)
                | ArchiveError::DockerSaveArchive
                | ArchiveError::Header(_)
                | ArchiveError::EntryRejected { .. }
                | ArchiveError::Limit(_) => ImageErrorKind::BadRequest,
            },
            Self::Format { .. }
            | Self::CorruptNamesFile { .. }
            | Self::LayerMissing { .. }
            | Self::Io { .. } => ImageErrorKind::Internal,
        }
    }

    /// Whether what came is at fault: another try with the same bytes ends in the same way. A full disk is no such fault.
    #[must_use]
    pub fn is_content_error(&self) -> bool {
        match self {
            Self::Digest(_)
            | Self::InvalidImage(_)
            | Self::NoMatchingPlatform(_)
            | Self::DigestMismatch { .. } => true,
            Self::Archive(error) => match error {
                // The kernel has no number for what a decoder says.
                ArchiveError::Read(source) => source.raw_os_error().is_none(),
                ArchiveError::Write { source, .. } => !is_host_error(source),
                ArchiveError::DockerSaveArchive
                | ArchiveError::Header(_)
                | ArchiveError::EntryRejected { .. }
                | ArchiveError::Limit(_) => true,
            },
            Self::NotFound(_)
            | Self::Ambiguous(_)
            | Self::Reference(_)
            | Self::Change(_)
            | Self::NameInUse { .. }
            | Self::InUse { .. }
            | Self::MultipleReferences { .. }
            | Self::HasChildren { .. }
            | Self::Format { .. }
            | Self::CorruptNamesFile { .. }
            | Self::LayerMissing { .. }
            | Self::Io { .. } => false,
        }
    }

    /// Names what was being done when the kernel refused.
    pub fn io(doing: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let doing = doing.into();
        move |source| Self::Io { doing, source }
    }
}

/// Whether the host cannot take any file just now; other refusals are about a certain one.
fn is_host_error(error: &io::Error) -> bool {
    let host_errnos = [
        Errno::NOSPC,
        Errno::DQUOT,
        Errno::IO,
        Errno::ROFS,
        Errno::NOMEM,
        Errno::MFILE,
        Errno::NFILE,
    ];
    error.kind() == io::ErrorKind::StorageFull
        || host_errnos
            .iter()
            .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Why an archive is not unpacked.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// It cannot be read to its end.
    #[error("cannot be read: {0}")]
    Read(#[source] io::Error),
    /// It was made by `docker save`.
    #[error(
        "it holds images, not the files of one: docker export CONTAINER makes an archive that can be imported"
    )]
    DockerSaveArchive,
    /// A header of the archive makes no sense.
    #[error("{0}")]
    Header(&'static str),
    /// An entry must not be unpacked.
    #[error("entry {path:?} {reason}")]
    EntryRejected {
        /// The entry's name.
        path: String,
        /// Why.
        reason: &'static str,
    },
    /// It has more of something than is allowed.
    #[error("more than {0}")]
    Limit(String),
    /// An entry could not be written.
    #[error("entry {path:?} cannot be written: {source}")]
    Write {
        /// The entry's name.
        path: String,
        /// The kernel's answer.
        source: io::Error,
    },
}

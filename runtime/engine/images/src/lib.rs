//! Images: content, tags, layers, root file systems.

#![forbid(unsafe_code)]

mod archive;
mod builtin;
mod changes;
mod compression;
mod copy_image;
mod copying;
mod diff;
mod disk_space;
mod dockerfile;
mod error;
mod extraction;
mod implicit_dirs;
mod incoming;
mod init_layer;
mod merged;
#[cfg(test)]
#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;
mod outgoing;
mod permissions;
mod platform;
mod save_load;
mod store;
mod throttle;
mod unpack;

pub use berth_archive::digest::{Writer as DigestWriter, sha256 as digest_of};
pub use berth_archive::{
    IdMapping, IgnoreError, IgnoreRules, PackMode, end_archive, erase, is_pattern, pack_directory, pack_file,
    path_digest, path_state,
};
pub use berth_wire::reference::{Reference, ReferenceError};
pub use builtin::install_with_libraries;
pub use changes::{
    ChangeError, apply_instruction as change_config, expand_heredoc, expand_variables, shell_command, shell_split,
};
pub use copying::{CopyFilter, CopySource, is_archive, matching_names, open_file};
pub use diff::{CommitOptions, DiffEntry, DiffKind, open_dir_beneath};
pub use disk_space::{SPACE_CHECK_INTERVAL_BYTES, check_free_space};
#[cfg(any(test, fuzzing))]
pub use dockerfile::fuzz::check as fuzz_dockerfile;
pub use dockerfile::{Dockerfile, DockerfileError, HereDocument, Instruction, Keyword};
pub use error::{ArchiveError, ImageError, ImageErrorKind};
pub use extraction::{ExtractOptions, copy_tree, extract, extract_in_rootfs};
pub use incoming::{IncomingImage, IncomingLayer};
pub use outgoing::{OutgoingImage, OutgoingLayer};
pub use permissions::ChmodSpec;
pub use platform::{is_host_platform, manifest_for_host, parse_platform};
pub use save_load::{LoadedImage, LoadedLayer, PreparedSave, check_layer};
pub use store::{
    BuildCacheEntry, BuildTempDir, BuiltLayer, ContainerLayers, ContainerUsingImage, Image, ImageHistoryEntry,
    ImageStore, LayerPin, PendingImage, PruneLimits, RemoveImageOptions, RemovedImageItem, drop_mount_points,
    host_architecture,
};
pub use throttle::UnpackThrottle;
pub use unpack::ArchiveLimits;

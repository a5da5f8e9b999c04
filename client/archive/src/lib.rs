//! Work on directory trees that the command line and the engine must do alike: tar archives, digests, ignore rules
//! and removal. Only the engine unpacks, in `berth-images`.
#![forbid(unsafe_code)]

mod copy_image;
pub mod digest;
#[cfg(target_os = "linux")]
mod erase;
mod gzip;
mod host_paths;
mod id_map;
mod local_system;
mod pack;
mod patterns;

pub use copy_image::CopyImage;
#[cfg(target_os = "linux")]
pub use erase::erase;
pub use gzip::GzipWriter;
pub use host_paths::{path_digest, path_state};
pub use id_map::{CAPABILITY_XATTR, IdMapping};
pub use local_system::LocalSystem;
pub use pack::entries::{linux_mode, open_entry};
pub use pack::portable::{COPY_SUBPATH, CopyError, EntryCount, MountPoint, without_group_write};
pub use pack::{
    MAX_PATH_BYTES, PackMode, WHITEOUT_PREFIX, canonical_digest, canonical_digest_and_size, end_archive, file_header,
    is_opaque_at, pack_directory, pack_file, pack_filtered, pack_layer, pack_text_file, pack_text_with_owner, padding,
};
pub use patterns::{IgnoreError, IgnoreRules, PatternError, is_pattern};

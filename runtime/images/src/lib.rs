//! Images: content, tags, layers, root file systems.

#![forbid(unsafe_code)]

mod archive;
mod builtin;
mod changes;
mod compression;
mod copying;
mod difference;
mod digest;
mod dockerfile;
mod erase;
mod error;
mod exchange;
mod gzip;
mod ids;
mod incoming;
mod init_layer;
mod merged;
mod outgoing;
mod pack;
mod patterns;
mod pauses;
mod permissions;
mod place_files;
mod platform;
mod reference;
mod room;
mod settle;
mod store;
mod text;
mod unpack;

pub use builtin::place_program;
pub use changes::{ChangeError, change as change_config, expand, expand_document, in_shell, split_words};
pub use copying::{Choice, Source, is_archive, open_file, path_names};
pub use difference::{Commit, Difference, DifferenceKind, open_below};
pub use digest::{Writer as DigestWriter, of as digest_of};
pub use dockerfile::{Dockerfile, DockerfileError, HereDocument, Instruction, Keyword, LONGEST_DOCKERFILE};
pub use erase::erase;
pub use error::{ArchiveError, ImageError, ImageErrorKind};
pub use exchange::{Loaded, LoadedLayer, Saving};
pub use ids::Ids;
pub use incoming::{Incoming, IncomingLayer};
pub use outgoing::{Outgoing, OutgoingLayer};
pub use pack::{PackMode, end_archive, pack_directory, pack_file, pack_text, pack_text_as};
pub use patterns::{IgnoreError, Ignored, PatternError, is_pattern};
pub use pauses::Pauses;
pub use permissions::Permissions;
pub use place_files::{Extract, copy_tree, extract, extract_below};
pub use platform::{is_own_platform, platform};
pub use reference::{Reference, ReferenceError};
pub use room::{ROOM_STEP, check_room};
pub use store::{
    ContainerLayers, Draft, History, Image, ImageStore, ImageUser, KeptByBuilds, MadeLayer, Pin, Removal,
    Removed, Workplace, architecture, drop_mount_points,
};
pub use text::decode as decode_text;
pub use unpack::Limits;

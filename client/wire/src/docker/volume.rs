//! Volume types, and the file information used by `cp` and `diff`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::message::Remedies;

document! {
    /// A volume in list and inspect responses.
    pub struct VolumeResource {
        pub created_at: String,
        pub driver: String,
        pub labels: Option<BTreeMap<String, String>>,
        pub mountpoint: String,
        pub name: String,
        pub options: Option<BTreeMap<String, String>>,
        pub scope: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub usage_data: Option<VolumeUsage>,
    }

    /// A volume's size and the number of containers using it; -1 if unknown.
    pub struct VolumeUsage {
        pub size: i64,
        pub ref_count: i64,
    }

    /// The body of a volume create request. A name is generated if none is given.
    pub struct VolumeCreate {
        pub name: String,
        pub driver: String,
        pub driver_opts: BTreeMap<String, String>,
        pub labels: BTreeMap<String, String>,
    }

    /// The response to a volume list request.
    pub struct VolumeList {
        pub volumes: Vec<VolumeResource>,
        pub warnings: Option<Vec<String>>,
        /// Berth's addition: the commands that the warnings advise.
        #[serde(rename = "remedies", skip_serializing_if = "Remedies::is_empty")]
        pub remedies: Remedies,
    }

    /// The response to a volume prune request.
    pub struct PruneVolumesResponse {
        pub volumes_deleted: Option<Vec<String>>,
        pub space_reclaimed: u64,
    }

    /// A change of a container's file system: 0 changed, 1 added, 2 deleted.
    pub struct FileChange {
        pub path: String,
        pub kind: u8,
    }
}

/// Where a volume's data is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeKind {
    /// In the engine's own directory. Only such a volume can move to another host.
    Managed,
    /// In another directory or on a disk of its host.
    HostPath,
    /// In memory, until it is unmounted.
    Memory,
    /// In any other file system, which is taken to be on a server.
    Remote,
}

impl VolumeKind {
    /// Classifies a volume by its driver options. Empty ones, as from unset variables, describe no mount.
    #[must_use]
    pub fn of(options: &BTreeMap<String, String>) -> Self {
        let option = |name: &str| options.get(name).map_or("", String::as_str);
        let is_bind = option("o").split(',').any(|flag| matches!(flag, "bind" | "rbind"));
        let is_blank =
            |(name, value): (&String, &String)| value.is_empty() && matches!(&name[..], "device" | "o" | "type");
        match option("type") {
            _ if options.iter().all(is_blank) => Self::Managed,
            _ if is_bind || option("device").starts_with("/dev/") => Self::HostPath,
            "zfs" | "overlay" | "ext2" | "ext3" | "ext4" | "xfs" | "btrfs" | "bcachefs" | "f2fs" => Self::HostPath,
            "tmpfs" | "ramfs" => Self::Memory,
            _ => Self::Remote,
        }
    }

    /// Whether a container that goes to another host leaves the data behind.
    #[must_use]
    pub fn is_on_host(self) -> bool {
        matches!(self, Self::Managed | Self::HostPath)
    }
}

/// Whether the name looks like that of an anonymous volume (64 hex digits).
#[must_use]
pub fn is_anonymous_volume(volume: &str) -> bool {
    volume.len() == 64 && volume.bytes().all(|letter| letter.is_ascii_hexdigit())
}

/// File metadata, sent base64-encoded in the `X-Docker-Container-Path-Stat` header.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathStat {
    /// The last component of the path.
    pub name: String,
    /// The file's size in bytes.
    pub size: i64,
    /// Permission and file type bits, as in Go's `FileMode`.
    pub mode: u32,
    /// Modification time in RFC 3339 format.
    pub mtime: String,
    /// The absolute target of a symlink; empty for other file types.
    pub link_target: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_options_say_where_the_data_is() {
        for (text, kind) in [
            ("", VolumeKind::Managed),
            ("type=none device=/srv o=ro,rbind", VolumeKind::HostPath),
            ("type=tmpfs device=//srv o=bind", VolumeKind::HostPath),
            ("type=ext4 device=/dev/sdb", VolumeKind::HostPath),
            ("type=zfs device=tank/data", VolumeKind::HostPath),
            ("type=overlay device=overlay o=upperdir=/srv", VolumeKind::HostPath),
            ("type=tmpfs device=tmpfs", VolumeKind::Memory),
            ("type=nfs device=:/export o=addr=bind", VolumeKind::Remote),
            ("type=cifs device=//nas/share", VolumeKind::Remote),
        ] {
            let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
            let options = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            assert_eq!(VolumeKind::of(&options), kind, "{text}");
        }
    }
}

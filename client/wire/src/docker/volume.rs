//! Volume types, and the file information used by `cp` and `diff`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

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

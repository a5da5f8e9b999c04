//! Image types: config, list, inspect and delete.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{GraphDriver, HealthConfig, PathSet, Words, nullable};

document! {
    /// An image's `config`: defaults that a container inherits unless its create request overrides them.
    pub struct ImageConfig {
        pub user: String,
        #[serde(skip_serializing_if = "PathSet::is_empty")]
        pub exposed_ports: PathSet,
        #[serde(serialize_with = "crate::docker::null_if_empty")]
        pub env: Vec<String>,
        pub cmd: Option<Words>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub healthcheck: Option<HealthConfig>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub args_escaped: bool,
        #[serde(skip_serializing_if = "PathSet::is_empty")]
        pub volumes: PathSet,
        pub working_dir: String,
        pub entrypoint: Option<Words>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub on_build: Option<Vec<String>>,
        #[serde(serialize_with = "crate::docker::null_if_empty")]
        pub labels: BTreeMap<String, String>,
        #[serde(skip_serializing_if = "String::is_empty")]
        pub stop_signal: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub shell: Option<Vec<String>>,
    }

    /// A row of the image list.
    pub struct ImageSummary {
        pub id: String,
        pub parent_id: String,
        pub repo_tags: Vec<String>,
        pub repo_digests: Vec<String>,
        pub created: i64,
        pub size: i64,
        pub virtual_size: i64,
        pub shared_size: i64,
        pub containers: i64,
        pub labels: BTreeMap<String, String>,
    }

    /// The response to an image inspect request.
    pub struct ImageInspect {
        pub id: String,
        pub repo_tags: Vec<String>,
        pub repo_digests: Vec<String>,
        pub parent: String,
        pub comment: String,
        pub created: String,
        pub container: String,
        /// Docker's legacy `ContainerConfig`. Always empty but never omitted, because docker-compose 1.29
        /// reads it before recreating a container.
        pub container_config: ImageConfig,
        pub docker_version: String,
        pub author: String,
        pub config: ImageConfig,
        pub architecture: String,
        pub os: String,
        pub size: i64,
        pub virtual_size: i64,
        pub graph_driver: GraphDriver,
        #[serde(rename = "RootFS")]
        pub root_fs: RootFs,
        pub metadata: ImageMetadata,
    }

    /// An image's layers, base layer first.
    pub struct RootFs {
        #[serde(rename = "Type")]
        pub kind: String,
        pub layers: Vec<String>,
    }

    /// Local image metadata that is not part of the image content.
    pub struct ImageMetadata {
        pub last_tag_time: String,
    }

    /// One entry of an image's build history.
    pub struct ImageHistoryItem {
        pub id: String,
        pub created: i64,
        pub created_by: String,
        pub tags: Option<Vec<String>>,
        pub size: i64,
        pub comment: String,
    }

    /// One entry of an image delete response: an untagged name or a deleted ID.
    pub struct ImageDeleteItem {
        #[serde(skip_serializing_if = "Option::is_none")]
        pub untagged: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub deleted: Option<String>,
    }
}

/// A repository in a registry's search results, in the registry's format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the fields are those of Docker's document of that name")]
pub struct SearchResult {
    #[serde(deserialize_with = "nullable")]
    pub star_count: i64,
    #[serde(deserialize_with = "nullable")]
    pub is_official: bool,
    #[serde(deserialize_with = "nullable")]
    pub name: String,
    #[serde(deserialize_with = "nullable")]
    pub is_automated: bool,
    #[serde(deserialize_with = "nullable")]
    pub description: String,
}

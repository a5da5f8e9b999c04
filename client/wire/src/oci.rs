//! The documents of registries and of image layouts: OCI's, and Docker's older ones, which say the same.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::docker::nullable;

/// The longest manifest or configuration that is read.
pub const MAX_DOCUMENT: usize = 4 * 1024 * 1024;

/// The most layers that an image may have; overlay's own limit is above it.
pub const MAX_LAYERS: usize = 127;

/// A manifest of Docker's second kind.
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
/// Docker's list of manifests by platform.
pub const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
/// The configuration that a manifest of Docker's names.
pub const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
/// A layer that a manifest of Docker's names.
pub const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
/// A manifest of OCI.
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// OCI's list of manifests by platform.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// The configuration that a manifest of OCI names.
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// A layer, compressed by gzip, that a manifest of OCI names.
pub const OCI_LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
/// The same, compressed by zstd.
pub const OCI_LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";
/// The same, not compressed.
pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// What names a blob: its kind, its digest, its length.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Descriptor {
    /// Its kind.
    #[serde(deserialize_with = "nullable")]
    pub media_type: String,
    /// `sha256:` and 64 digits.
    pub digest: String,
    /// Its length in bytes.
    pub size: u64,
    /// Where else it is to be had; nobody is asked there.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// The platform that a manifest in a list is for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// What else is said about it.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// What an image runs on, in the spelling of Go.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// The processor.
    #[serde(deserialize_with = "nullable")]
    pub architecture: String,
    /// The system.
    #[serde(deserialize_with = "nullable")]
    pub os: String,
    /// The kind of the processor, such as `v7`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

/// An image: its configuration and its layers, the lowest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Manifest {
    /// Always 2.
    pub schema_version: u32,
    /// Its own kind.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub media_type: String,
    /// The configuration.
    pub config: Descriptor,
    /// The layers.
    #[serde(deserialize_with = "nullable")]
    pub layers: Vec<Descriptor>,
}

/// Manifests by platform, or all that a layout holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Index {
    /// Always 2.
    pub schema_version: u32,
    /// Its own kind.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub media_type: String,
    /// The manifests.
    #[serde(deserialize_with = "nullable")]
    pub manifests: Vec<Descriptor>,
}

impl Index {
    /// The manifest for Linux on a processor, in the spelling of Go; else the first one that names no platform.
    #[must_use]
    pub fn for_platform(&self, architecture: &str) -> Option<&Descriptor> {
        let find = |os: &str, architecture: &str| {
            self.manifests.iter().find(|manifest| {
                let platform = manifest.platform.clone().unwrap_or_default();
                platform.os == os && platform.architecture == architecture
            })
        };
        find("linux", architecture).or_else(|| find("", ""))
    }
}

/// Whether a text is a digest that is dealt with: `sha256:` and 64 small hexadecimal digits.
#[must_use]
pub fn is_digest(text: &str) -> bool {
    const DIGITS: usize = 64;
    let digits = text.strip_prefix("sha256:").unwrap_or_default();
    digits.len() == DIGITS
        && digits
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_null_fields_are_tolerated() {
        let manifest: Manifest = serde_json::from_str(
            r#"{"schemaVersion":2,"mediaType":null,"config":{"mediaType":"a","digest":"d","size":1,"extra":2},"layers":null}"#,
        )
        .unwrap();
        assert_eq!(manifest.config.size, 1);
        assert!(manifest.layers.is_empty());
        let index: Index =
            serde_json::from_str(r#"{"manifests":[{"digest":"d","platform":{"os":"linux"}}]}"#).unwrap();
        assert_eq!(index.manifests[0].platform.as_ref().unwrap().os, "linux");
    }

    #[test]
    fn manifest_without_platform_is_the_fallback() {
        let index = |manifests: &str| -> Index {
            serde_json::from_str(&format!(r#"{{"manifests":[{manifests}]}}"#)).unwrap()
        };
        let found = |index: &Index| index.for_platform("amd64").map(|found| found.digest.clone());
        let arm = r#"{"digest":"arm","platform":{"os":"linux","architecture":"arm64"}}"#;
        let any = r#"{"digest":"any"},{"digest":"empty","platform":{"os":"","architecture":""}}"#;
        let own = r#"{"digest":"own","platform":{"os":"linux","architecture":"amd64"}}"#;
        assert_eq!(found(&index(arm)), None);
        assert_eq!(found(&index(&format!("{arm},{any}"))).as_deref(), Some("any"));
        assert_eq!(
            found(&index(&format!("{any},{arm},{own}"))).as_deref(),
            Some("own")
        );
    }

    #[test]
    fn validates_digests() {
        let digits = "0123456789abcdef".repeat(4);
        assert!(is_digest(&format!("sha256:{digits}")));
        for wrong in [
            digits.clone(),
            format!("sha256:{}", digits.to_uppercase()),
            "sha256:00".to_owned(),
            format!("sha512:{digits}"),
        ] {
            assert!(!is_digest(&wrong), "{wrong}");
        }
    }
}

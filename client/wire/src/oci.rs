//! JSON types for registries and image layouts: the OCI formats and their older Docker equivalents.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::docker::nullable;

/// Maximum size of a manifest or image config, in bytes.
pub const MAX_DOCUMENT: usize = 4 * 1024 * 1024;

/// Maximum layers per image, which is below the overlayfs limit.
pub const MAX_LAYERS: usize = 127;

/// Media type of a Docker schema 2 manifest.
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
/// Media type of a Docker multi-platform manifest list.
pub const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
/// Media type of a Docker image config.
pub const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
/// Media type of a Docker image layer.
pub const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
/// Media type of an OCI manifest.
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// Media type of an OCI multi-platform image index.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// Media type of an OCI image config.
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// Media type of a gzip-compressed OCI layer.
pub const OCI_LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
/// Media type of a zstd-compressed OCI layer.
pub const OCI_LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";
/// Media type of an uncompressed OCI layer.
pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// A reference to a blob: media type, digest and size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Descriptor {
    /// The blob's media type.
    #[serde(deserialize_with = "nullable")]
    pub media_type: String,
    /// The blob's digest: `sha256:` followed by 64 hex digits.
    pub digest: String,
    /// The blob's size in bytes.
    pub size: u64,
    /// Alternative download URLs. Berth never fetches from them.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// The platform of a manifest in an index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// Arbitrary metadata about the blob.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// An image's target platform, using Go's `GOOS` and `GOARCH` names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// The CPU architecture.
    #[serde(deserialize_with = "nullable")]
    pub architecture: String,
    /// The operating system.
    #[serde(deserialize_with = "nullable")]
    pub os: String,
    /// The CPU variant, such as `v7`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

/// An image manifest: the config and the layers, base layer first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Manifest {
    /// The manifest's schema version; always 2.
    pub schema_version: u32,
    /// The manifest's media type.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub media_type: String,
    /// The image config blob.
    pub config: Descriptor,
    /// The image's layer blobs, base layer first.
    #[serde(deserialize_with = "nullable")]
    pub layers: Vec<Descriptor>,
}

/// An image index: one manifest per platform, or all manifests of an image layout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Index {
    /// The image index's schema version; always 2.
    pub schema_version: u32,
    /// The index's media type.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub media_type: String,
    /// References to the image manifests in this index.
    #[serde(deserialize_with = "nullable")]
    pub manifests: Vec<Descriptor>,
}

impl Index {
    /// The manifest for Linux on this `GOARCH` architecture, or else the first one without a platform.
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

/// Whether a string is a supported digest: `sha256:` followed by 64 lowercase hex digits.
#[must_use]
pub fn is_digest(text: &str) -> bool {
    const SHA256_HEX_DIGITS: usize = 64;
    let digits = text.strip_prefix("sha256:").unwrap_or_default();
    digits.len() == SHA256_HEX_DIGITS && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The host's CPU architecture as an OCI name (Go's `GOARCH`).
#[must_use]
pub fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "x86" => "386",
        "aarch64" => "arm64",
        "riscv64" => "riscv64",
        "powerpc64" => "ppc64le",
        other => other,
    }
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
        let index: Index = serde_json::from_str(r#"{"manifests":[{"digest":"d","platform":{"os":"linux"}}]}"#).unwrap();
        assert_eq!(index.manifests[0].platform.as_ref().unwrap().os, "linux");
    }

    #[test]
    fn manifest_without_platform_is_the_fallback() {
        let index =
            |manifests: &str| -> Index { serde_json::from_str(&format!(r#"{{"manifests":[{manifests}]}}"#)).unwrap() };
        let found = |index: &Index| index.for_platform("amd64").map(|found| found.digest.clone());
        let arm = r#"{"digest":"arm","platform":{"os":"linux","architecture":"arm64"}}"#;
        let any = r#"{"digest":"any"},{"digest":"empty","platform":{"os":"","architecture":""}}"#;
        let own = r#"{"digest":"own","platform":{"os":"linux","architecture":"amd64"}}"#;
        assert_eq!(found(&index(arm)), None);
        assert_eq!(found(&index(&format!("{arm},{any}"))).as_deref(), Some("any"));
        assert_eq!(found(&index(&format!("{any},{arm},{own}"))).as_deref(), Some("own"));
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

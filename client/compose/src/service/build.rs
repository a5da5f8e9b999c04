//! A service's `build` section: the build context and options.

use std::collections::BTreeMap;

use berth_wire::maps::CollectMap as _;

use crate::context::ServiceParseContext;
use crate::definitions::{ConfigOrSecret, ConfigOrSecretSource, EXTERNAL_NEEDS_STACK};
use crate::error::Result;
use crate::fields::Fields;
use crate::tree::Node;

/// How an image is built.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct BuildConfig {
    /// The absolute path of the build context.
    pub context: String,
    /// The Dockerfile's path relative to the context; defaults to `Dockerfile`.
    pub dockerfile: Option<String>,
    /// Inline Dockerfile content, used instead of a file.
    pub inline: Option<String>,
    /// Build arguments, for the Dockerfile's `ARG` instructions.
    pub arguments: BTreeMap<String, String>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// The target build stage.
    pub target: Option<String>,
    /// The network mode of `RUN` instructions.
    pub network: Option<String>,
    /// Extra `/etc/hosts` entries for the build, as `NAME:IP`.
    pub hosts: Vec<String>,
    /// Additional image tags.
    pub tags: Vec<String>,
    /// Do not use the build cache.
    pub no_cache: bool,
    /// Pull base images even if present locally.
    pub pull: bool,
    /// The target platform.
    pub platform: Option<String>,
    /// Secrets available to `RUN --mount=type=secret`.
    pub secrets: Vec<BuildSecret>,
    /// Additional named build contexts: an absolute path, `docker-image://IMAGE` or `service:NAME`.
    pub contexts: BTreeMap<String, String>,
}

/// A secret that is available during a build but not stored in any layer.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct BuildSecret {
    /// The secret's ID in the Dockerfile.
    pub id: String,
    /// The secret's content.
    pub text: BuildSecretSource,
}

/// The source of a build secret.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub enum BuildSecretSource {
    /// The secret is read from the file at this absolute path.
    File(String),
    /// The secret's literal value, from an environment variable or the Compose file.
    Here(String),
}

/// Prefix of a build context that refers to another service's image.
pub const SERVICE_CONTEXT_PREFIX: &str = "service:";

/// Valid `build` keys that Berth does not support, with descriptions.
const UNSUPPORTED_KEYS: [(&str, &str); 7] = [
    ("ssh", "SSH keys (ssh)"),
    ("privileged", "privileged builds (privileged)"),
    ("entitlements", "build privileges (entitlements)"),
    ("shm_size", "the size of /dev/shm (shm_size)"),
    ("ulimits", "resource limits (ulimits)"),
    ("isolation", "Windows isolation (isolation)"),
    ("sbom", "SBOM attestations (sbom)"),
];

impl BuildConfig {
    /// Parses a service's `build`; `None` if it has none.
    pub(super) fn read(service: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<Option<Self>> {
        let Some(mut fields) = service.take_mapping("build")? else {
            return Ok(None);
        };
        fields.reject_unsupported(&UNSUPPORTED_KEYS)?;
        fields.warn_ignored(&["no_cache_filter"]);
        let platforms = fields.take_strings("platforms")?;
        if platforms.len() > 1 {
            return Err(fields
                .location
                .error(format!("{}: not supported: several platforms at once", fields.path)));
        }

        let mut arguments = fields.take_nullable_string_map("args")?;
        context.fill_in(&mut arguments, &fields.location)?;
        let build = Self {
            context: fields
                .take_string("context")?
                .unwrap_or_else(|| context.directory.to_string_lossy().into_owned()),
            dockerfile: fields.take_string("dockerfile")?,
            inline: fields.take_string("dockerfile_inline")?,
            arguments: arguments
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?)))
                .collect_map(),
            labels: fields.take_string_map("labels")?,
            target: fields.take_string("target")?,
            network: fields.take_string("network")?,
            hosts: fields.take_strings("extra_hosts")?,
            tags: fields.take_strings("tags")?,
            no_cache: fields.take_bool_or_false("no_cache")?,
            pull: fields.take_bool_or_false("pull")?,
            platform: platforms.into_iter().next(),
            secrets: parse_build_secrets(&mut fields, context)?,
            contexts: fields.take_string_map("additional_contexts")?,
        };

        let of_services = build
            .contexts
            .values()
            .filter_map(|text| text.strip_prefix(SERVICE_CONTEXT_PREFIX));
        for name in of_services {
            if !context.services.contains(name) {
                let message = format!("{}.additional_contexts: there is no service {name:?}", fields.path);
                return Err(fields.location.error(message));
            }
        }
        Ok(Some(build))
    }
}

fn parse_build_secrets(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<Vec<BuildSecret>> {
    let path = format!("{}.secrets", fields.path);
    let secret = |item: Node| {
        let source = item
            .as_text()
            .or_else(|| item.get("source")?.as_text())
            .unwrap_or_default();
        let id = item.get("target").and_then(Node::as_text).unwrap_or(source);
        let definition = context.secrets.get(source);
        context.spend_text(definition.map_or(0, ConfigOrSecret::text_bytes), &item.location)?;
        let text = match definition.map(|secret| &secret.source) {
            Some(ConfigOrSecretSource::File(file)) => BuildSecretSource::File(file.clone()),
            Some(ConfigOrSecretSource::Text(text)) => BuildSecretSource::Here(text.clone()),
            Some(ConfigOrSecretSource::Missing(why)) => return Err(item.error(format!("{path}: {source:?}: {why}"))),
            Some(ConfigOrSecretSource::External) => {
                return Err(item.error(format!("{path}: {source:?}: {EXTERNAL_NEEDS_STACK}")));
            }
            None => {
                let message = format!("{path}: there is no {source:?} in the top-level secrets");
                return Err(item.error(message));
            }
        };
        Ok(BuildSecret {
            id: id.to_owned(),
            text,
        })
    };
    fields.take_list("secrets")?.into_iter().map(secret).collect()
}

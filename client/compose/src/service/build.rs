//! `build`: from which folder the image of a service is made, and how.

use std::collections::BTreeMap;

use crate::error::Result;
use crate::fields::Fields;
use crate::project::{Content, Context};
use crate::tree::Node;

/// How an image is built.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct Build {
    /// The folder, as a whole path.
    pub context: String,
    /// The Dockerfile, from the folder; the usual one unless given.
    pub dockerfile: Option<String>,
    /// The text of a Dockerfile, in the place of a file.
    pub inline: Option<String>,
    /// Values of `ARG`.
    pub arguments: BTreeMap<String, String>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// The stage that is wanted.
    pub target: Option<String>,
    /// The network of the commands.
    pub network: Option<String>,
    /// Hosts that they know, `NAME:IP`.
    pub hosts: Vec<String>,
    /// Further names of the image.
    pub tags: Vec<String>,
    /// Every step is done anew.
    pub no_cache: bool,
    /// Registries are asked for images that are here.
    pub pull: bool,
    /// For which platform.
    pub platform: Option<String>,
    /// What `RUN --mount=type=secret` finds.
    pub secrets: Vec<BuildSecret>,
    /// Further folders and images by name: a whole path, `docker-image://IMAGE` or `service:NAME`.
    pub contexts: BTreeMap<String, String>,
}

/// A text that a build may read and no layer keeps.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct BuildSecret {
    /// Its name in the Dockerfile.
    pub id: String,
    /// What is in it.
    pub text: BuildSecretSource,
}

/// Where the text of such a secret comes from.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub enum BuildSecretSource {
    /// A file, by its whole path.
    File(String),
    /// The text itself, out of a variable or the compose file.
    Here(String),
}

/// What begins a context that is the image of another service.
pub const SERVICE_CONTEXT_PREFIX: &str = "service:";

/// Keys that mean something and are not served.
const UNSUPPORTED_KEYS: [(&str, &str); 7] = [
    ("ssh", "keys of ssh (ssh)"),
    ("privileged", "commands with all rights (privileged)"),
    ("entitlements", "rights of commands (entitlements)"),
    ("shm_size", "a size of /dev/shm (shm_size)"),
    ("ulimits", "limits of commands (ulimits)"),
    ("isolation", "isolation of Windows (isolation)"),
    ("sbom", "lists of contents (sbom)"),
];

impl Build {
    pub(super) fn read(service: &mut Fields<'_>, context: &Context<'_>) -> Result<Option<Self>> {
        let Some(mut fields) = service.mapping("build")? else {
            return Ok(None);
        };
        fields.reject_unsupported(&UNSUPPORTED_KEYS)?;
        // They only make a build faster where it has no cache.
        for cache in ["cache_from", "cache_to", "provenance"] {
            fields.take(cache);
        }
        let platforms = fields.strings("platforms")?;
        if platforms.len() > 1 {
            return Err(fields.location.error(format!(
                "{}: not supported: several platforms at once",
                fields.path
            )));
        }
        let lookup = |name: &str| context.file_vars.get(context.environment, name);
        let arguments = fields.pairs("args")?.into_iter();
        let build = Self {
            context: fields
                .text("context")?
                .unwrap_or_else(|| context.directory.to_string_lossy().into_owned()),
            dockerfile: fields.text("dockerfile")?,
            inline: fields.text("dockerfile_inline")?,
            // A name alone has the value that it has here.
            arguments: arguments
                .filter_map(|(name, value)| Some((value.or_else(|| lookup(&name))?, name)))
                .map(|(value, name)| (name, value))
                .collect(),
            labels: fields.string_map("labels")?,
            target: fields.text("target")?,
            network: fields.text("network")?,
            hosts: fields.strings("extra_hosts")?,
            tags: fields.strings("tags")?,
            no_cache: fields.flag("no_cache")?,
            pull: fields.flag("pull")?,
            platform: platforms.into_iter().next(),
            secrets: secrets(&mut fields, context)?,
            contexts: fields.string_map("additional_contexts")?,
        };
        let of_services = build
            .contexts
            .values()
            .filter_map(|text| text.strip_prefix(SERVICE_CONTEXT_PREFIX));
        for name in of_services {
            if !context.services.contains(name) {
                let message = format!(
                    "{}.additional_contexts: there is no service {name:?}",
                    fields.path
                );
                return Err(fields.location.error(message));
            }
        }
        fields.finish();
        Ok(Some(build))
    }
}

fn secrets(fields: &mut Fields<'_>, context: &Context<'_>) -> Result<Vec<BuildSecret>> {
    let path = format!("{}.secrets", fields.path);
    let secret = |item: Node| {
        let source = item
            .as_text()
            .or_else(|| item.get("source")?.as_text())
            .unwrap_or_default();
        let id = item.get("target").and_then(Node::as_text).unwrap_or(source);
        let text = match context.secrets.get(source) {
            Some(Content::File(file)) => BuildSecretSource::File(file.clone()),
            Some(Content::Text(text)) => BuildSecretSource::Here(text.clone()),
            Some(Content::Missing(why)) => return Err(item.error(format!("{path}: {source:?}: {why}"))),
            None => {
                let message = format!("{path}: there is no {source:?} under secrets: at the top");
                return Err(item.error(message));
            }
        };
        Ok(BuildSecret {
            id: id.to_owned(),
            text,
        })
    };
    fields.list("secrets")?.into_iter().map(secret).collect()
}

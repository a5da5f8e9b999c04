//! The top-level definitions that services refer to: networks, volumes, configs and secrets.

use std::collections::BTreeMap;

use berth_wire::docker::{NetworkCreate, VolumeCreate};

/// The network for services that specify none.
pub(crate) const DEFAULT_NETWORK: &str = "default";

/// A network of a project.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Network {
    /// The network is managed outside the project, which never creates or removes it.
    pub external: bool,
    /// The Engine API request that creates the network, under its full name rather than its key in the Compose file.
    pub create: NetworkCreate,
}

/// A volume of a project.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Volume {
    /// The volume is managed outside the project, which never creates or removes it.
    pub external: bool,
    /// The Engine API request that creates the volume, under its full name rather than its key in the Compose file.
    pub create: VolumeCreate,
}

impl Volume {
    /// The host path of a volume with `o: bind`.
    pub(crate) fn bound_directory(&self) -> Option<&String> {
        berth_wire::binds::bound_directory(&self.create.driver_opts)
    }
}

/// A config or secret of a project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigOrSecret {
    /// `configs` or `secrets`: its section in a Compose file, and its route in the Engine API.
    pub section: &'static str,
    /// Its name in a cluster.
    pub name: String,
    /// Its labels in a cluster.
    pub labels: BTreeMap<String, String>,
    /// Where its content comes from.
    pub source: ConfigOrSecretSource,
}

impl ConfigOrSecret {
    /// About how much memory a copy takes.
    pub(crate) fn text_bytes(&self) -> usize {
        let source = match &self.source {
            ConfigOrSecretSource::File(text)
            | ConfigOrSecretSource::Text(text)
            | ConfigOrSecretSource::Missing(text) => text.len(),
            ConfigOrSecretSource::External => 0,
        };
        let labels: usize = self.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.name.len() + labels + source
    }
}

/// The source of a config or secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigOrSecretSource {
    /// The file at this absolute path.
    File(String),
    /// This text, from the Compose file or a variable.
    Text(String),
    /// The cluster has it, and the project never creates or removes it.
    External,
    /// The config's or secret's content is unavailable; the string says why.
    Missing(String),
}

/// Why neither a plain container nor a build can use an external config or secret.
pub(crate) const EXTERNAL_NEEDS_STACK: &str = "it is external, so only the tasks of a stack can read it";

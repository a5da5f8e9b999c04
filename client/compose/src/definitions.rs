//! The top-level definitions that services refer to: networks, volumes, configs and secrets.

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

/// The source of a config or secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConfigOrSecretSource {
    File(String),
    Text(String),
    /// The config's or secret's content is unavailable; the string says why.
    Missing(String),
}

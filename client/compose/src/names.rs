//! Names and labels, which are docker-compose's: by them each finds what the other has made, and nothing else is kept anywhere.

use std::collections::BTreeMap;

/// The project that something belongs to.
pub const PROJECT: &str = "com.docker.compose.project";
/// The service of a container.
pub const SERVICE: &str = "com.docker.compose.service";
/// Which one of its service a container is, from 1 on.
pub const NUMBER: &str = "com.docker.compose.container-number";
/// The host of a container, in lists of a cluster socket.
pub(crate) const HOST: &str = "berth.host";
/// `True` for a container that `run` made.
pub const ONE_OFF: &str = "com.docker.compose.oneoff";
/// What a container was made of.
pub const HASH: &str = "com.docker.compose.config-hash";
/// The id of its image.
pub const IMAGE: &str = "com.docker.compose.image";
/// Services that it needs, as `NAME:CONDITION:RESTART,…`.
pub const DEPENDS_ON: &str = "com.docker.compose.depends_on";
/// Where relative paths began.
pub const DIRECTORY: &str = "com.docker.compose.project.working_dir";
/// Its files, separated by commas.
pub const FILES: &str = "com.docker.compose.project.config_files";
/// What one container of `run` is told from the others by.
pub const SLUG: &str = "com.docker.compose.slug";
/// The name of a network in the files.
const NETWORK: &str = "com.docker.compose.network";
/// The name of a volume in the files.
const VOLUME: &str = "com.docker.compose.volume";
/// Who made it.
const VERSION: &str = "com.docker.compose.version";

/// docker-compose reads the version of what it finds and refuses some early ones; this is the generation of these labels.
const COMPOSE_VERSION: &str = "2.0.0";

fn labels<const N: usize>(pairs: [(&str, &str); N]) -> BTreeMap<String, String> {
    let all = pairs.into_iter().chain([(VERSION, COMPOSE_VERSION)]);
    all.map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

pub(crate) fn network_labels(project: &str, key: &str) -> BTreeMap<String, String> {
    labels([(PROJECT, project), (NETWORK, key)])
}

pub(crate) fn volume_labels(project: &str, key: &str) -> BTreeMap<String, String> {
    labels([(PROJECT, project), (VOLUME, key)])
}

pub(crate) fn container_labels(project: &str, service: &str) -> BTreeMap<String, String> {
    labels([(PROJECT, project), (SERVICE, service), (ONE_OFF, "False")])
}

/// What stands between the parts of a name.
pub(crate) const SEPARATOR: char = '-';

/// The same of docker-compose in Python, which `--compatibility` asks for.
pub(crate) const LEGACY_SEPARATOR: char = '_';

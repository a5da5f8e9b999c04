//! Recognizes the database servers that must have their files to themselves.
//!
//! Apps share volumes on purpose, and no setting tells them from a database. So only a known server is evidence enough
//! to stop a command.

use std::path::Path;

use berth_wire::docker::{ContainerConfig, ContainerSummary, HostConfig, ImageConfig, MountPoint, Words};
use berth_wire::host_paths::holds_files;

use crate::mounts::split_bind;

/// Servers that use the same files, as a fork does with its original.
#[derive(Debug, PartialEq, Eq)]
struct Family {
    programs: &'static [&'static str],
    /// The images that start one of the programs if their command has only options.
    images: &'static [&'static str],
    /// Where those images keep the data.
    directory: &'static str,
}

static FAMILIES: [Family; 4] = [
    Family {
        programs: &["postgres"],
        images: &["postgres", "postgis", "pgvector", "timescaledb"],
        directory: "/var/lib/postgresql/data",
    },
    Family {
        programs: &["mysqld", "mariadbd"],
        images: &["mysql", "mariadb"],
        directory: "/var/lib/mysql",
    },
    Family {
        programs: &["mongod"],
        images: &["mongo"],
        directory: "/data/db",
    },
    Family {
        programs: &["redis-server", "valkey-server"],
        images: &["redis", "valkey"],
        directory: "/data",
    },
];

/// The script through which their images start them.
const ENTRYPOINT: &str = "docker-entrypoint.sh";

/// The options with which two servers can keep apart in one volume.
const PATH_OPTIONS: [&str; 5] = ["-D", "--datadir", "--dbpath", "--dir", "--dbfilename"];

/// A server's command. Two equal ones use the same files of a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Database {
    family: &'static Family,
    /// The values of its [`PATH_OPTIONS`].
    paths: Vec<String>,
}

impl Database {
    /// The server that a container runs, if any.
    pub(super) fn of_container(container: &ContainerSummary) -> Option<Self> {
        Self::parse(&container.image, &container.command)
    }

    /// The server that a new container would run, if any. `defaults` is `None` if the image is still missing.
    pub(super) fn of_config(config: &ContainerConfig, image: &str, defaults: Option<&ImageConfig>) -> Option<Self> {
        // An entrypoint of its own also discards the image's command.
        let defaults = defaults.filter(|_| config.entrypoint.is_none());
        let entrypoint = config.entrypoint.as_ref().or_else(|| defaults?.entrypoint.as_ref());
        let command = config.cmd.as_ref().or_else(|| defaults?.cmd.as_ref());

        let lists = entrypoint.into_iter().chain(command);
        let words = Vec::from_iter(lists.flat_map(|Words(words)| words).map(String::as_str));
        Self::parse(image, &words.join(" "))
    }

    /// Whether `container` is the same server, and a new one with `env` and `host` would have its data directory.
    /// Other mounts, such as a script or a volume for dumps, can be shared.
    pub(super) fn shares_data(&self, env: &[String], host: &HostConfig, container: &ContainerSummary) -> bool {
        if Self::of_container(container).as_ref() != Some(self) {
            return false;
        }

        let from_env = env.iter().filter_map(|line| line.strip_prefix("PGDATA="));
        let mut chosen = self.paths.iter().map(String::as_str).chain(from_env);
        let directory = chosen.find(|path| path.starts_with('/'));
        let directory = Path::new(directory.unwrap_or(self.family.directory));

        let mounts = container.mounts.iter();
        let around = mounts.filter(|mount| directory.starts_with(&mount.destination));
        let innermost = around.max_by_key(|mount| mount.destination.len());
        innermost.is_some_and(|mount| source_in_common(host, mount).is_some())
    }

    fn parse(image: &str, command: &str) -> Option<Self> {
        let words = Vec::from_iter(command.split([' ', '=', '\'']).filter(|word| !word.is_empty()));
        let entrypoint = words.iter().position(|word| file_name(word) == ENTRYPOINT);
        let words = &words[entrypoint.map_or(0, |index| index + 1)..];

        let first = words.first()?;
        let family = FAMILIES.iter().find(|family| {
            if first.starts_with('-') {
                family.images.contains(&base_name(image))
            } else {
                family.programs.contains(&file_name(first))
            }
        })?;

        let paths = words.windows(2).filter(|pair| PATH_OPTIONS.contains(&pair[0]));
        let paths = paths.map(|pair| pair[1].to_owned()).collect();
        Some(Self { family, paths })
    }
}

/// Whether these variables choose a server's directory. A list of containers does not show them, so they cannot be
/// compared.
pub(super) fn chooses_directory(env: &[String]) -> bool {
    env.iter().any(|line| line.starts_with("PGDATA="))
}

fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// An image's name without registry, path, tag and digest.
pub(super) fn base_name(image: &str) -> &str {
    let name = file_name(image);
    name.split_once([':', '@']).map_or(name, |(name, _)| name)
}

/// A volume or host path that `container` and a new one with `host` would both write at the same target.
pub(super) fn common_source<'a>(host: &HostConfig, container: &'a ContainerSummary) -> Option<&'a String> {
    container.mounts.iter().find_map(|old| source_in_common(host, old))
}

/// The source of `old`, if a new container with `host` would have it at the same target, and both could write it.
fn source_in_common<'a>(host: &HostConfig, old: &'a MountPoint) -> Option<&'a String> {
    let source = match old.kind.as_str() {
        "volume" => &old.name,
        "bind" if holds_files(&old.source) => &old.source,
        _ => return None,
    };

    let binds = host.binds.iter().flatten().filter_map(|text| split_bind(text));
    let mounts = host.mounts.iter().flatten();
    let mounts = mounts.map(|mount| (mount.source.as_str(), mount.target.as_str(), mount.read_only));
    let is_read_only = false;
    let same = (source.as_str(), old.destination.as_str(), is_read_only);
    (old.rw && binds.chain(mounts).any(|new| new == same)).then_some(source)
}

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

    /// Where it keeps its data, unless a configuration file says otherwise. A container's variables override its image's.
    pub(super) fn directory<'a>(&'a self, env: &'a [String], defaults: Option<&'a ImageConfig>) -> &'a Path {
        let of_image = defaults.into_iter().flat_map(|defaults| &defaults.env);
        let from_env = env
            .iter()
            .chain(of_image)
            .filter_map(|line| line.strip_prefix("PGDATA="));
        let mut chosen = self.paths.iter().map(String::as_str).chain(from_env);
        Path::new(
            chosen
                .find(|path| path.starts_with('/'))
                .unwrap_or(self.family.directory),
        )
    }

    /// Whether its image chooses an unusual directory. PostgreSQL's has one for each version from 18 on.
    pub(super) fn has_directory_of_image(&self, defaults: Option<&ImageConfig>) -> bool {
        self.paths.is_empty() && self.directory(&[], defaults) != Path::new(self.family.directory)
    }

    /// The volume or host path with `directory`, if `container` is the same server, and a new one with `host` would
    /// have it too. Other mounts, such as a script or a volume for dumps, can be shared.
    pub(super) fn shared_data<'a>(
        &self,
        directory: &Path,
        host: &HostConfig,
        container: &'a ContainerSummary,
    ) -> Option<&'a String> {
        if Self::of_container(container).as_ref() != Some(self) {
            return None;
        }

        let mounts = container.mounts.iter();
        let around = mounts.filter(|mount| directory.starts_with(&mount.destination));
        let innermost = around.max_by_key(|mount| mount.destination.len())?;
        source_in_common(host, innermost)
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

/// Whether `command` is a server's program, without any argument such as `--version`.
pub(super) fn is_bare_server(command: &[String]) -> bool {
    let is_server = |word: &str| FAMILIES.iter().any(|family| family.programs.contains(&file_name(word)));
    matches!(command, [program] if is_server(program))
}

fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// An image's name without registry, path, tag and digest.
pub(super) fn base_name(image: &str) -> &str {
    let name = file_name(image);
    name.split_once([':', '@']).map_or(name, |(name, _)| name)
}

/// A volume or host path that `container` and a new one with `host` would both write at the same target. Volumes
/// come first, since a bind mostly has an app's code.
pub(super) fn common_source<'a>(host: &HostConfig, container: &'a ContainerSummary) -> Option<&'a String> {
    let sources = container.mounts.iter().filter_map(|old| source_in_common(host, old));
    sources.min_by_key(|source| source.starts_with('/'))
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

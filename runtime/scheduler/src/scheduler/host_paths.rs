//! Keeps the containers of a Compose project with the host paths that they share. Unlike a bridge network, an
//! overlay would let them spread, and see an empty directory.

use std::collections::BTreeMap;
use std::path::Path;

use crate::documents::Request;
use crate::host_selection::{HostCheck, PlacementQuery, meets_constraints};
use crate::state::State;

/// The labels that identify a Compose container, from the widest to the narrowest.
const IDENTITY_LABELS: [&str; 3] = [
    "com.docker.compose.project",
    "com.docker.compose.service",
    "com.docker.compose.container-number",
];
/// Paths that describe a host and hold no project's files.
const SYSTEM_PATHS: [&str; 11] = [
    "/dev",
    "/proc",
    "/sys",
    "/run/docker.sock",
    "/var/run/docker.sock",
    "/run/berth",
    "/etc/timezone",
    "/etc/localtime",
    "/etc/ssl/certs",
    "/usr/share/zoneinfo",
    "/lib/modules",
];

/// A bind mount of an existing container.
struct PathUse<'a> {
    host: &'a str,
    path: &'a str,
    /// How many leading [`IDENTITY_LABELS`] the container shares with the new one.
    shared_labels: usize,
}

/// Adds a filter for each path of `request` that its project already uses on a host that meets its constraints.
/// `placed` has the other containers that were requested with host paths, with their hosts.
pub(super) fn follow_host_paths<'a>(
    query: &mut PlacementQuery<'a>,
    state: &'a State,
    request: &'a Request,
    placed: impl Iterator<Item = (&'a Request, &'a str)>,
) {
    if !request.host_paths.iter().any(|path| holds_files(path)) {
        return;
    }
    let mut uses = project_uses(state, request, placed);
    uses.retain(|used| holds_files(used.path) && meets_constraints(state, used.host, request));
    for path in request.host_paths.iter().filter(|path| holds_files(path)) {
        let overlapping = uses
            .iter()
            .filter(|used| Path::new(path).starts_with(used.path) || Path::new(used.path).starts_with(path));
        let closest = overlapping.clone().map(|used| used.shared_labels).max();
        let mut hosts_by_path: BTreeMap<&Path, Vec<&str>> = BTreeMap::new();
        for used in overlapping.filter(|used| Some(used.shared_labels) == closest) {
            hosts_by_path.entry(Path::new(used.path)).or_default().push(used.host);
        }
        for (path, hosts) in hosts_by_path {
            let (path, name) = (path.display(), state.host_name(hosts[0]));
            let description =
                format!("the project has {path} on {name} (run Compose there, or add constraint:node=={name})");
            query.filters.push(HostCheck::OneOf(description, hosts));
        }
    }
    // A later service may need several of the project's paths.
    let hosts = uses.iter().map(|used| used.host).collect();
    query
        .preferences
        .push(HostCheck::OneOf("has the project's host paths".to_owned(), hosts));
}

fn project_uses<'a>(
    state: &'a State,
    request: &'a Request,
    placed: impl Iterator<Item = (&'a Request, &'a str)>,
) -> Vec<PathUse<'a>> {
    let identity = |request: &'a Request| IDENTITY_LABELS.map(|label| request.create["Labels"][label].as_str());
    let own = identity(request);
    let mut uses = Vec::new();
    let mut add = |host: &'a str, other: [Option<&str>; 3], path: &'a str| {
        let shared_labels = own
            .iter()
            .zip(other)
            .take_while(|(own, other)| own.is_some() && *own == other)
            .count();
        uses.extend((shared_labels > 0).then_some(PathUse {
            host,
            path,
            shared_labels,
        }));
    };
    for (other, host) in placed {
        for path in &other.host_paths {
            add(host, identity(other), path);
        }
    }
    // Containers that were created at a host's own socket, or while the network was off.
    for host in state.hosts.keys() {
        for listed in state.containers_listed_on(host) {
            for mount in listed.mounts.iter().filter(|mount| mount.kind == "bind") {
                add(
                    host,
                    IDENTITY_LABELS.map(|label| listed.labels.get(label).map(String::as_str)),
                    &mount.source,
                );
            }
        }
    }
    uses
}

fn holds_files(path: &str) -> bool {
    let path = Path::new(path);
    path.starts_with("/dev/shm")
        || !SYSTEM_PATHS
            .iter()
            .any(|system| path.starts_with(system) || Path::new(system).starts_with(path))
}

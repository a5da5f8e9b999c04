//! Keeps the containers of a Compose project with the host paths that they share. Unlike a bridge network, an
//! overlay would let them spread, and see an empty directory.

use std::collections::BTreeMap;
use std::path::Path;

use berth_wire::host_paths::holds_files;
use berth_wire::ids::HostId;

use crate::causes::Requirement;
use crate::containers::host_selection::{HostCheck, PlacementQuery, meets_constraints};
use crate::schema::{Request, State};

/// The labels that identify a Compose container, from the widest to the narrowest.
const IDENTITY_LABELS: [&str; 3] = [
    "com.docker.compose.project",
    "com.docker.compose.service",
    "com.docker.compose.container-number",
];

/// A bind mount of an existing container.
struct PathUse<'a> {
    host: &'a HostId,
    path: &'a str,
    /// How many leading [`IDENTITY_LABELS`] the container shares with the new one.
    shared_labels: usize,
}

/// Adds a filter for the paths of `request` that its project already uses on a host that meets its constraints.
/// `placed` has the other containers that were requested with host paths, with their hosts.
pub(super) fn follow_host_paths<'a>(
    query: &mut PlacementQuery<'a>,
    state: &'a State,
    request: &'a Request,
    placed: impl Iterator<Item = (&'a Request, &'a HostId)>,
) {
    if !request.host_paths.iter().any(|path| holds_files(path)) {
        return;
    }

    let mut uses = project_uses(state, request, placed);
    uses.retain(|used| holds_files(used.path) && meets_constraints(state, used.host, request));
    let paths = request.host_paths.iter().filter(|path| holds_files(path));
    let needed: Vec<_> = paths.flat_map(|path| locate_files(Path::new(path), &uses)).collect();
    query.filters.extend(require_all_paths(state, &needed));

    // A later service may need several of the project's paths.
    let hosts = uses.iter().map(|used| used.host).collect();
    query
        .preferences
        .push(HostCheck::OneOf(Requirement::HasProjectPaths, hosts));
}

/// The filter for the hosts that have all `needed` paths, each of which comes with its hosts; `None` without paths.
fn require_all_paths<'a>(state: &'a State, needed: &[(&'a Path, Vec<&'a HostId>)]) -> Option<HostCheck<'a>> {
    let (_, hosts_of_first) = needed.first()?;
    let mut hosts = hosts_of_first.clone();
    hosts.retain(|host| needed.iter().all(|(_, hosts_of_path)| hosts_of_path.contains(host)));

    let common_host = hosts.first().map(|host| state.host_name(host));
    let locations = needed.iter().map(|(path, hosts_of_path)| {
        let host = common_host.unwrap_or_else(|| state.host_name(hosts_of_path[0]));
        (*path, host)
    });
    Some(HostCheck::HostPaths {
        locations: locations.collect(),
        common_host,
        hosts,
    })
}

/// The used paths that hold the files of `path`, each with its hosts. The closest relative that mounts all of `path`
/// overrides more distant ones, so that a recreated container stays where it was.
fn locate_files<'a>(path: &Path, uses: &[PathUse<'a>]) -> BTreeMap<&'a Path, Vec<&'a HostId>> {
    let covering = uses.iter().filter(|used| path.starts_with(used.path));
    let cover = covering.map(|used| (used.shared_labels, Path::new(used.path))).max();
    let (closest, parent) = cover.unwrap_or((0, path));

    let mut hosts_by_path: BTreeMap<&Path, Vec<&HostId>> = BTreeMap::new();
    for used in uses.iter().filter(|used| used.shared_labels >= closest) {
        let location = Path::new(used.path);
        let overrides =
            |other: &PathUse<'_>| other.shared_labels > used.shared_labels && location == Path::new(other.path);
        if (location == parent || location.starts_with(path)) && !uses.iter().any(overrides) {
            hosts_by_path.entry(location).or_default().push(used.host);
        }
    }
    hosts_by_path
}

/// The bind mounts of all containers in the Compose project of `request`. `placed` has the containers that the
/// scheduler has placed, with their hosts.
fn project_uses<'a>(
    state: &'a State,
    request: &'a Request,
    placed: impl Iterator<Item = (&'a Request, &'a HostId)>,
) -> Vec<PathUse<'a>> {
    let identity = |request: &'a Request| IDENTITY_LABELS.map(|label| request.label(label));
    let wanted = identity(request);
    let mut uses = Vec::new();
    let mut add = |host: &'a HostId, labels: [Option<&str>; 3], path: &'a str| {
        let pairs = wanted.iter().zip(labels);
        let shared_labels = pairs
            .take_while(|(wanted, label)| wanted.is_some() && *wanted == label)
            .count();
        // A container that shares not even the first label belongs to another project.
        if shared_labels > 0 {
            uses.push(PathUse {
                host,
                path,
                shared_labels,
            });
        }
    };

    for (other, host) in placed {
        for path in &other.host_paths {
            add(host, identity(other), path);
        }
    }

    // The hosts' own lists add the containers that were created directly on a host's engine, or while the cluster
    // network was off.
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

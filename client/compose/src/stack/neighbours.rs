//! The service label that keeps a name for the project while its service is not yet created, or is removed. It lists
//! the other services' names as `NETWORK/NAME`, and only a service that can meet other projects has it.

use std::collections::BTreeSet;

use berth_wire::labels::NEIGHBOURS_LABEL;

use super::status::StackService;
use crate::project::Project;
use crate::service::Service;

/// The value that the files ask for.
pub(super) fn wanted(project: &Project, service: &Service) -> String {
    if !service.networks.iter().any(|(key, _)| project.is_shared_network(key)) {
        return String::new();
    }
    let mut entries = BTreeSet::new();
    for other in project.services.values().filter(|other| other.name != service.name) {
        for (key, settings) in &other.networks {
            let is_common = service.networks.iter().any(|(own, _)| own == key);
            if let Some(network) = project.networks.get(key).filter(|_| is_common) {
                // The aliases of an inactive profile are unknown, so they would seem to have left the files.
                let aliases = settings.aliases.iter().flatten().filter(|_| !other.has_profiles);
                entries.extend(
                    aliases
                        .chain([&other.name])
                        .map(|name| format!("{}/{name}", network.create.name)),
                );
            }
        }
    }
    Vec::from_iter(entries).join(",")
}

/// The value to compare with the stored spec. Further names are no reason for an update, which would run a job again.
/// A name that has left the files is one, since another project may serve it now.
pub(super) fn planned(project: &Project, service: &Service, stored: Option<&StackService>) -> String {
    let wanted = wanted(project, service);
    let is_valid = |entry: &str| {
        wanted.split(',').any(|one| one == entry)
            || entry
                .split_once('/')
                .is_some_and(|(_, name)| project.disabled_services.contains(name))
    };
    let label = stored.map(|stored| stored.label(NEIGHBOURS_LABEL));
    let kept = label.filter(|label| label.split_terminator(',').all(is_valid));
    kept.map_or(wanted, str::to_owned)
}

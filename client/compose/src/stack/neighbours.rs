//! The service label that keeps a name for the project while its service is not yet created, or is removed. It lists
//! the other services' names as `NETWORK/NAME`, and only a service that can meet other projects has it.

use std::collections::BTreeSet;

use berth_wire::labels::NEIGHBOURS_LABEL;

use super::status::StackService;
use crate::project::Project;
use crate::service::Service;

/// The value that the files ask for.
pub(super) fn wanted(project: &Project, service: &Service) -> String {
    let neighbours = project.neighbours(service).into_iter();
    let entries: BTreeSet<String> = neighbours.map(|(network, name)| format!("{network}/{name}")).collect();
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

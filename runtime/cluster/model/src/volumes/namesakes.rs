//! Keeps a host's own socket from giving a project a second database beside the one that the cluster runs.

use berth_wire::ids::HostId;

use crate::causes::VolumeCause;
use crate::schema::data::CopyStatus;
use crate::schema::{CommandError, State};

/// Checks a Compose container of `project` that a client creates directly on the engine of `host`, not through the
/// cluster socket, and that mounts the volume `name`.
///
/// # Errors
///
/// A conflict if it would write the volume beside a service of that project, or get a new empty volume while the one
/// that was deployed through the cluster is on another host.
pub fn check_local_user(
    state: &State,
    host: &HostId,
    project: &str,
    name: &str,
    is_writable: bool,
) -> Result<(), CommandError> {
    let services = Vec::from_iter(state.services.live().filter(|service| {
        let revision = state.services.revision(&service.current.revision);
        service.compose_project() == Some(project)
            && !service.current.settings.is_stateless
            && revision.is_some_and(|revision| revision.spec.volumes.contains(name))
    }));

    let key_prefix = format!("{project}/");
    let mut deployed_copies = state.copies_of(name);
    deployed_copies.retain(|copy| {
        let Some(users) = copy.users.filter(|_| copy.status != CopyStatus::Superseded) else {
            return false;
        };
        // Placed containers on `host` itself do not count: Compose sees them and replaces them.
        let mut containers = users.containers.iter().filter(|key| key.starts_with(&key_prefix));
        let has_container = copy.host != host && containers.any(|key| state.has_container_on(copy.host, key));
        has_container || services.iter().any(|service| users.users.contains_key(&service.name))
    });

    let is_here = deployed_copies.iter().any(|copy| copy.host == host);
    let elsewhere = deployed_copies.first().filter(|_| !is_here);
    let is_second_writer = is_writable && services.iter().any(|service| !service.is_leaving());
    if elsewhere.is_none() && !is_second_writer {
        return Ok(());
    }

    Err(CommandError::conflict(VolumeCause::DeployedInCluster {
        project: project.into(),
        volume: name.into(),
        holder: elsewhere.map(|copy| state.host_name(copy.host).into()),
    }))
}

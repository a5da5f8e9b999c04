//! Refuses the binds of Docker's data directory that would give a task an empty directory.

use std::path::Path;

use berth_scheduler::Feature;
use berth_scheduler::services::parse::ParsedSpec;
use berth_wire::docker::Mount;
use berth_wire::host_paths::{docker_data_error, docker_data_subpath, shows_engine_data};

use crate::cluster::JoinedHost;
use crate::error::ClusterError;

/// Checks the binds that a spec adds to its service. This host's paths stand for those of all hosts.
pub(super) async fn check_binds(joined: &JoinedHost, parsed: &ParsedSpec) -> Result<(), ClusterError> {
    let view = joined.store.snapshot();
    let is_deployed = |mount: &Mount| {
        let service = view.services.live().find(|service| service.name == parsed.name);
        service.is_some_and(|service| {
            service
                .value
                .container()
                .mounts
                .iter()
                .any(|old| old.source == mount.source)
        })
    };
    let has_older_host = Feature::Projects.hosts_without(&view).next().is_some();
    for mount in &parsed.task.template.container_spec.mounts {
        let source = Path::new(&mount.source);
        if docker_data_subpath(source).is_none()
            || shows_engine_data(source, mount.read_only) && !has_older_host
            || is_deployed(mount)
            || source.exists()
        {
            continue;
        }
        let volumes = joined.agent.engine_slot.wait().await.volumes_dir();
        if let Some(message) = volumes
            .parent()
            .and_then(|data_dir| docker_data_error(source, data_dir))
        {
            return Err(ClusterError::bad_request(message));
        }
    }
    Ok(())
}

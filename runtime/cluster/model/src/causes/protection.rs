//! Words what a project's protection refuses.

use berth_wire::remedy::{unprotect, unprotect_outside_cluster};

causes! {
    /// Why a request about a protected project is refused.
    ProtectionCause {
        VolumeProtected { volume: String, project: String } => (
            "volume {volume}: project {project} is protected. To give up its data, first run: {}", unprotect(project)
        ),
        VolumeStillProtected { volume: String, project: String, host_name: String } => (
            "volume {volume}: project {project} is protected, as it was when {host_name} left its cluster. To give up \
             its data, first run: {}",
            unprotect_outside_cluster(project).on_host(host_name)
        ),
        LastServiceProtected { service_name: String, project: String } => (
            "service {service_name} is the last one of project {project}, which is protected. To remove it, first run: \
             {}",
            unprotect(project)
        ),
        ServicesProtected { project: String } => (
            "the host stays in its cluster: project {project} is protected. To discard its services, first run: {}",
            unprotect(project)
        ),
        InvalidProject { name: String } => ("{name:?} is not the name of a project"),
        TooManyProtected { limit: usize } => ("a cluster has at most {limit} protected projects"),
    }
}

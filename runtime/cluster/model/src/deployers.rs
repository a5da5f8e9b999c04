//! What a grant for some projects may run and see ([why](../../../../docs/adr/0058-a-deployer-is-not-root.md)).
//!
//! ```text
//!   up, rollback ─► a task's create request ─┐   privileges.rs   what it gets of its host
//!   run ─────────────────────────────────────┼─► container.rs    what it shares with other projects
//!   a build's steps ─────────────────────────┘
//! ```

mod claims;
mod container;
mod deploy;
mod labels;
mod one_off;
mod ports;
mod privileges;
mod refusal;
mod resources;
mod sight;
#[cfg(test)]
mod tests;

use berth_wire::docker::VolumeResource;
use berth_wire::grants::GrantScope;
use berth_wire::network::owner::project_of;

pub use self::claims::{check_adoption, check_unclaimed};
pub use self::deploy::{Admitted, has_new_volumes};
pub use self::privileges::{check_privileges, check_process};
pub use self::refusal::Refusal;
pub use self::resources::confine_binds;
pub use self::sight::{
    conceal, deployed_image, has_image, narrow_problems, project_of_container, sees_container, sees_host_path,
    sees_network, sees_volume,
};
use crate::schema::State;
use crate::services::Service;

/// A deployer at work on one of its projects.
#[derive(Debug, Clone, Copy)]
pub struct Deployer<'a> {
    /// The cluster.
    pub state: &'a State,
    /// What its grant lists.
    pub scope: &'a GrantScope,
    /// The project, which is among those.
    pub project: &'a str,
    /// The volumes of all hosts. It may be empty unless the request [has new volumes](has_new_volumes).
    pub volumes: &'a [VolumeResource],
}

/// The project that a service's spec records.
#[must_use]
pub fn project_of_service(service: &Service) -> Option<&str> {
    project_of(&service.current.spec.labels)
}

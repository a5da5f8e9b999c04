//! From changed options of a container that is there to its new limits.

use berth_wire::docker::HostConfig;

use super::{limits, validation};
use crate::cgroup;
use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::spec::Limits;

/// Checks the options that can be changed: limits and the restart policy. `host` has the changed and the old ones.
///
/// # Errors
/// What is not supported, by name, and what cannot be.
pub fn resolve_update(host: &HostConfig, features: &HostFeatures) -> Result<Limits, PlanError> {
    validation::check_update(host, features)?;
    let limits = limits::resolve(host, features)?;
    cgroup::check(&limits, &features.cgroup)?;
    Ok(limits)
}

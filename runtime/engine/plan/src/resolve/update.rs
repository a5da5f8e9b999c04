//! Converts a container update request into new resource limits.

use berth_wire::docker::HostConfig;

use super::{limits, validation};
use crate::cgroup;
use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::spec::Limits;

/// Validates the options of `docker update`: resource limits and the restart policy. `host` is the
/// container's `HostConfig` with the update already applied.
///
/// # Errors
/// If an option is unsupported or invalid.
pub fn resolve_update(host: &HostConfig, features: &HostFeatures) -> Result<Limits, PlanError> {
    validation::check_update(host, features)?;
    let limits = limits::resolve_limits(host, features)?;
    cgroup::check_controllers(&limits, &features.cgroup)?;
    Ok(limits)
}

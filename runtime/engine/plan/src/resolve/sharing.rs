//! Resolves namespaces shared with the host or another container.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::docker::{CreateRequest, HostConfig};

use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::spec::{IpcMode, NamespaceMode, Network};

/// Prefix of namespace modes that reference another container.
const CONTAINER_PREFIX: &str = "container:";

/// Data about other containers that is needed to resolve a create request.
#[derive(Debug, Clone, Default)]
pub struct ResolveContext {
    /// Maps each `container:` reference in the request to a container ID.
    pub ids: BTreeMap<String, String>,
    /// The host name of the container whose network is joined.
    pub hostname: Option<String>,
    /// IDs of the containers that the request references and that run in the host's user namespace.
    pub host_users: Vec<String>,
    /// `VolumesFrom` mounts, in order. The request's own mounts take precedence at the same target.
    pub inherited: Vec<crate::spec::UserMount>,
    /// SELinux process labels, by container ID.
    pub labels: BTreeMap<String, String>,
    /// The SELinux MCS levels already used by other containers.
    pub levels: BTreeSet<String>,
}

impl ResolveContext {
    /// Resolves a container reference to its ID. An unknown reference is returned unchanged.
    fn container_id(&self, reference: &str) -> String {
        self.ids.get(reference).cloned().unwrap_or_else(|| reference.to_owned())
    }
}

/// The containers referenced by the request's network, PID and IPC modes.
#[must_use]
pub fn referenced_containers(request: &CreateRequest) -> Vec<&str> {
    let host = &request.host_config;
    [&host.network_mode, &host.pid_mode, &host.ipc_mode]
        .into_iter()
        .filter_map(|mode| mode.strip_prefix(CONTAINER_PREFIX))
        .collect()
}

/// A container's PID, IPC, UTS and network namespace modes.
#[derive(Debug)]
pub(super) struct NamespaceModes {
    pub(super) processes: NamespaceMode,
    pub(super) ipc: IpcMode,
    pub(super) host_uts: bool,
    pub(super) network_of: Option<String>,
}

/// Parses the namespace modes, resolving each `container:` reference to an ID.
pub(super) fn resolve_namespace_modes(
    request: &CreateRequest,
    context: &ResolveContext,
) -> Result<NamespaceModes, PlanError> {
    let host = &request.host_config;
    let container_id = |mode: &str| {
        mode.strip_prefix(CONTAINER_PREFIX)
            .filter(|reference| !reference.is_empty())
            .map(|reference| context.container_id(reference))
    };
    let invalid = |option, value: &str| PlanError::Mode {
        option,
        value: value.to_owned(),
    };

    let processes = match host.pid_mode.as_str() {
        "" => NamespaceMode::Own,
        "host" => NamespaceMode::Host,
        mode => NamespaceMode::Container(container_id(mode).ok_or_else(|| invalid("PID", mode))?),
    };
    let ipc = match host.ipc_mode.as_str() {
        "" | "private" => IpcMode::Private,
        "shareable" => IpcMode::Shareable,
        "none" => IpcMode::WithoutMemory,
        "host" => IpcMode::Host,
        mode => IpcMode::Container(container_id(mode).ok_or_else(|| invalid("IPC", mode))?),
    };
    let host_uts = match host.uts_mode.as_str() {
        "" => false,
        "host" => true,
        mode => return Err(invalid("UTS", mode)),
    };
    let network_of = match host.network_mode.as_str() {
        // As with Docker, this overrides every mode.
        _ if request.config.network_disabled => None,
        mode if mode.starts_with(CONTAINER_PREFIX) => Some(container_id(mode).ok_or_else(|| invalid("network", mode))?),
        _ => None,
    };

    check_conflicts(request, host_uts, network_of.is_some())?;
    Ok(NamespaceModes {
        processes,
        ipc,
        host_uts,
        network_of,
    })
}

/// Rejects options that would configure a namespace owned by the host or another container.
fn check_conflicts(request: &CreateRequest, host_uts: bool, joins_network: bool) -> Result<(), PlanError> {
    let config = &request.config;
    let host = &request.host_config;
    let conflict = |message| Err(PlanError::Limit(message));

    let has_hostname = !config.hostname.is_empty() || !config.domainname.is_empty();
    if host_uts && has_hostname {
        return conflict("conflicting options: hostname and the UTS mode");
    }
    if !joins_network {
        return Ok(());
    }

    let is_non_empty = |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| !list.is_empty());
    if has_hostname {
        return conflict("conflicting options: hostname and the network mode");
    }
    if is_non_empty(&host.dns) || is_non_empty(&host.dns_search) || is_non_empty(&host.dns_options) {
        return conflict("conflicting options: dns and the network mode");
    }
    if is_non_empty(&host.extra_hosts) {
        return conflict("conflicting options: custom host-to-IP mapping and the network mode");
    }
    if !host.port_bindings.is_empty() || host.publish_all_ports {
        return conflict("conflicting options: port publishing and the container type network mode");
    }
    Ok(())
}

/// Rejects options that conflict with user namespace remapping, using Docker's messages where it has them. A
/// container may join another's PID or IPC namespace only if it also joins its network, since only then do
/// they share a user namespace.
pub(super) fn check_userns_conflicts(
    host: &HostConfig,
    features: &HostFeatures,
    network: Network,
    shared: &NamespaceModes,
    context: &ResolveContext,
) -> Result<(), PlanError> {
    if features.users.is_none() || host.userns_mode == "host" {
        return Ok(());
    }

    let is_without_network = |id: &str| shared.network_of.as_deref() != Some(id);
    let joins_without_network = matches!(&shared.processes, NamespaceMode::Container(id) if is_without_network(id))
        || matches!(&shared.ipc, IpcMode::Container(id) if is_without_network(id));
    // Check whether the target of `--network=container:` uses the host's user namespace. That covers `--pid`
    // and `--ipc` too, since they may only name the same container.
    let joins_host_users = shared
        .network_of
        .as_ref()
        .is_some_and(|id| context.host_users.contains(id));

    for (conflict, text) in [
        (
            host.privileged,
            "privileged mode is incompatible with user namespaces.  You must run the container in the host namespace when running privileged mode",
        ),
        (
            network == Network::Host,
            "cannot share the host's network namespace when user namespaces are enabled",
        ),
        (
            shared.processes == NamespaceMode::Host,
            "cannot share the host PID namespace when user namespaces are enabled",
        ),
        (
            shared.ipc == IpcMode::Host,
            "cannot share the host's IPC namespace when user namespaces are enabled",
        ),
        (
            joins_host_users,
            "cannot share the namespaces of a container in the host's user namespace when user namespaces are enabled",
        ),
        (
            joins_without_network,
            "cannot share the PID or IPC namespace of a container without its network when user namespaces are enabled",
        ),
    ] {
        if conflict {
            return Err(PlanError::Limit(text));
        }
    }
    Ok(())
}

/// The requested network mode.
pub(super) fn resolve_network_mode(request: &CreateRequest) -> Result<Network, PlanError> {
    let mode = request.host_config.network_mode.as_str();
    if request.config.network_disabled {
        return Ok(Network::None);
    }
    match mode {
        "" | "default" | "bridge" => Ok(Network::Bridge),
        "none" => Ok(Network::None),
        "host" => Ok(Network::Host),
        other if other.starts_with(CONTAINER_PREFIX) => Ok(Network::Joined),
        // A user-defined network, by name or ID.
        _ => Ok(Network::Bridge),
    }
}

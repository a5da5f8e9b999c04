//! Namespaces that are not the container's own.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::docker::{CreateRequest, HostConfig};

use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::spec::{Ipc, NamespaceMode, Network};

/// Modes that name another container begin with this.
const CONTAINER_PREFIX: &str = "container:";

/// What is known of the other containers that a request names.
#[derive(Debug, Clone, Default)]
pub struct ResolveContext {
    /// The id of each container that a mode names, by the word for it.
    pub ids: BTreeMap<String, String>,
    /// The host name of the container whose network is joined.
    pub hostname: Option<String>,
    /// Those of them whose users are the host's.
    pub host_users: Vec<String>,
    /// Mounts of other containers, in their order; what the request has on the same place goes before.
    pub inherited: Vec<crate::spec::UserMount>,
    /// SELinux: the label of each container's processes, by its id.
    pub labels: BTreeMap<String, String>,
    /// SELinux: the levels that containers have.
    pub levels: BTreeSet<String>,
}

impl ResolveContext {
    /// The id that a word stands for; the word itself when it is not known.
    fn id(&self, reference: &str) -> String {
        self.ids
            .get(reference)
            .cloned()
            .unwrap_or_else(|| reference.to_owned())
    }
}

/// The words for other containers in the modes of a request.
#[must_use]
pub fn referenced_containers(request: &CreateRequest) -> Vec<&str> {
    let host = &request.host_config;
    [&host.network_mode, &host.pid_mode, &host.ipc_mode]
        .into_iter()
        .filter_map(|mode| mode.strip_prefix(CONTAINER_PREFIX))
        .collect()
}

/// Whose processes, IPC and names a container has.
#[derive(Debug)]
pub(super) struct NamespaceModes {
    pub(super) processes: NamespaceMode,
    pub(super) ipc: Ipc,
    pub(super) host_uts: bool,
    pub(super) network_of: Option<String>,
}

pub(super) fn resolve(
    request: &CreateRequest,
    context: &ResolveContext,
) -> Result<NamespaceModes, PlanError> {
    let host = &request.host_config;
    let other = |mode: &str| {
        mode.strip_prefix(CONTAINER_PREFIX)
            .filter(|reference| !reference.is_empty())
            .map(|reference| context.id(reference))
    };
    let invalid = |option, value: &str| PlanError::Mode {
        option,
        value: value.to_owned(),
    };
    let processes = match host.pid_mode.as_str() {
        "" => NamespaceMode::Own,
        "host" => NamespaceMode::Host,
        mode => NamespaceMode::Container(other(mode).ok_or_else(|| invalid("PID", mode))?),
    };
    let ipc = match host.ipc_mode.as_str() {
        "" | "private" => Ipc::Private,
        "shareable" => Ipc::Shareable,
        "none" => Ipc::WithoutMemory,
        "host" => Ipc::Host,
        mode => Ipc::Container(other(mode).ok_or_else(|| invalid("IPC", mode))?),
    };
    let host_uts = match host.uts_mode.as_str() {
        "" => false,
        "host" => true,
        mode => return Err(invalid("UTS", mode)),
    };
    let network_of = host
        .network_mode
        .starts_with(CONTAINER_PREFIX)
        .then(|| other(&host.network_mode));
    let network_of = match network_of {
        Some(None) => return Err(invalid("network", &host.network_mode)),
        Some(id) => id,
        None => None,
    };
    check_conflicts(request, host_uts, network_of.is_some())?;
    Ok(NamespaceModes {
        processes,
        ipc,
        host_uts,
        network_of,
    })
}

/// What belongs to a namespace cannot be chosen for one that is somebody else's.
fn check_conflicts(request: &CreateRequest, host_uts: bool, joined: bool) -> Result<(), PlanError> {
    let (config, host) = (&request.config, &request.host_config);
    let is_non_empty = |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| !list.is_empty());
    let has_hostname = !config.hostname.is_empty() || !config.domainname.is_empty();
    for (conflict, text) in [
        (
            host_uts && has_hostname,
            "conflicting options: hostname and the UTS mode",
        ),
        (
            joined && has_hostname,
            "conflicting options: hostname and the network mode",
        ),
        (
            joined
                && (is_non_empty(&host.dns)
                    || is_non_empty(&host.dns_search)
                    || is_non_empty(&host.dns_options)),
            "conflicting options: dns and the network mode",
        ),
        (
            joined && is_non_empty(&host.extra_hosts),
            "conflicting options: custom host-to-IP mapping and the network mode",
        ),
        (
            joined && (!host.port_bindings.is_empty() || host.publish_all_ports),
            "conflicting options: port publishing and the container type network mode",
        ),
    ] {
        if conflict {
            return Err(PlanError::Limit(text));
        }
    }
    Ok(())
}

/// What does not go together with users of its own; the words are Docker's as far as Docker refuses it. A namespace of
/// another container is to be had only with the one that it belongs to, which comes with its network.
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
    let other = |id: &str| shared.network_of.as_deref() != Some(id);
    let foreign = matches!(&shared.processes, NamespaceMode::Container(id) if other(id))
        || matches!(&shared.ipc, Ipc::Container(id) if other(id));
    // The others share nothing that it does not.
    let with_host = shared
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
            shared.ipc == Ipc::Host,
            "cannot share the host's IPC namespace when user namespaces are enabled",
        ),
        (
            with_host,
            "cannot share the namespaces of a container with the users of the host when user namespaces are enabled",
        ),
        (
            foreign,
            "cannot share the PID or IPC namespace of a container without its network when user namespaces are enabled",
        ),
    ] {
        if conflict {
            return Err(PlanError::Limit(text));
        }
    }
    Ok(())
}

/// The network that the request asks for.
pub(super) fn network(request: &CreateRequest) -> Result<Network, PlanError> {
    let mode = request.host_config.network_mode.as_str();
    if request.config.network_disabled {
        return Ok(Network::None);
    }
    match mode {
        "" | "default" | "bridge" => Ok(Network::Bridge),
        "none" => Ok(Network::None),
        "host" => Ok(Network::Host),
        other if other.starts_with(CONTAINER_PREFIX) => Ok(Network::Joined),
        // A network that somebody made, by name or id.
        _ => Ok(Network::Bridge),
    }
}

//! Namespaces that a container shares with the host or with another container.

use crate::host_features::HostFeatures;
use crate::remap::IdMap;
use crate::spec::{IpcMode, NamespaceMode, Spec};
use crate::step::{Namespace, StageStep};

/// Returns the setup steps that join namespaces of the host or another container. They run first; all other
/// namespaces are created by `clone`.
pub(crate) fn join_namespace_steps(spec: &Spec) -> Vec<StageStep> {
    let processes = match &spec.processes {
        NamespaceMode::Own => None,
        NamespaceMode::Host => Some(None),
        NamespaceMode::Container(id) => Some(Some(id)),
    };
    let ipc = match &spec.ipc {
        IpcMode::Private | IpcMode::Shareable | IpcMode::WithoutMemory => None,
        IpcMode::Host => Some(None),
        IpcMode::Container(id) => Some(Some(id)),
    };
    let uts = spec.host_names.then_some(None);
    let network = spec.network_of.as_ref().map(Some);
    [
        (Namespace::Processes, processes),
        (Namespace::Ipc, ipc),
        (Namespace::Names, uts),
        (Namespace::Network, network),
    ]
    .into_iter()
    .filter_map(|(namespace, with)| {
        let with = with?.cloned();
        Some(StageStep::Share { namespace, with })
    })
    .collect()
}

/// Whether the container joins another container's PID namespace.
pub(crate) fn joins_pid_namespace(spec: &Spec) -> bool {
    matches!(spec.processes, NamespaceMode::Container(_))
}

/// The container's ID mapping, if it has a user namespace.
pub(crate) fn id_map(spec: &Spec, features: &HostFeatures) -> Option<IdMap> {
    features.users.filter(|_| !spec.host_users)
}

/// Returns the setup step that enters the container's user namespace, if it has one. A container that joins
/// another's network also joins its user namespace, because the kernel checks capabilities against the user
/// namespace that owns the joined one.
pub(crate) fn enter_user_namespace_step(spec: &Spec, features: &HostFeatures) -> Option<StageStep> {
    let map = id_map(spec, features)?;
    Some(StageStep::EnterUsers {
        with: spec.network_of.clone(),
        root: map.root_host_ids(),
    })
}

//! Namespaces that a container shares with the host or with another container.

use crate::host_features::HostFeatures;
use crate::remap::IdMap;
use crate::spec::{Ipc, NamespaceMode, Spec};
use crate::step::{Namespace, StageStep};

/// First of all steps: what is not shared is the process's own from its birth.
pub(crate) fn steps(spec: &Spec) -> Vec<StageStep> {
    let processes = match &spec.processes {
        NamespaceMode::Own => None,
        NamespaceMode::Host => Some(None),
        NamespaceMode::Container(id) => Some(Some(id)),
    };
    let ipc = match &spec.ipc {
        Ipc::Private | Ipc::Shareable | Ipc::WithoutMemory => None,
        Ipc::Host => Some(None),
        Ipc::Container(id) => Some(Some(id)),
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

/// Its processes are among those of another container.
pub(crate) fn joins_pid_namespace(spec: &Spec) -> bool {
    matches!(spec.processes, NamespaceMode::Container(_))
}

/// The users of a container that has a user namespace.
pub(crate) fn id_map(spec: &Spec, features: &HostFeatures) -> Option<IdMap> {
    features.users.filter(|_| !spec.host_users)
}

/// Enters it. Who shares a namespace of another container shares its user namespace too: the kernel asks for rights in the
/// one that a namespace belongs to.
pub(crate) fn enter_user_namespace(spec: &Spec, features: &HostFeatures) -> Option<StageStep> {
    let map = id_map(spec, features)?;
    Some(StageStep::EnterUsers {
        with: spec.network_of.clone(),
        root: map.root(),
    })
}

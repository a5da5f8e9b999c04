//! The SELinux label of a new container.

use berth_wire::docker::HostConfig;

use super::sharing::{NamespaceModes, ResolveContext};
use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::lsm::{self, SelinuxLabels};
use crate::spec::{Ipc, NamespaceMode};

/// None on a host without SELinux.
pub(super) fn resolve(
    host: &HostConfig,
    shared: &NamespaceModes,
    features: &HostFeatures,
    id: &str,
    context: &ResolveContext,
) -> Result<Option<SelinuxLabels>, PlanError> {
    let Some(selinux) = &features.selinux else {
        return Ok(None);
    };
    let options = options(host, shared, context)?;
    lsm::labels(selinux, &options, || lsm::free_level(id, &context.levels))
}

/// What stands behind `label=`. Without a word about it the label follows what is shared: whoever shares the processes or
/// the memory of another container has to be let at them, and the host's are open to no label of a container.
fn options(
    host: &HostConfig,
    shared: &NamespaceModes,
    context: &ResolveContext,
) -> Result<Vec<String>, PlanError> {
    let requested = host.security_opt.iter().flatten();
    let requested: Vec<String> = requested
        .filter_map(|option| {
            option
                .strip_prefix("label=")
                .or_else(|| option.strip_prefix("label:"))
        })
        .map(ToOwned::to_owned)
        .collect();
    if !requested.is_empty() {
        return Ok(requested);
    }
    if host.privileged || shared.processes == NamespaceMode::Host || shared.ipc == Ipc::Host {
        return Ok(vec!["disable".to_owned()]);
    }
    let label = |id: &String| context.labels.get(id).filter(|label| !label.is_empty());
    let processes = match &shared.processes {
        NamespaceMode::Container(id) => label(id),
        NamespaceMode::Own | NamespaceMode::Host => None,
    };
    let memory = match &shared.ipc {
        Ipc::Container(id) => label(id),
        Ipc::Private | Ipc::Shareable | Ipc::WithoutMemory | Ipc::Host => None,
    };
    match (processes, memory) {
        (Some(one), Some(other)) if one != other => Err(PlanError::Limit(
            "--ipc and --pid containers SELinux labels aren't the same",
        )),
        (one, other) => Ok(one
            .or(other)
            .map(|label| lsm::options_for_label(label))
            .unwrap_or_default()),
    }
}

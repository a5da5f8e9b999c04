//! Limits the tasks that the cluster network lists as confined: before they start, and whenever the list changes.

use std::collections::BTreeMap;
use std::os::fd::AsFd;

use berth_plan::Plan;
use berth_wire::network::SharedMap;

use super::{Launcher, lock};
use crate::endpoint_registry::NetnsOwner;
use crate::error::{ExecError, LaunchError};
use crate::host::PendingNetwork;
use crate::netlink::{in_namespace, open_process_netns};
use crate::nft::{self, ClusterRules, OpenPorts};
use crate::rollback;

/// The open ports, by container ID.
#[derive(Debug, Default)]
pub(super) struct Confinement {
    wanted: SharedMap<String, OpenPorts>,
    /// Empty for a container that an earlier engine may have confined.
    applied: BTreeMap<String, OpenPorts>,
}

impl Launcher {
    /// Takes the list from the cluster's rules. While the network is off, containers stay as they are.
    pub(super) fn set_confinement(&self, rules: &ClusterRules) {
        if let Some((_, network)) = &rules.active {
            let mut state = lock(&self.confinement);
            state.wanted.clone_from(&network.confined);
            for id in network.confined.keys() {
                state.applied.entry(id.clone()).or_default();
            }
        }
        // The repair check tries again, and logs the error.
        drop(self.confine_running());
    }

    pub(super) fn confine_new(&self, plan: &Plan, network: Option<&PendingNetwork>) -> Result<(), LaunchError> {
        let mut state = lock(&self.confinement);
        if let Some(ports) = state.wanted.get(&plan.id).cloned()
            && let Some(namespaces) = network.and_then(PendingNetwork::namespaces)
            && let Some(endpoint) =
                rollback::container_endpoints(&plan.host).find(|one| one.bridge == self.config.bridge.name)
        {
            let confined = in_namespace(namespaces.network.as_fd(), || nft::confine(endpoint, Some(&ports)));
            confined.map_err(|error| LaunchError::Host {
                step: "the rules of the default network".to_owned(),
                source: ExecError::from(error),
            })?;
            state.applied.insert(plan.id.clone(), ports);
        }
        Ok(())
    }

    pub(super) fn confine_running(&self) -> Result<(), ExecError> {
        let mut state = lock(&self.confinement);
        let Confinement { wanted, applied } = &mut *state;
        if wanted.iter().eq(applied.iter()) {
            return Ok(());
        }
        let (running, mut result) = (BTreeMap::from_iter(self.endpoints.all()), Ok(()));
        applied.retain(|id, ports| {
            let next = wanted.get(id);
            if next != Some(&*ports)
                && let Some(entry) = running.get(id)
                && let NetnsOwner::Container(pid) = entry.owner
                && let Some(endpoint) = entry.endpoints.iter().find(|one| one.bridge == self.config.bridge.name)
            {
                let changed = open_process_netns(pid)
                    .and_then(|namespace| in_namespace(namespace.as_fd(), || nft::confine(endpoint, next)));
                if let Err(error) = changed {
                    result = Err(ExecError::from(error));
                    return true;
                }
                *ports = next.cloned().unwrap_or_default();
            }
            next.is_some()
        });
        result
    }
}

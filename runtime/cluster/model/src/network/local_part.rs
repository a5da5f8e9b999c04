//! The part of a host's network that follows from its own containers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use berth_wire::ids::HostId;
use berth_wire::network::HostNetwork;

use super::Attachments;
use super::changes::{ChangedInputs, InputId};
use super::claims::{attachments_with_ids, is_owner};
use super::confinement::confined_tasks;
use crate::schema::State;

/// The inputs from which a network's local addresses, conflicts and confined tasks were computed.
#[derive(Debug, Default)]
pub(super) struct LocalPart {
    pub(super) attachments: Attachments,
    addresses: BTreeSet<Ipv4Addr>,
    ids: BTreeSet<InputId>,
}

impl LocalPart {
    /// Sets the network's local addresses, address conflicts and confined tasks from `local`, the attachments of the
    /// containers on `host`. Returns the inputs that were read, so that the caller can tell when to compute again.
    pub(super) fn compute(network: &mut HostNetwork, state: &State, host: &HostId, local: &Attachments) -> Self {
        let mut part = Self {
            attachments: local.clone(),
            addresses: BTreeSet::new(),
            ids: local.keys().cloned().map(InputId::Container).collect(),
        };

        // Whether a task is confined depends on its service, its revision and that revision's overlays.
        network.confined.assign(&confined_tasks(state, local));
        for task in local.keys().filter_map(|id| state.services.tasks.get(id.as_str())) {
            part.ids.insert(InputId::Service(task.service.clone()));
            part.ids.insert(InputId::Revision(task.revision.clone()));
            if let Some(revision) = state.services.revision(&task.revision) {
                part.ids
                    .extend(revision.spec.overlays.keys().cloned().map(InputId::Overlay));
            }
        }

        network.local_addresses.clear();
        network.conflicts.clear();
        for (id, attachment) in attachments_with_ids(local) {
            part.addresses.insert(attachment.address);
            part.ids.insert(InputId::Overlay(attachment.network.clone()));
            if !state.network.overlays.contains_key(&attachment.network) {
                continue;
            }

            // An address is local before its claim is written, and before the claim has followed a move to this host.
            let claim = state.network.claims.get(&attachment.address);
            let is_claimed_by_another = claim.is_some_and(|claim| !claim.belongs_to(&attachment.network, id));
            if is_claimed_by_another {
                network
                    .conflicts
                    .insert((attachment.container.to_string(), attachment.address));
            } else if claim.is_none_or(|claim| claim.is_on(host)) || is_owner(state, host, id, attachment) {
                network.local_addresses.insert(attachment.address);
            }
        }
        part
    }

    pub(super) fn is_affected_by(&self, changes: &ChangedInputs) -> bool {
        !self.addresses.is_disjoint(&changes.addresses) || !self.ids.is_disjoint(&changes.ids)
    }
}

//! What applied to this host when it last saw the cluster's state, for after a restart without quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::services::protection::{ProtectedVolumes, stack_names};
use berth_wire::ids::HostId;
use berth_wire::log_options::LogOptions;
use berth_wire::maps::CollectMap as _;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::retained::Retained;
use super::{AgentState, RETRY_INTERVAL};
use crate::identity::former_stacks;
use crate::identity::local_host::ClusterDir;
use crate::state::view::View;

const FILE: &str = "last-known.json";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastKnown {
    /// Whether the cluster has ever had a service.
    pub(crate) has_services: bool,
    /// The volumes that slots use here, each with the name of one service.
    pub(crate) volumes: BTreeMap<String, String>,
    /// The cluster's default log options.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) log_options: LogOptions,
    #[serde(default, skip_serializing_if = "ProtectedVolumes::is_empty")]
    pub(crate) protected: ProtectedVolumes,
    /// The projects that have a service on any host.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) stacks: BTreeSet<String>,
}

impl LastKnown {
    pub(crate) fn read(dir: &ClusterDir) -> Option<Self> {
        berth_wire::json::from_str(&dir.read(FILE).ok()?).ok()
    }

    pub(crate) fn of(state: &State, host: &HostId) -> Self {
        let copies = state
            .slot_volumes
            .get(host)
            .into_iter()
            .flat_map(|record| &record.volumes);
        let volumes = copies.filter_map(|(name, copy)| {
            let mut services = copy.users.values().filter_map(|user| state.services.all.get(&user.id));
            Some((
                name.clone(),
                services.find(|service| !service.is_removed())?.name.clone(),
            ))
        });
        Self {
            has_services: state.services.lock.is_some(),
            volumes: volumes.collect_map(),
            log_options: state.log_options.as_deref().cloned().unwrap_or_default(),
            protected: ProtectedVolumes::on_host(state, host),
            stacks: stack_names(state),
        }
    }

    /// Returns whether the disk has it. A store that `is_restored` lacks services that were not removed, so their
    /// volumes stay protected.
    fn save(&self, dir: &ClusterDir, is_restored: bool) -> bool {
        let old = Self::read(dir);
        if old.as_ref() == Some(self) {
            return true;
        }

        let forgotten = old
            .iter()
            .flat_map(|old| old.volumes.keys())
            .filter(|name| !self.volumes.contains_key(*name));
        if is_restored && Retained::add_volumes(dir, forgotten.cloned()).is_err() {
            return false;
        }

        if old.is_some_and(|old| !old.has_services) {
            // On a full disk, the old file would still allow every prune.
            drop(dir.remove_file(FILE));
        }
        dir.write(FILE, &serde_json::to_string(self).unwrap_or_default())
            .is_ok()
    }
}

/// The store indexes of the documents from which a [`LastKnown`] is made; `None` for one that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    last_deploy: Option<u64>,
    log_options: Option<u64>,
    slot_volumes: Option<u64>,
}

impl Version {
    fn of(state: &State, host: &HostId) -> Self {
        Self {
            last_deploy: state.services.lock.as_ref().map(|lock| lock.index),
            log_options: state.log_options.as_ref().map(|options| options.index),
            slot_volumes: state.slot_volumes.get(host).map(|record| record.index),
        }
    }
}

/// Keeps the file current until the host leaves or the daemon exits. A failed write is repeated.
pub(crate) async fn run(agent: Arc<AgentState>) {
    let host = &agent.identity.id;
    let mut saved_version = None;
    loop {
        let unsaved = agent.store.wait_for_cached_state(Duration::MAX, move |view: &View| {
            let version = Version::of(view, host);
            if !view.is_synced || !view.unreadable.is_empty() || saved_version == Some(version) {
                return None;
            }
            Some((version, LastKnown::of(view, host), view.restored.contains_key(host)))
        });

        if let Some((version, known, is_restored)) = unsaved.await {
            let (dir, host) = (agent.identity.dir.clone(), host.clone());
            let saving = berth_futures::spawn_blocking(move || {
                known.save(&dir, is_restored)
                    && former_stacks::hand_over(&dir, &host, &known.protected.projects()).is_ok()
            });
            if saving.await.unwrap_or(false) {
                saved_version = Some(version);
                continue;
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::local_host::read_host_config;

    #[test]
    fn files_of_format_9_open_without_protections() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = ClusterDir::in_data_dir(scratch.path());
        dir.write("host.json", include_str!("last_known/host-format-9.json"))
            .unwrap();
        dir.write(FILE, include_str!("last_known/last-known-format-9.json"))
            .unwrap();

        let host = read_host_config(scratch.path()).unwrap().unwrap();
        assert_eq!((host.format, host.name.as_str()), (9, "a"));

        let known = LastKnown::read(&dir).unwrap();
        assert_eq!(known.volumes["shop_data"], "shop_db");
        assert!(known.protected.is_empty() && known.stacks.is_empty());
    }
}

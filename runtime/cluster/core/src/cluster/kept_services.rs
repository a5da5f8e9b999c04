//! Carries services, overlays, secrets and configs from the last host's `leave` to its next `berth cluster init`.
//!
//! They are kept in a file that only root reads, since any client may write to a standalone store. To the new cluster,
//! the host is one that has joined again. Its earlier CA keys only decrypt, as after a rotation.

use std::collections::BTreeSet;

use berth_cluster_model::network::change_setting;
use berth_cluster_model::services::protection::check_discard;
use berth_cluster_model::services::writers::sole_writers;
use berth_cluster_model::{State, StoredHostSettings, keys};
use berth_sdk::EtcdClient;
use berth_wire::cluster::{Availability, DIRECTORY};
use berth_wire::docker::ContainerSummary;
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::Message;
use berth_wire::network::NetworkSetting;
use berth_wire::transaction::{Transaction, Write};
use bytes::Bytes;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::UnixStream;

use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::local_host::{CA_KEY_FILE, ClusterDir};
use crate::identity::machine::now_nanos;
use crate::remedies;
use crate::state::{Consistency, get_cluster_keys};
use crate::transport::engines::LOCAL_TIMEOUT;
use crate::transport::http::send_request;

const FILE: &str = "services.json";
/// The keys that are kept begin with one of these. Tasks say which jobs have run.
const KEPT_PREFIXES: [&str; 7] = [
    "/service",
    "/teams-guard",
    "/secret",
    "/tasks/",
    "/networks/",
    "/slot-volumes/",
    "/parts/slot-volumes/",
];
/// With [`MAX_BATCH_WRITES`], keeps a transaction within the store's limits. A larger value is written by itself.
const MAX_BATCHED_VALUE_BYTES: usize = 4 << 10;
const MAX_BATCH_WRITES: usize = 100;

/// Not `Debug`, to keep the keys out of logs.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct KeptServices {
    /// The content of [`CA_KEY_FILE`].
    pub(super) ca_keys: String,
    /// The network that the overlays are in.
    pub(super) network: Option<NetworkSetting>,
    /// The host's labels and role, which constraints may need.
    settings: Option<StoredHostSettings>,
    /// Keys and values, in the order in which they were written. The scheduler compares their indexes.
    documents: Vec<(String, String)>,
}

impl KeptServices {
    /// Collects what the last host keeps: the documents by a quorum read, the rest from `state` and the host's files.
    async fn read(joined: &JoinedHost, state: &State) -> Result<Self, ClusterError> {
        let listing = joined.store.client.send(&get_cluster_keys(Consistency::Quorum)).await;
        let listing = listing.map_err(|error| ClusterError::unavailable(error.into_error().chain()))?;

        let mut nodes = vec![listing.event.node];
        let mut documents = Vec::new();
        while let Some(node) = nodes.pop() {
            let name = node.key.strip_prefix(DIRECTORY).unwrap_or_default();
            if !node.dir && KEPT_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                documents.push((node.modified_index, node.key, node.value.unwrap_or_default()));
            }
            nodes.extend(node.nodes);
        }
        // Sort by store index: the scheduler compares indexes, so the documents must be written back in this order.
        documents.sort_unstable();

        // The host keeps its labels and role, but not a pause or drain.
        let settings = state.settings.get(&joined.identity.id).map(|stored| {
            let mut settings = StoredHostSettings::clone(stored);
            settings.host.availability = Availability::Active;
            settings.availability_index = None;
            settings.moves_volumes = false;
            settings
        });
        let has_network = state.network.active_range().is_some();
        let network = state.network.setting.as_deref().filter(|_| has_network).cloned();

        Ok(Self {
            ca_keys: joined.identity.dir.read(CA_KEY_FILE)?,
            network,
            settings,
            documents: documents.into_iter().map(|(_, key, value)| (key, value)).collect(),
        })
    }

    /// The state that a new cluster would have with these documents.
    fn to_state(&self) -> State {
        let mut state = State::default();
        let network = self
            .network
            .iter()
            .map(|setting| (keys::network(), json!(setting).to_string()));
        for (key, value) in network.chain(self.documents.iter().cloned()) {
            state.apply(&key, Some(value.as_str()), state.index + 1);
        }
        state
    }

    /// The writes of all documents in their order, with the kept settings as those of `host`.
    fn transactions(&self, host: &HostId) -> Vec<Transaction> {
        let mut documents = Vec::new();
        if let Some(network) = &self.network {
            documents.push((keys::network(), json!(network).to_string()));
        }
        if let Some(settings) = &self.settings {
            documents.push((keys::document_key("settings", host), json!(settings).to_string()));
        }
        documents.extend(self.documents.iter().cloned());

        // Each run has only small values, or a single large one.
        let is_small = |value: &str| value.len() <= MAX_BATCHED_VALUE_BYTES;
        let runs = documents.chunk_by(|(_, value), (_, next)| is_small(value) && is_small(next));
        let batches = runs.flat_map(|run| run.chunks(MAX_BATCH_WRITES));
        let transactions = batches.map(|batch| Transaction {
            conditions: Vec::new(),
            writes: batch.iter().map(|(key, value)| Write::set(key, value)).collect(),
        });
        transactions.collect()
    }

    /// Fills the store of a new cluster, whose scheduler must not run yet.
    pub(super) async fn write_to(&self, store: &EtcdClient, host: &HostId) -> Result<(), ClusterError> {
        for transaction in self.transactions(host) {
            let written = store.transaction(&transaction).await;
            written.map_err(|error| ClusterError::internal("restoring the services of the last cluster", &error))?;
        }
        Ok(())
    }
}

impl JoinedHost {
    /// Advice for a host whose cluster has no hosts, while that cluster's services are kept.
    pub(super) fn unfinished_change_advice(&self) -> Option<Message> {
        let view = self.store.snapshot();
        if !view.is_synced || !view.hosts.is_empty() {
            return None;
        }

        let dir = &self.identity.dir;
        let kept: KeptServices = berth_wire::json::from_str(&dir.former().read(FILE).ok()?).ok()?;
        if !dir.read(CA_KEY_FILE).ok()?.contains(&kept.ca_keys) {
            return None;
        }
        Some(message!(
            "this host has not finished ending or creating its cluster. If that was interrupted, this brings its \
             services back: {} {}",
            remedies::leave(),
            remedies::init_cluster()
        ))
    }
}

impl Cluster {
    fn former_dir(&self) -> ClusterDir {
        ClusterDir::former_in(&self.settings.data_dir)
    }

    /// As the last host leaves, saves the cluster's services, secrets and overlays to a file for its next cluster,
    /// unless `discards` is set. Returns whether it wrote the file. A file from an earlier cluster is renamed.
    ///
    /// # Errors
    ///
    /// A conflict, which stops a forced leave too.
    pub(super) async fn keep_services(
        &self,
        joined: &JoinedHost,
        state: &State,
        discards: bool,
    ) -> Result<bool, ClusterError> {
        if discards {
            check_discard(state).map_err(|error| ClusterError::conflict(&error))?;
        }

        let services = &state.services;
        let has_projects = services.live().next().is_some() || !services.protections.is_empty();
        if !has_projects && services.secrets.is_empty() && state.network.overlays.is_empty() {
            return Ok(false);
        }

        let dir = self.former_dir();
        let saved = async {
            if dir.path(FILE).exists() {
                let renamed = std::fs::rename(dir.path(FILE), dir.path(&format!("{FILE}.{}", now_nanos())));
                renamed.map_err(|error| ClusterError::internal("renaming those of an earlier cluster", &error))?;
            }
            if discards {
                return Ok(false);
            }
            let kept = KeptServices::read(joined, state).await?;
            dir.write(FILE, &json!(kept).to_string()).map(|()| true)
        };
        saved.await.map_err(|error: ClusterError| {
            ClusterError::conflict(message!(
                "the host stays in its cluster, because it cannot keep the services and secrets: {}",
                error
            ))
        })
    }

    /// Empty if nothing is kept.
    pub(super) fn kept_services(&self) -> Result<KeptServices, ClusterError> {
        let dir = self.former_dir();
        if !dir.path(FILE).exists() {
            return Ok(KeptServices::default());
        }
        berth_wire::json::from_str(&dir.read(FILE)?)
            .map_err(|error| ClusterError::internal(&format!("reading {}", dir.path(FILE).display()), &error))
    }

    /// Keeps a project's protection from returning with the kept services.
    pub(super) fn unprotect_kept(&self, project: &str) -> Result<(), ClusterError> {
        let mut kept = self.kept_services()?;
        let protection = berth_cluster_model::services::keys::protection(project);
        let Some(position) = kept.documents.iter().position(|(key, _)| *key == protection) else {
            return Ok(());
        };
        kept.documents.remove(position);
        self.former_dir().write(FILE, &json!(kept).to_string())
    }

    /// Checks that the services that this host has kept from its last cluster can return in a new one. They must fit
    /// the network that the operator has `chosen`, if any, and no running container may write a volume or path of which
    /// a service is the only writer.
    pub(super) async fn check_return(
        &self,
        kept: &KeptServices,
        chosen: Option<&NetworkSetting>,
    ) -> Result<(), ClusterError> {
        if kept.documents.is_empty() {
            return Ok(());
        }

        let containers = self.running_containers().await?;
        let state = kept.to_state();
        let file = self.former_dir().path(FILE);
        let conflict = |cause: &str| {
            ClusterError::conflict(format!(
                "the services of this host's last cluster would return, but {cause}. To start without them and their \
                 secrets, move {} away",
                file.display()
            ))
        };

        if kept.network.is_some()
            && let Some(chosen) = chosen
            && change_setting(&state, chosen, &BTreeSet::new()).is_err()
        {
            return Err(conflict(
                "they need its network: repeat this without --network and --range",
            ));
        }

        let writers = sole_writers(&state);
        for container in &containers {
            let writable = container.mounts.iter().filter(|mount| mount.rw);
            let mut sources = writable.flat_map(|mount| [&mount.name, &mount.source]);
            if let Some((source, service)) = sources.find_map(|source| writers.get_key_value(source)) {
                let name = container.names.first().unwrap_or(&container.id).trim_start_matches('/');
                return Err(conflict(&format!(
                    "container {name} writes {source} of service {service}: remove that container first"
                )));
            }
        }

        Ok(())
    }

    async fn running_containers(&self) -> Result<Vec<ContainerSummary>, ClusterError> {
        let failed = |error: std::io::Error| ClusterError::internal("listing this host's containers", &error);
        let engine = UnixStream::connect(&self.settings.engine).await.map_err(failed)?;
        let response = send_request(engine, Method::GET, "/containers/json", Bytes::new(), LOCAL_TIMEOUT).await;
        response.map_err(failed)?.error_for_status()?.json().map_err(failed)
    }

    /// Call once a cluster has them again.
    pub(super) fn delete_kept_services(&self) {
        if let Err(error) = self.former_dir().remove_file(FILE) {
            tracing::warn!(%error, "an outdated copy of the services stays on this host");
        }
    }

    pub(super) fn kept_services_note(&self) -> Option<Message> {
        let path = Some(self.former_dir().path(FILE)).filter(|path| path.exists())?;
        Some(message!(
            "the services, overlays, secrets and configs of the cluster that ended here are kept in {}. They return \
             with a new cluster on this host, and not with a join: {}",
            path.display().to_string(),
            remedies::init_cluster()
        ))
    }
}

//! This host's identity: its ID, host record, certificates and files.

pub(crate) mod ca;
pub(crate) mod former_ids;
pub(crate) mod former_stacks;
pub(crate) mod local_host;
pub(crate) mod machine;
pub(crate) mod token;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use berth_cluster_model::Agent;
use berth_wire::cluster::HostDocument;
use berth_wire::data::Standing;
use berth_wire::ids::HostId;
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use berth_wire::message::{Message, Remedy};

use crate::error::ClusterError;
use crate::remedies;
use local_host::{ClusterDir, LocalHostConfig};

/// Logged on a cloned host, and returned for the commands that it rejects.
pub(crate) fn duplicate_host_message() -> Message {
    message!(
        "this machine has a copied disk: another machine is the same host of the cluster. This one takes no part in \
         it and serves no keys. If the original is gone, keep this copy: {}. To make it a new host, without the \
         cluster's services, run here: {}",
        Remedy::new("berth cluster keep-copy"),
        remedies::leave_and_join()
    )
}

/// The host record fields that are set at daemon startup.
#[derive(Debug)]
pub(crate) struct HostAttributes {
    pub(crate) version: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) facts: BTreeMap<String, String>,
}

#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) id: HostId,
    /// Held while certificates and keys are changed.
    pub(crate) credentials: tokio::sync::Mutex<()>,
    /// The value that this host writes to its liveness lease key. Regenerated at every daemon start.
    pub(crate) lease: String,
    pub(crate) dir: ClusterDir,
    description: HostAttributes,
    own: Mutex<LocalHostConfig>,
    /// This machine is a clone: another machine has the same host identity.
    duplicate: AtomicBool,
    /// A member has confirmed that the cluster no longer has this host.
    removed: AtomicBool,
}

impl Identity {
    pub(crate) fn new(
        own: LocalHostConfig,
        dir: ClusterDir,
        description: HostAttributes,
    ) -> Result<Self, ClusterError> {
        Ok(Self {
            id: own.id.clone(),
            credentials: tokio::sync::Mutex::default(),
            lease: random_id()?,
            dir,
            description,
            own: Mutex::new(own),
            duplicate: AtomicBool::new(false),
            removed: AtomicBool::new(false),
        })
    }

    pub(crate) fn local_config(&self) -> LocalHostConfig {
        self.own.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn version(&self) -> &str {
        &self.description.version
    }

    pub(crate) fn name(&self) -> String {
        self.local_config().name
    }

    pub(crate) fn as_agent(&self) -> Agent<'_> {
        Agent {
            host: &self.id,
            lease: &self.lease,
        }
    }

    /// Updates `host.json` and then the in-memory copy.
    pub(crate) fn update_config(
        &self,
        change: impl FnOnce(&mut LocalHostConfig),
    ) -> Result<LocalHostConfig, ClusterError> {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let mut changed = own.clone();
        change(&mut changed);
        if changed != *own {
            self.dir.write_host_config(&changed)?;
            own.clone_from(&changed);
        }
        Ok(changed)
    }

    /// Builds this host's record for the store.
    pub(crate) fn host_record(&self) -> HostDocument {
        let own = self.local_config();
        HostDocument {
            // Use the host name assigned on joining, which has a numeric suffix if the requested name was taken.
            name: own.name.clone(),
            is_member: own.is_member,
            since: own.since,
            labels: self.description.labels.clone(),
            facts: self
                .description
                .facts
                .clone()
                .into_iter()
                .chain(berth_upgrade::cluster::host_attributes())
                .collect_map(),
            takes_containers: true,
            ..machine::build_host_record(&own.id, &own.name, &self.description.version, own.address, own.port)
        }
    }

    pub(crate) fn is_cloned_host(&self) -> bool {
        self.duplicate.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_as_cloned_host(&self) {
        self.duplicate.store(true, Ordering::Relaxed);
    }

    pub(crate) fn mark_as_removed(&self) {
        self.removed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn standing(&self) -> Standing {
        match (self.is_cloned_host(), self.removed.load(Ordering::Relaxed)) {
            (true, _) => Standing::Clone,
            (false, true) => Standing::Removed,
            (false, false) => Standing::Member,
        }
    }

    /// Fails if this machine is a clone of another host.
    pub(crate) fn require_not_cloned(&self) -> Result<(), ClusterError> {
        if self.is_cloned_host() {
            return Err(ClusterError::unavailable(duplicate_host_message()));
        }
        Ok(())
    }
}

/// Generates a random 128-bit ID as a hex string.
pub(crate) fn random_id() -> Result<String, ClusterError> {
    let mut bytes = [0_u8; 16];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| ClusterError::internal("getting random numbers", &error))?;
    Ok(hex::encode(bytes))
}

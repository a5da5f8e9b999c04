//! The documents of `berth recover` and `berth cluster restore-quorum`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::backups::repository::Access;
use crate::message::Remedies;

/// The arguments of `berth recover`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecoveryRequest {
    /// The repository.
    pub access: Access,
    /// The start of a snapshot's ID; `None` for the newest.
    pub snapshot: Option<String>,
    /// As for a new cluster.
    pub listen_addr: String,
    /// As for a new cluster.
    pub advertise_addr: String,
    /// Whether the keys of the host's own store may be set aside.
    pub drop_keys: bool,
    /// Whether no service or container starts by itself.
    pub stopped: bool,
    /// Whether an image that cannot be loaded is only a warning.
    pub skip_damaged_images: bool,
}

/// What a recovery has brought back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryReport {
    /// The repository's location.
    pub repository: String,
    /// The ID of the cluster's snapshot.
    pub snapshot: String,
    /// When that was taken, in Unix seconds.
    pub time: i64,
    /// The names of the old hosts.
    pub old_hosts: BTreeSet<String>,
    /// The names of the services.
    pub services: BTreeSet<String>,
    /// The volumes that have a snapshot, and wait for its restore.
    pub volumes: BTreeSet<String>,
    /// What is missing, or needs the operator.
    pub warnings: Vec<String>,
    /// The commands that the warnings advise.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// What `berth cluster restore-quorum` would do on a host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct QuorumPlan {
    /// Why the command would be refused. The lists are then empty.
    pub obstacle: Option<String>,
    /// The names of the hosts that respond, including this one.
    pub survivors: BTreeSet<String>,
    /// The other hosts, by name.
    pub lost: Vec<LostHost>,
    /// The time since this host last reached a majority, or else since its daemon started.
    pub silent_secs: u64,
    /// The latest backup that this host's store records, in Unix seconds. It dates the store across restarts.
    pub last_backup: Option<i64>,
    /// The commands that the obstacle advises.
    #[serde(default, skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// A host that does not respond, with what it last reported.
#[derive(Debug, Serialize, Deserialize)]
pub struct LostHost {
    /// The host's name.
    pub name: String,
    /// The names of its running containers.
    pub containers: BTreeSet<String>,
    /// Its named volumes.
    pub volumes: BTreeSet<String>,
    /// False for a member whose version would resume the old cluster.
    pub can_follow: bool,
}

//! Where backups go, for how long they stay, and the state of the repository's maintenance. Times are Unix seconds.

use std::collections::BTreeSet;

use berth_wire::backups::Keep;
use berth_wire::message::Remedy;
use serde::{Deserialize, Serialize};

/// The cluster's repository. It stays when backups are switched off, for restores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Setting {
    /// As restic takes it. It contains no credentials.
    pub location: String,
    /// Starts with restic's ID of the repository, and also changes with the location: a copy may lack snapshots.
    pub repository: String,
    /// The random ID that tags this cluster's snapshots. Empty from `berth restore` until a repository is set.
    pub cluster: String,
    /// The clusters that this one was recovered from. It restores their snapshots, and never deletes them.
    pub ancestors: Vec<String>,
    /// Rises with each `restore-quorum`, after which the replaced store may still save under the same ID.
    pub epoch: i64,
    /// If false, nothing is written to the repository.
    pub is_saving: bool,
    /// Whether `rotate-ca` has run since it was set. Saving then needs another repository and key.
    pub is_retired: bool,
    /// The [`Self::repository`] at each `rotate-ca`. These open only for restores.
    pub retired: BTreeSet<String>,
    /// When saving to this repository was switched on.
    pub since: i64,
    /// Which snapshots stay.
    pub keep: Keep,
    /// The location, key and credentials, encrypted like a secret.
    pub sealed: String,
}

impl Setting {
    /// The setting of a cluster that is recovered from this one, which may still be running.
    #[must_use]
    pub fn recovered(&self, new_cluster: String) -> Self {
        Self {
            cluster: new_cluster,
            ancestors: self
                .ancestors
                .iter()
                .chain([&self.cluster])
                .filter(|id| !id.is_empty())
                .cloned()
                .collect(),
            is_saving: false,
            ..self.clone()
        }
    }

    /// Whether the snapshots of `cluster` are offered for restores.
    #[must_use]
    pub fn includes(&self, cluster: &str) -> bool {
        self.cluster == cluster || self.ancestors.iter().any(|ancestor| ancestor == cluster)
    }
}

/// The daily check of the repository, and the deletion of expired snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Maintenance {
    /// When it runs next.
    pub due: i64,
    /// When it last succeeded.
    pub succeeded: Option<i64>,
    /// The share of the data that the next check reads, from 0.
    pub part: u32,
    /// Why the last run did not finish.
    pub error: Option<String>,
    /// What a check or a restore has found. It stays until the same share passes.
    pub damage: Option<String>,
    /// The short IDs of the records' last snapshots that the repository lacked.
    pub missing: BTreeSet<String>,
    /// One of them that the last run was the first to miss.
    pub newly_missing: Option<String>,
    /// The commands that `error` advises.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Remedy>,
}

//! The documents of the commands that operate a cluster: join and leave, drains, rebalancing, quorum and access.

use serde::{Deserialize, Serialize};

use crate::cluster::MoveRow;
use crate::message::Remedies;

/// The response to a join, a leave or the removal of a host.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MembershipNotes {
    /// What has become of the host's containers and data, and warnings.
    pub notes: Vec<String>,
    /// The commands that the notes advise.
    #[serde(rename = "remedies", skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// The response to a change that has succeeded.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Warnings {
    /// What the operator still has to know.
    pub warnings: Vec<String>,
    /// The commands that the warnings advise.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// The request of `POST /berth/quorum`.
#[derive(Debug, Serialize, Deserialize)]
pub struct QuorumOrder {
    /// The survivors of the plan that the operator has confirmed.
    pub survivors: Vec<String>,
}

/// The request of `POST /berth/access/containers`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerAccessChange {
    /// Whether containers may use the keys API.
    pub enabled: bool,
    /// Whether to go ahead although they could read existing keys.
    #[serde(default)]
    pub force: bool,
}

/// The response of `/berth/access/containers`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerAccess {
    /// Whether containers may use the keys API.
    pub enabled: bool,
    /// Which containers cannot.
    pub warnings: Vec<String>,
}

/// The response of `GET /berth/moves?skipped=1`. Without that parameter, it is only the list of moves.
#[derive(Debug, Serialize, Deserialize)]
pub struct RebalancePlan {
    /// What would move.
    pub moves: Vec<MoveRow>,
    /// What is left out, and why.
    pub skipped: Vec<String>,
    /// The commands that those reasons advise.
    #[serde(default, skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// The response of `GET /berth/drains/{host}`.
#[derive(Debug, Serialize, Deserialize)]
pub struct DrainProgress {
    /// Whether the host is not ready.
    #[serde(default)]
    pub is_silent: bool,
    /// Whether it is drained with its volumes.
    pub is_draining: bool,
    /// Whether no further volume can move.
    pub is_finished: bool,
    /// The current move.
    pub moving: Option<MovingVolumes>,
    /// The volumes that have left.
    pub moved: Vec<MovedVolume>,
    /// Those that cannot.
    pub stays: Vec<StayingVolume>,
    /// The commands that its texts advise.
    #[serde(default, skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// Volumes that move together.
#[derive(Debug, Serialize, Deserialize)]
pub struct MovingVolumes {
    /// Their names.
    pub volumes: Vec<String>,
    /// The target's name.
    pub to: String,
    /// The phase of the move, such as `copying`.
    pub phase: String,
    /// The bytes that the first pass has read.
    pub copied_bytes: u64,
    /// The bytes that it has to read.
    pub total_bytes: u64,
    /// What holds up the move indefinitely; otherwise empty.
    pub waits: String,
}

/// A volume that has left a drained host.
#[derive(Debug, Serialize, Deserialize)]
pub struct MovedVolume {
    /// Its name.
    pub volume: String,
    /// The name of its new host.
    pub to: String,
    /// The name of the copy that stays.
    pub old_copy: String,
}

/// A volume that stays on a drained host.
#[derive(Debug, Serialize, Deserialize)]
pub struct StayingVolume {
    /// Its name.
    pub volume: String,
    /// Why.
    pub reason: String,
}

/// The request of `POST /berth/copies/{name}/promote`: the flags of `berth volume promote`.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PromoteOptions {
    /// Go ahead although a newer copy may exist.
    pub force: bool,
    /// Turn the current volume into an old copy first.
    pub replace: bool,
}

/// Its response.
#[derive(Debug, Serialize, Deserialize)]
pub struct Promoted {
    /// The name that the old copy has again.
    pub volume: String,
    /// The name of its host.
    pub host: String,
    /// What the operator still has to do or know.
    pub notes: Vec<String>,
    /// The commands that the notes advise.
    #[serde(default, skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// The request of `POST /berth/backups/jobs`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupOrder {
    /// The volumes to save now; empty for all.
    pub volumes: std::collections::BTreeSet<String>,
}

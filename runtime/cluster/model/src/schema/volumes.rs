//! The documents of volume moves, and the names of the copies that they leave behind.

use std::collections::{BTreeMap, BTreeSet};

pub use berth_wire::docker::is_anonymous_volume;
use berth_wire::docker::{Mount, VolumeKind};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::message::Remedy;
use berth_wire::volume_names::MOVE_ID_LEN;
pub use berth_wire::volume_names::{old_copy_name, original_name};
use serde::{Deserialize, Serialize};

use crate::schema::{Image, State, StoredStatus};

/// Maximum number of images, volumes or networks listed in a host's status in the store. Any others can be
/// seen only while the host is reachable.
pub const MAX_INVENTORY_ITEMS: usize = 1_000;

/// Keeps the hashes of a host's further volumes below a quarter of its status. A host with more reports none.
const MAX_HASHED_VOLUMES: usize = 20_000;

/// FNV-1a, which is part of the stored format. After a collision, a host seems to have a volume that it lacks.
fn hash_name(name: &str) -> u32 {
    let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    name.bytes().fold(0x811c_9dc5, step)
}

/// The value of [`crate::HostMonitoring::more_volumes`] for a host whose inventory has the first of `names`.
#[must_use]
pub fn hash_further_volumes(names: &[String]) -> Option<BTreeSet<u32>> {
    let further = names.get(MAX_INVENTORY_ITEMS..)?;
    (further.len() <= MAX_HASHED_VOLUMES).then(|| further.iter().map(|name| hash_name(name)).collect())
}

impl StoredStatus {
    /// Whether the host has a named volume; `None` if it has too many to say.
    pub(crate) fn has_volume(&self, name: &str) -> Option<bool> {
        let listed = &self.inventory.volumes;
        if listed.len() < MAX_INVENTORY_ITEMS || listed.contains(name) {
            return Some(listed.contains(name));
        }
        Some(self.monitoring.more_volumes.as_ref()?.contains(&hash_name(name)))
    }
}

/// Whether the host's status in the store already lists the volume. Also true if it never will, because the
/// volume is anonymous or the list is full.
#[must_use]
pub fn is_volume_reported(state: &State, host: &HostId, name: &str) -> bool {
    let volumes = state.status.get(host).map(|status| &status.inventory.volumes);
    is_anonymous_volume(name)
        || volumes.is_some_and(|volumes| volumes.contains(name) || volumes.len() >= MAX_INVENTORY_ITEMS)
}

/// The named volumes whose data is on the task's host.
pub(crate) fn local_volumes(mounts: &[Mount]) -> BTreeSet<String> {
    mounts
        .iter()
        .filter(|mount| mount.kind == "volume" && !mount.source.is_empty())
        .filter(|mount| VolumeKind::of(mount.driver_options()).is_on_host())
        .map(|mount| mount.source.clone())
        .collect()
}

/// One attempt to move volumes, with everything that uses them, to another host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// Identifies the attempt.
    #[serde(default)]
    pub id: String,
    /// The host that has the volumes.
    pub source: HostId,
    /// The host that gets them.
    pub target: HostId,
    /// The value of the source's lease at the start. A copy does not outlive its process.
    #[serde(default)]
    pub source_lease: String,
    /// The same for the target.
    #[serde(default)]
    pub target_lease: String,
    /// The names of the volumes, including anonymous ones.
    #[serde(default)]
    pub volumes: BTreeSet<String>,
    /// The placed containers that move, each with the names of its anonymous volumes by mount point.
    #[serde(default)]
    pub containers: BTreeMap<ContainerId, BTreeMap<String, String>>,
    /// The images that the target fetches before anything stops.
    #[serde(default)]
    pub images: Vec<Image>,
    /// How far the move is.
    #[serde(default)]
    pub phase: MovePhase,
    /// Why the source has given up; otherwise empty.
    #[serde(default)]
    pub error: String,
    /// The bytes that the first pass has read.
    #[serde(default)]
    pub copied_bytes: u64,
    /// The bytes that it has to read.
    #[serde(default)]
    pub total_bytes: u64,
    /// The commands that `error` advises.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Remedy>,
}

impl VolumeMove {
    /// The number of hexadecimal digits in an ID.
    pub const ID_LEN: usize = MOVE_ID_LEN;

    /// A move between two hosts, whose other fields are empty.
    #[must_use]
    pub fn new(source: HostId, target: HostId) -> Self {
        Self {
            id: String::new(),
            source,
            target,
            source_lease: String::new(),
            target_lease: String::new(),
            volumes: BTreeSet::new(),
            containers: BTreeMap::new(),
            images: Vec::new(),
            phase: MovePhase::default(),
            error: String::new(),
            copied_bytes: 0,
            total_bytes: 0,
            remedies: Vec::new(),
        }
    }
}

/// How far a move is. It only increases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MovePhase {
    /// The source copies the volumes while they are in use.
    #[default]
    Copying,
    /// Only recent changes are left.
    Copied,
    /// Their users stop, and the source copies the rest.
    Stopping,
    /// The target has a verified, durable copy and owns the volumes. The move can no longer be aborted.
    Committed,
    /// The source has set its copy aside.
    Released,
    /// The volumes can be used on the target.
    Arrived,
}

/// The results of one `berth drain --volumes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeDrain {
    /// The host's availability index, which identifies the command.
    pub since: u64,
    /// The ID of the move and the new host of each volume that has moved.
    pub moved: BTreeMap<String, (String, HostId)>,
    /// The errors of failed moves, by their first volume and their target.
    pub failed: BTreeMap<String, BTreeMap<HostId, String>>,
    /// Why each remaining volume cannot move.
    pub stays: BTreeMap<String, String>,
    /// The volumes, besides `moved`, of which the host has had only an old copy during this drain.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub departed: BTreeSet<String>,
    /// Whether no further volume can move now.
    pub is_finished: bool,
    /// The commands that `stays` and `failed` advise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Remedy>,
}

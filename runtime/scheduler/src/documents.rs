//! What scheduler and agents tell each other about a container. [`crate::keys`] says where each document stands.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::{HostSettings, HostStatus, Reserved};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::rule::Rule;

/// The value of the lease of a host whose process has ended while its containers run on: nothing moves from it, nothing goes to it.
pub const AWAY: &str = "away";

/// The fact of a host whose agent and scheduler know [`Handover`]. Until all hosts have it, a planned move removes the old
/// instance first.
pub const HANDOVER_ATTRIBUTE: &str = "handover";

/// The labels and the availability that operators have given a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// What clients see.
    #[serde(flatten)]
    pub host: HostSettings,
    /// The index of the write that last set the availability, if only labels have changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub availability_index: Option<u64>,
}

/// What a client has asked for.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    /// The name; empty lets the engine choose one.
    pub name: String,
    /// The host that the client asked.
    pub asked: String,
    /// The image, as it was when the client asked.
    pub image: Image,
    /// What the container takes and shares.
    #[serde(rename = "needs")]
    pub requirements: Requirements,
    /// Conditions on the labels of its host.
    pub constraints: Vec<Rule>,
    /// Conditions on the containers and images of its host.
    pub affinities: Vec<Rule>,
    /// Where the things were that it names.
    pub pins: Vec<Pin>,
    /// Whether it moves when its host is lost.
    pub reschedule: ReschedulePolicy,
    /// What it is a copy of: `spread` puts copies on different hosts.
    pub service: String,
    /// Which copy of a compose service it is. Compose creates a successor while its predecessor still has the ports.
    pub slot: String,
    /// The body of Docker's request.
    pub create: Value,
    /// Bodies that create its networks, by their ids, and its volumes, by their names.
    pub networks: BTreeMap<String, Value>,
    /// See `networks`.
    pub volumes: BTreeMap<String, Value>,
}

/// An image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Image {
    /// The digest of its configuration.
    pub id: String,
    /// What the client called it.
    pub name: String,
    /// `REPOSITORY@DIGEST`, by which a registry has it; empty if none does.
    pub digest: String,
    /// As Go calls it.
    pub architecture: String,
}

/// What a container takes of its host, and what it shares with others there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Requirements {
    /// Memory, processors and the ports that the client named.
    pub reserved: Reserved,
    /// What it has that only its host can give, such as `volume data`.
    pub bound: Option<String>,
    /// Networks and containers that it has to be on one host with.
    pub ties: BTreeSet<LocalResource>,
}

/// Something that exists on one host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LocalResource {
    /// A bridge network, by its id.
    Network(String),
    /// A container, by its id.
    Container(String),
    /// A volume, by its name.
    Volume(String),
    /// A path, a device or an address.
    Host,
}

/// Where something was that a request names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// The thing.
    pub tie: LocalResource,
    /// The same for people.
    #[serde(rename = "words")]
    pub description: String,
    /// The hosts that had it; none for a volume that is only a name yet.
    pub hosts: Vec<String>,
    /// Nothing uses it yet, so another host can recreate it.
    pub is_soft: bool,
}

/// Whether a container moves when its host is lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReschedulePolicy {
    /// If its restart policy would start it after a reboot.
    #[default]
    ByPolicy,
    /// If it runs.
    Always,
    /// It does not.
    Never,
}

/// The host of a container. Registrations are written on condition of this very text, so that no field may be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The host's id.
    pub host: String,
    /// It begins at 1 and grows with each move.
    pub generation: u64,
}

/// What the scheduler has to say beside the place.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// Why this host and not the others.
    pub reasons: Vec<String>,
    /// The host that it has left; empty before its first move.
    pub from: String,
    /// The new host starts it. After the first placement the client does.
    pub starts: bool,
    /// The ports that its last host chose for it are free on the new one.
    pub keeps_ports: bool,
    /// The reported instance was evicted: the container cannot go back to it.
    pub is_final: bool,
    /// The host that keeps its image ready; empty for none.
    pub standby: String,
    /// Hosts that could not make it, with their words.
    pub failed: BTreeMap<String, String>,
    /// What it waits for.
    pub waits: String,
    /// Why it stays on a host that it was asked to leave.
    pub stays: String,
    /// In a [`Handover`]: the ids of all containers that move together.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub handover: Vec<String>,
    /// That of an aborted move. It is not given again: a backup may hold an eviction for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aborted_generation: Option<u64>,
}

/// Which host has the instance of a container. Each other instance has an eviction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The place that the instance was made for.
    #[serde(rename = "place")]
    pub placement: Placement,
    /// The engine has it; until then the host has only taken the task.
    #[serde(rename = "is_made")]
    pub is_created: bool,
    /// How the container was last seen, on any host; none before it was first made.
    #[serde(rename = "facts")]
    pub observed: Option<ContainerStatus>,
}

/// A container as its host sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStatus {
    /// Its present name.
    pub name: String,
    /// Whether it runs.
    #[serde(rename = "activity")]
    pub run_state: RunState,
    /// Its restart policy would start it after a reboot.
    pub restarts: bool,
    /// It is removed when it ends.
    pub is_temporary: bool,
    /// What it takes and shares now.
    #[serde(rename = "needs")]
    pub requirements: Requirements,
    /// Ports of the host that the engine chose for it.
    pub chosen_ports: BTreeSet<String>,
    /// What the engine said when it made the container.
    pub warnings: Vec<String>,
    /// What clients have changed since the request, for the agent that makes the next instance.
    pub changes: Value,
    /// Whether it is ready for requests.
    pub health: Health,
    /// That of its last run.
    pub exit_code: i64,
    /// Where its anonymous volumes are mounted.
    pub anonymous_volumes: Vec<String>,
}

/// Whether a running container is ready for requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// It has no health check, or does not run.
    #[default]
    Unchecked,
    /// It is about to start, or its check has no result yet.
    Starting,
    /// Its check passes.
    Healthy,
    /// Its check fails, or it has exited and waits for a restart.
    Unhealthy,
}

/// The progress of a planned move. The new host writes this when it has created its instance. If the move is aborted, the old host
/// deletes it when its own instance runs again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The old instance is stopped and unregistered, or its host is lost: the new one may start.
    pub is_stopped: bool,
}

/// Files that Compose has copied into a container before its first start: inline configs and secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The query of the request, which has the path.
    pub query: String,
    /// The archive, in base64.
    pub archive: String,
}

/// The status of a host as the store has it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StoredStatus {
    /// What the host has.
    #[serde(flatten)]
    pub host: HostStatus,
    /// The short ids of its containers that the cluster has placed. Their own documents are newer than the status.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub placed: BTreeSet<String>,
}

impl StoredStatus {
    /// The form of an id in [`Self::placed`].
    #[must_use]
    pub fn short_id(id: &str) -> &str {
        id.get(..12).unwrap_or(id)
    }
}

impl std::ops::Deref for StoredStatus {
    type Target = HostStatus;

    fn deref(&self) -> &HostStatus {
        &self.host
    }
}

/// What does not work on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFaults {
    /// Why it could not fetch an image, by the image's id.
    pub images: BTreeMap<String, String>,
    /// Hosts that have a lease, and that it cannot connect to.
    pub unreachable: BTreeSet<String>,
    /// Placed containers whose ids containers of its own socket have: it kept those when it left the cluster.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub strays: BTreeSet<String>,
    /// Its store has failed to become a member, so other gateways come first.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_failed_as_member: bool,
}

/// Whether a container runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    /// It was not started yet.
    #[default]
    Created,
    /// It runs, or is about to be started again.
    Running,
    /// It has ended, and takes nothing of its host.
    Ended,
}

/// Why a host could not make or start a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The index of the place that this is about.
    #[serde(rename = "place")]
    pub placement: u64,
    /// The status of HTTP; below 500 every host would say the same.
    pub status: u16,
    /// The engine's words.
    pub message: String,
    /// The host would create the container if asked again, and only expects that it cannot start.
    #[serde(default)]
    pub is_soft: bool,
}

/// A host has to remove its instance of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Eviction {
    /// An instance of a later generation stays.
    pub generation: u64,
    /// The store had not heard that the container was made. An instance that a client has started stays then, and is claimed back:
    /// the store has gone back to a backup.
    #[serde(default)]
    pub is_unmade: bool,
    /// A client has asked to remove the container's anonymous volumes too (`rm -v`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_volumes: bool,
    /// Another host has taken the container over, and with it its networks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_moved: bool,
}

/// An operator wants a container on another host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveOrder {
    /// That host's id.
    pub to: String,
}

/// Why a request came to nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
    /// The name that it asked for.
    pub name: String,
    /// The status of HTTP for the client.
    pub status: u16,
    /// The words for the client.
    pub message: String,
}

/// The process that schedules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulerRole {
    /// Its host.
    pub host: String,
    /// The value of that host's lease, which is another one after each start.
    pub lease: String,
}

//! The documents of `/berth/stacks`.

mod judgement;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::judgement::MAX_TASK_FAILURES;
use crate::binds::BindRecord;
use crate::cluster::ServiceState;
use crate::jobs::ScheduleStatus;
use crate::message::Remedies;
use crate::reasons::Reason;

/// The services under a stack's name or of all stacks, and what Compose needs to know of the responding host.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StackStatus {
    /// The CPU architectures of the cluster's hosts, as OCI names.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub architectures: BTreeSet<String>,
    /// What the cluster remembers of the project's binds.
    pub binds: Option<BindRecord>,
    /// The IDs of the images that one stack's services have, by the name in their specs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub deployed_images: BTreeMap<String, BTreeSet<String>>,
    /// The IDs that the responding host had before it last joined.
    pub former_host_ids: Vec<String>,
    /// Whether the cluster network is on.
    pub has_network: bool,
    /// Whether the caller is a deployer, whose images have [the project's names](crate::reference::Reference::in_project).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_own_images: bool,
    /// For a deployer: the names of the images of those services that only an admin may change.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub admins_images: BTreeSet<String>,
    /// The host that responded.
    pub host_id: String,
    /// Whether the request came through the cluster socket.
    pub is_cluster_socket: bool,
    /// Those of the requested projects that are protected. They need not be stacks.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub protected: BTreeSet<String>,
    /// The volumes of `binds` that are lost or on a lost host, each with the name of that host.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unreachable_volumes: BTreeMap<String, String>,
    /// Sorted by name.
    pub services: Vec<StackService>,
    /// The commands that its texts advise.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// The response of `/berth/former/stacks`: the projects of the cluster that a host has left.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FormerStacks {
    /// The projects that were protected.
    pub protected: BTreeSet<String>,
    /// The projects that had a service.
    pub stacks: BTreeSet<String>,
}

/// A service of the cluster. Its numbers count slots.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StackService {
    /// The slots whose task has succeeded for good.
    pub completed: u64,
    /// A job's schedule; otherwise empty.
    pub cron: String,
    /// The slots that it should have.
    pub desired: u64,
    /// The IDs of the tasks that began a crash loop.
    pub first_crashes: Vec<String>,
    /// Its ID.
    pub id: String,
    /// The name of its image.
    pub image: String,
    /// Whether no replica serves although one should.
    pub is_down: bool,
    /// Whether `message` says why its update was rolled back.
    pub is_rolled_back: bool,
    /// Whether it was stopped on request.
    pub is_stopped: bool,
    /// Its labels, which are not those of its containers.
    pub labels: BTreeMap<String, String>,
    /// Why it is not well; may be empty.
    pub message: String,
    /// What `message` says.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_reason: Option<Reason>,
    /// `replicated`, `global`, `replicated-job` or `global-job`.
    pub mode: String,
    /// Its name in the cluster, such as `shop_web`.
    pub name: String,
    /// Its published ports.
    pub ports: Vec<PublishedPort>,
    /// The slots that serve.
    pub running: u64,
    /// The last results and the next run of a scheduled job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ScheduleStatus>,
    /// Its stack; empty if it has none.
    pub stack: String,
    /// How its last deploy stands.
    pub state: ServiceState,
    /// Sorted by slot, oldest first.
    pub tasks: Vec<StackTask>,
    /// The slots that serve with its current spec.
    pub up_to_date: u64,
    /// Increases by one with each update or rollback.
    pub version: u64,
    /// The commands that its texts advise. Empty within a [`StackStatus`], which has those of all its parts.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// An entry of Docker's `Endpoint.Ports`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PublishedPort {
    /// The name in the spec.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// `ingress` or `host`.
    pub publish_mode: String,
    /// The port on the hosts, unless each chooses one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published_port: Option<u16>,
    /// The port in the container.
    pub target_port: u16,
}

/// A task of a [`StackService`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StackTask {
    /// The name that Compose would give its container; may be empty.
    pub alias: String,
    /// Why it has failed or waits.
    pub error: String,
    /// The failures in a row of its predecessors.
    pub failures: u32,
    /// Whether it has ended, and is not restarted.
    pub has_given_up: bool,
    /// The name of its host; empty while it has none.
    pub host: String,
    /// The ID of that host.
    pub host_id: String,
    /// The ID that its container has or will have.
    pub id: String,
    /// Whether it has not been replaced or scaled away.
    pub is_active: bool,
    /// Whether it has the service's current spec.
    pub is_up_to_date: bool,
    /// The same for all tasks of a slot, such as `web.1`.
    pub name: String,
    /// Counts from 1; 0 in a global service.
    pub slot: u64,
    /// One of Swarm's task states.
    pub state: String,
    /// When its state last changed, in Unix nanoseconds.
    pub time: i64,
}

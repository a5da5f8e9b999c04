//! Decides which hosts run a Raft member of the store and which only proxy to it (gateways), and defines the
//! interface for switching roles.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use berth_access::{StoreConnector, WebPages};
use berth_cluster_model::problems::MemberFault;
use berth_sdk::EtcdClient;
use berth_services::announce::Fencing;
use berth_wire::cluster::HostDocument;
use berth_wire::ids::HostId;
use berth_wire::transaction::Write;
use tokio::net::UnixListener;

use crate::error::ClusterError;
use crate::state::view::View;
use crate::transport::relay::RelayHandle;

const INITIAL_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(120);

/// A boxed future that can fail with a `ClusterError`.
pub type ClusterFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, ClusterError>> + Send + 'a>>;

/// The cluster's interface for reconfiguring this daemon's store and container registration.
pub trait StoreControl:
    StoreRoleControl + StoreClientControl + StoreFiles + LocalMember + DaemonControl + StoreConnector
{
}

/// Changes the role in which this host's store runs.
pub trait StoreRoleControl {
    /// Switches the store to another role. Client addresses stay the same, so clients can reconnect.
    fn set_role(&self, to: StoreRole) -> ClusterFuture<'_, ()>;

    /// Starts a stopped store as the daemon's start does, which leaves a member without data stopped.
    fn resume_role(&self, role: StoreRole) -> ClusterFuture<'_, ()>;

    /// Checks that the store's role can be changed.
    ///
    /// # Errors
    /// Fails if the store belongs to a cluster configured by command-line flags.
    fn check_role_change(&self) -> Result<(), ClusterError>;
}

/// Decides who reaches this host's store, and by which path.
pub trait StoreClientControl {
    /// Passes the clients of this host to a relay. `None` ends that, and frees the client addresses.
    fn set_relay(&self, relay: Option<RelayHandle>) -> ClusterFuture<'_, ()>;

    /// Passes new connections of Berth itself to a relay instead of this host's member, until the relay is dropped.
    fn set_bypass(&self, relay: Weak<dyn StoreConnector>);

    /// The sites and host names that the store's port accepts, for a gateway.
    ///
    /// # Errors
    /// Fails if the flags cannot be parsed.
    fn web_pages(&self) -> Result<WebPages, ClusterError>;

    /// Sets the shared secrets that the local Raft member accepts from cluster hosts. With `revokes`, also
    /// closes all connections from hosts and members.
    fn set_accepted_secrets(&self, accepted: Vec<String>, revokes: bool);

    /// Cuts everyone but Berth itself off from the store, until the next [`StoreRoleControl::set_role`].
    fn isolate_from_clients(&self) -> ClusterFuture<'_, ()>;

    /// Makes a gateway's new clients, except Berth itself, wait until the result is dropped.
    fn hold_clients(&self) -> Box<dyn Send>;
}

/// The store's data directories and backups.
pub trait StoreFiles {
    /// Archives the data of a stopped member, which then has to join again.
    ///
    /// # Errors
    /// Fails if the directory cannot be renamed.
    fn archive_member_data(&self) -> Result<(), ClusterError>;

    /// Archives the copy of this host's standalone store that an earlier join saved, so that a later
    /// `berth leave` does not restore stale data.
    ///
    /// # Errors
    /// Fails if the directory cannot be renamed.
    fn archive_pre_join_data(&self) -> Result<(), ClusterError>;

    /// Whether the store directory holds member data, with the host's pre-join data saved next to it.
    fn has_pre_join_data(&self) -> bool;

    /// Returns the data directories archived since the last call.
    fn take_archived_dirs(&self) -> Vec<PathBuf>;

    /// Reads a file of `berth backup`, with the file of the CA's keys.
    ///
    /// # Errors
    /// Fails if it is damaged, or no key fits.
    fn open_backup(&self, file: &Path, ca_keys: &Path) -> Result<StoreBackup, ClusterError>;
}

/// The state of this host's member of the store.
pub trait LocalMember {
    /// Whether this host's member has been removed from the Raft cluster.
    fn was_removed(&self) -> bool;

    /// Whether this host's Raft member was not started because its data directory was missing or empty.
    fn is_data_missing(&self) -> bool;

    /// The v2 nodes of this host's member whose name starts with `_`, parents first.
    fn hidden_keys(&self) -> ClusterFuture<'_, Vec<String>>;

    /// The v2 keys of this host's member that an engine or `berth register` keeps alive with its lease.
    fn registered_keys(&self) -> ClusterFuture<'_, Vec<String>>;

    /// `None` if this host runs no member, and while that starts or stops.
    fn member_state(&self) -> Option<MemberState>;

    /// `None` if this host runs no member, and while that starts or stops.
    fn health(&self) -> Option<MemberHealth>;

    /// The `/metrics` text of this host's member; `None` if it runs none.
    fn metrics(&self) -> Option<ClusterFuture<'_, String>>;
}

/// What else the daemon changes with its membership: the containers' registration, and the cluster's socket.
pub trait DaemonControl {
    /// Switches container registration to cluster mode, or to standalone mode with `None`.
    fn set_registration_mode(&self, advertised: Option<ClusterRegistration>) -> ClusterFuture<'_, ()>;

    /// Stops registering containers for service discovery until the next [`Self::set_registration_mode`].
    /// With `unregisters`, existing registrations are deleted first.
    fn pause_registration(&self, unregisters: bool) -> ClusterFuture<'_, ()>;

    /// Binds the Unix socket that serves the cluster-wide Docker API.
    fn open_socket(&self) -> ClusterFuture<'_, UnixListener>;
}

/// What this host's member knows without a quorum.
#[derive(Debug, Default)]
pub struct MemberState {
    /// The member's Raft ID.
    pub id: u64,
    /// The Raft cluster ID.
    pub cluster: u64,
    /// The term of the last log entry.
    pub last_term: u64,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The names of the voters.
    pub voters: Vec<String>,
    /// The records of the cluster's hosts.
    pub hosts: Vec<HostDocument>,
    /// The value of [`crate::quorum_recovery_key`].
    pub recovery: Option<String>,
}

/// What a member knows about its health without asking another.
#[derive(Debug)]
pub struct MemberHealth {
    /// Whether it knows a leader.
    pub has_leader: bool,
    /// The first of its own checks that fails.
    pub fault: Option<MemberFault>,
    /// The names of the members that it is not connected to, each with whether it votes.
    pub unreachable: BTreeMap<String, bool>,
}

/// Takes a new data directory, the member's name, and the writes to apply.
type CreateMember = Box<dyn FnOnce(&Path, &str, &[Write]) -> Result<(), ClusterError> + Send>;

/// A backup of a cluster's store.
pub struct StoreBackup {
    /// The keys and values of the cluster's directory.
    pub documents: BTreeMap<String, String>,
    /// Whether authentication is enabled.
    pub has_authentication: bool,
    /// Turns it into the only member of a new store.
    pub create_member: CreateMember,
}

impl std::fmt::Debug for StoreBackup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreBackup").finish_non_exhaustive()
    }
}

/// Settings with which a cluster host registers its containers.
#[derive(Debug, Clone)]
pub struct ClusterRegistration {
    /// Address at which other hosts reach this host's published ports.
    pub address: String,
    /// A store client authenticated with the hosts' shared secret.
    pub store: EtcdClient,
    /// Keeps this host from registering containers for service discovery after they have moved to another host.
    pub fencing: Fencing,
}

/// The role of a host's local store.
#[derive(Debug, Clone)]
pub enum StoreRole {
    /// The store runs as a single node outside any cluster and keeps its current data.
    Standalone,
    /// The store runs standalone again with its data from before the host joined. Its cluster data is archived.
    Restored,
    /// A member of the cluster's store.
    Member(MemberSettings),
    /// The member keeps its data, and becomes the only one of a new Raft cluster.
    SoleMember(MemberSettings),
    /// No local store runs, so that a proxy to the cluster's store can use the client ports.
    Stopped,
    /// The store is stopped because its Raft member was removed. Its cluster data is archived and its data
    /// from before the join is restored.
    Removed,
}

/// Store member settings, in addition to the daemon's flags.
#[derive(Debug, Clone)]
pub struct MemberSettings {
    /// Member name, the same as the host name.
    pub name: String,
    /// Raft peer port, bound on all addresses.
    pub port: u16,
    /// The advertised peer URL.
    pub url: String,
    /// The `--initial-cluster` value (`NAME=URL[,..]`) for a joining Raft member; `None` for an existing member.
    pub initial_cluster: Option<String>,
    /// PEM file with the host's certificate, the CA certificate and the private key.
    pub identity: PathBuf,
    /// If this directory exists, it becomes the member's data, and the host's own is saved as by a join.
    pub recovered_store: PathBuf,
    /// CA certificate file.
    pub ca_file: PathBuf,
    /// TLS name expected in other members' certificates.
    pub certificate_name: String,
    /// File with the CA private keys.
    pub ca_keys_file: PathBuf,
    /// While true, Raft learners are promoted only if that results in an odd number of voters.
    pub odd_voters: Arc<AtomicBool>,
}

/// Target member count: three tolerate one failure, five tolerate two. With two hosts, the second is a
/// non-voting learner.
pub(super) fn target_member_count(hosts: usize) -> usize {
    match hosts {
        0..=2 => hosts,
        3..=6 => 3,
        _ => 5,
    }
}

/// How many more members the cluster needs, given the current count.
pub(crate) fn missing_member_count(view: &View, members: usize) -> usize {
    target_member_count(view.hosts.len()).saturating_sub(members)
}

/// How many more members the cluster needs, according to the hosts' records.
pub(crate) fn vacancy_count(view: &View) -> usize {
    missing_member_count(view, view.hosts.values().filter(|host| host.is_member).count())
}

/// A failed attempt to promote this host from store proxy (gateway) to Raft member.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedPromotion {
    at: Instant,
    backoff: Duration,
}

impl FailedPromotion {
    /// Records a failed promotion to store member. The backoff doubles each time, because each attempt may
    /// interrupt this host's store clients.
    pub(crate) fn with_next_backoff(last: Option<Self>) -> Self {
        let backoff = last.map_or(INITIAL_BACKOFF, |last| (last.backoff * 2).min(MAX_BACKOFF));
        Self {
            at: Instant::now(),
            backoff,
        }
    }

    pub(crate) fn is_recent(self) -> bool {
        self.at.elapsed() < self.backoff
    }
}

fn has_failed_promotion(view: &View, host: &HostId) -> bool {
    view.faults.get(host).is_some_and(|faults| faults.has_failed_as_member)
}

/// Whether this non-member host should become a store member. The hosts that joined first are preferred.
/// Hosts whose promotion failed before retry only if there are too few other candidates.
pub(crate) fn should_be_member(view: &View, own: &HostId) -> bool {
    let vacancies = vacancy_count(view);
    let mut next: Vec<_> = view
        .hosts
        .iter()
        .filter(|(id, host)| !host.is_member && (view.down_for(id).is_none() || *id == own))
        .filter(|(id, _)| *id == own || !has_failed_promotion(view, id))
        .map(|(id, host)| (has_failed_promotion(view, id), host.since, id))
        .collect();
    next.sort_unstable();
    next.iter().take(vacancies).any(|(.., id)| *id == own)
}

/// The failed store members that this host may replace. Empty unless it is first in line for promotion among
/// the non-member hosts.
pub(crate) fn replaceable_members<'a>(view: &'a View, own: &HostId) -> Vec<(&'a HostId, &'a HostDocument)> {
    let gateways = view
        .hosts
        .iter()
        .filter(|(id, host)| !host.is_member && view.is_host_ready(id));
    let first = gateways.min_by_key(|(id, host)| (has_failed_promotion(view, id), host.since, *id));
    if first.is_none_or(|(id, _)| id != own) {
        return Vec::new();
    }
    let hosts = view.hosts.iter().map(|(id, host)| (id, &**host));
    hosts
        .filter(|(id, host)| host.is_member && view.is_host_lost(id))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster_with_hosts(members: usize, others: usize) -> View {
        let mut view = View::default();
        for number in 0..members + others {
            let host = HostDocument {
                id: format!("{number:02}"),
                is_member: number < members,
                ..HostDocument::default()
            };
            view.state.hosts.insert(HostId::new(&host.id), Arc::new(host));
        }
        view
    }

    #[test]
    fn the_oldest_hosts_become_members() {
        for (members, others, wanted) in [
            (1, 1, &["01"][..]),
            (2, 1, &["02"]),
            (3, 1, &[]),
            (3, 3, &[]),
            (3, 4, &["03", "04"]),
            (5, 9, &[]),
            (1, 3, &["01", "02"]),
        ] {
            let view = cluster_with_hosts(members, others);
            let chosen: Vec<&str> = view
                .hosts
                .iter()
                .filter(|(id, host)| !host.is_member && should_be_member(&view, id))
                .map(|(id, _)| id.as_str())
                .collect();
            assert_eq!(chosen, wanted, "{members} members, {others} others");
        }
    }
}

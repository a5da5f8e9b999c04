//! Whose store is a member of the cluster's, and whose is a gateway to it; and what a process has to do for either.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use berth_discovery::announce::Fencing;
use berth_sdk::EtcdClient;
use berth_wire::cluster::HostDocument;
use tokio::net::UnixListener;

use crate::error::ClusterError;
use crate::state::view::View;
use crate::transport::relay::HostFilter;

const INITIAL_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(120);

/// Work that may be refused.
pub type ClusterFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, ClusterError>> + Send + 'a>>;

/// The parts of this process that a cluster changes.
pub trait StoreControl: Debug + Send + Sync {
    /// Exchanges the store. The addresses for clients stay, also for those that are connected again and again.
    fn set_role(&self, to: StoreRole) -> ClusterFuture<'_, ()>;

    /// Whether the store can be exchanged at all.
    ///
    /// # Errors
    /// When it belongs to a cluster that its flags name.
    fn check_role_change(&self) -> Result<(), ClusterError>;

    /// Whether a gateway could serve clients as the store does now.
    ///
    /// # Errors
    /// It names the flags that a gateway cannot obey.
    fn check_gateway(&self) -> Result<(), ClusterError>;

    /// `--host-whitelist`, for a gateway.
    ///
    /// # Errors
    /// When the flags cannot be read.
    fn host_filter(&self) -> Result<Option<HostFilter>, ClusterError>;

    /// Sets the keys by which a member knows hosts. With `revokes` it closes the connections of all hosts and members.
    fn accept_hosts_keys(&self, accepted: Vec<String>, revokes: bool);

    /// Closes the store to its clients, and serves its data on other ports until the next [`Self::set_role`]. Returns their URLs.
    fn isolate(&self) -> ClusterFuture<'_, String>;

    /// Sets aside the data saved by an earlier join, so that a later `leave` does not take it for that of the next join.
    ///
    /// # Errors
    /// When the directory cannot be renamed.
    fn archive_saved_store(&self) -> Result<(), ClusterError>;

    /// Whether the store's directory holds a member's data, with the host's own data saved beside it.
    fn has_saved_store(&self) -> bool;

    /// The directories that were set aside since the last call.
    fn take_archived_dirs(&self) -> Vec<PathBuf>;

    /// Whether the other members have removed the member of this host.
    fn was_removed(&self) -> bool;

    /// Whether the member of this host was not started, because its data directory was missing or empty.
    fn is_data_missing(&self) -> bool;

    /// The addresses for clients, those without TLS only.
    fn addresses(&self) -> Vec<SocketAddr>;

    /// Has containers registered as those of a cluster's host; `None`: as without a cluster.
    fn advertise(&self, advertised: Option<ClusterRegistration>) -> ClusterFuture<'_, ()>;

    /// Stops registering containers until the next [`Self::advertise`]. With `unregisters` their keys are removed first.
    fn pause_registration(&self, unregisters: bool) -> ClusterFuture<'_, ()>;

    /// Opens the cluster's own socket.
    fn open_socket(&self) -> ClusterFuture<'_, UnixListener>;
}

/// How a host of a cluster registers its containers.
#[derive(Debug, Clone)]
pub struct ClusterRegistration {
    /// Where other hosts reach its published ports.
    pub address: String,
    /// A client with the hosts' key.
    pub store: EtcdClient,
    /// What keeps it from registering containers that have moved.
    pub fencing: Fencing,
}

/// What the store of a host is.
#[derive(Debug, Clone)]
pub enum StoreRole {
    /// A store by itself, with the data that it has now.
    Standalone,
    /// A store by itself, with the data that it had before the host joined. A member's data is set aside.
    Restored,
    /// A member of the cluster's store.
    Member(MemberSettings),
    /// None: the addresses for clients are free for a gateway's relay.
    Stopped,
    /// The same for a member that was removed: its data is set aside, and the host has what it had before it joined.
    Removed,
}

/// Settings of a member beside those of the process.
#[derive(Debug, Clone)]
pub struct MemberSettings {
    /// Its name, that of the host.
    pub name: String,
    /// The port for other members, on all addresses.
    pub port: u16,
    /// The advertised peer URL.
    pub url: String,
    /// `NAME=URL[,..]` of a cluster that it joins now; `None` for a member that is there.
    pub initial_cluster: Option<String>,
    /// Its certificate, with that of the authority, and its private key.
    pub identity: PathBuf,
    /// The authority's certificate.
    pub ca_file: PathBuf,
    /// The name that certificates of other members have.
    pub certificate_name: String,
    /// The authority's private keys.
    pub ca_keys_file: PathBuf,
    /// Votes are given so that their number is odd, while this says so.
    pub odd_voters: Arc<AtomicBool>,
}

/// How many members a cluster has: one may be lost of three, two of five. Of two hosts one has a copy without a vote.
fn target_member_count(hosts: usize) -> usize {
    match hosts {
        0..=2 => hosts,
        3..=6 => 3,
        _ => 5,
    }
}

/// How many members are missing, if there are so many.
pub(crate) fn vacancies(view: &View, members: usize) -> usize {
    target_member_count(view.hosts.len()).saturating_sub(members)
}

/// A gateway has tried to become a member, in vain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedPromotion {
    at: Instant,
    backoff: Duration,
}

impl FailedPromotion {
    /// Each attempt may interrupt the gateway's clients, so the pause doubles.
    pub(crate) fn after(last: Option<Self>) -> Self {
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

fn has_failed(view: &View, host: &str) -> bool {
    view.faults
        .get(host)
        .is_some_and(|faults| faults.has_failed_as_member)
}

/// Whether the store of a host should become a member: those that are longest there do. Those that have failed to become one all
/// try again while there are too few others.
pub(crate) fn should_be_member(view: &View, own: &str) -> bool {
    let members = view.hosts.values().filter(|host| host.is_member).count();
    let vacancies = vacancies(view, members);
    let mut next: Vec<_> = view
        .hosts
        .values()
        .filter(|host| !host.is_member && (view.down_for(&host.id).is_none() || host.id == own))
        .filter(|host| host.id == own || !has_failed(view, &host.id))
        .map(|host| (has_failed(view, &host.id), host.since, host.id.as_str()))
        .collect();
    next.sort_unstable();
    next.iter().take(vacancies).any(|(.., id)| *id == own)
}

/// The silent members that a host may replace: none, unless it is the gateway that is longest there.
pub(crate) fn replaceable_members<'a>(view: &'a View, own: &str) -> Vec<&'a HostDocument> {
    let gateways = view
        .hosts
        .values()
        .filter(|host| !host.is_member && view.is_ready(&host.id));
    let first = gateways.min_by_key(|host| (has_failed(view, &host.id), host.since, &host.id));
    if first.is_none_or(|first| first.id != own) {
        return Vec::new();
    }
    let hosts = view.hosts.values().map(AsRef::as_ref);
    hosts
        .filter(|host: &&HostDocument| host.is_member && view.is_lost(&host.id))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(members: usize, others: usize) -> View {
        let mut view = View::default();
        for number in 0..members + others {
            let host = HostDocument {
                id: format!("{number:02}"),
                is_member: number < members,
                ..HostDocument::default()
            };
            view.state.hosts.insert(host.id.clone(), Arc::new(host));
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
            let view = view(members, others);
            let chosen: Vec<&str> = view
                .hosts
                .values()
                .filter(|host| !host.is_member && should_be_member(&view, &host.id))
                .map(|host| host.id.as_str())
                .collect();
            assert_eq!(chosen, wanted, "{members} members, {others} others");
        }
    }
}

//! Peer transport, and shared state about the other members.
//!
//! The event loop sends through [`Peers`], which never blocks: if a queue is full, the message is dropped and
//! the peer reported unreachable. Incoming messages go to the [`Inbox`], which the event loop drains before
//! client requests.

mod claim;
mod cluster_info;
pub(crate) mod forward_change;
mod frame;
#[cfg(test)]
mod fuzz;
mod http;
mod in_flight;
mod inbound;
mod inbox;
mod link;
mod listener;
mod log_space;
mod outbox;
mod receiver;
mod sender;
mod snapshot;
mod stats;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

pub(crate) use cluster_info::{ClusterInfo, MemberInfo, fetch_cluster_info};
pub(crate) use inbox::Inbox;
pub(crate) use link::Link;
pub(crate) use listener::{PeerServerHandle, serve};
pub(crate) use log_space::LogSpace;
pub(crate) use snapshot::ReceivedSnapshot;
pub(crate) use stats::PeerStats;

use crate::clock::Clock;
use crate::disk::{Identity, KnownPeers, MemberBootstrapInfo, StaleDataMarker};
use crate::requests::Request;
use crate::tls::Tls;
use arc_swap::ArcSwap;
use berth_futures::{boxed, boxed_fn};
use berth_replica::{Input, Member, Membership, Message, MessageType};
use berth_wire::maps::CollectMap as _;
use claim::ForeignClusterClaim;
use frame::{Hello, MemberAttributes, PROTOCOL_VERSION_RANGE, RejectReason, StreamKind};
use inbound::InboundConnections;
use log_space::AtomicLogSpace;
use outbox::Outbox;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Per-peer queue capacity for small control messages; overflow is dropped. A leader sends a few per heartbeat.
const CONTROL_QUEUE_CAPACITY: usize = 1_024;
/// Per-peer queue capacity for appends and forwarded writes. Overflow is dropped, and Raft resends from the
/// peer's match index.
const BULK_QUEUE_CAPACITY: usize = 512;
/// Limit on entry bytes queued per peer. Further entries are dropped until the peer catches up.
const MAX_QUEUED_ENTRY_BYTES: usize = 16 << 20;
/// Maximum concurrent outgoing snapshots. Each pins its state in memory and uses all available bandwidth.
const MAX_CONCURRENT_SNAPSHOTS: usize = 2;
/// Maximum number of peers whose handshake data is cached; more than any cluster has.
const MAX_CACHED_HANDSHAKES: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Timeout for a membership change.
    pub(crate) change: Duration,
    /// The election timeout in milliseconds.
    pub(crate) election_ms: u64,
}

/// Cluster state shared by the event loop, peer connections and HTTP handlers.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) identity: Identity,
    data_dir_id: u64,
    /// Where a snapshot from the leader waits for the event loop.
    data_dir: PathBuf,
    /// The initial members; empty if bootstrapped as a single member. After a join, the members at that time.
    initial_members: Vec<Member>,
    token: Option<String>,
    pub(crate) timeouts: Timeouts,
    /// TLS settings for peers with HTTPS URLs.
    pub(crate) tls: Option<Arc<Tls>>,
    /// Whether a member's peer URLs are updated automatically when it advertises new ones. Otherwise only
    /// bootstrap and explicit membership changes set them.
    dynamic_addresses: bool,
    /// This member's name and URLs, as configured by its command-line flags.
    local_member: Member,
    membership: ArcSwap<Membership>,
    /// IDs of members whose removal is final: no quorum depends on them any more. Their connections are rejected.
    released: Mutex<BTreeSet<u64>>,
    /// Limits concurrent membership changes being forwarded to the leader.
    change_permits: Semaphore,
    /// Each peer's self-reported attributes.
    handshakes: Mutex<BTreeMap<u64, Member>>,
    /// Alternative URLs for unreachable members, obtained from other peers.
    discovered_urls: Mutex<BTreeMap<u64, Vec<String>>>,
    known_peers: KnownPeers,
    pub(crate) inbox: Inbox,
    inbound: InboundConnections,
    links: ArcSwap<BTreeMap<u64, Arc<Link>>>,
    snapshots: Semaphore,
    pub(crate) clock: Clock,
    /// This member's WAL space status, as reported to peers.
    pub(crate) log_space: AtomicLogSpace,
    /// Whether the cluster has a leader.
    has_leader: AtomicBool,
    /// Monotonic time of the last leader change.
    leader_changed_at: AtomicU64,
    claim: ForeignClusterClaim,
    appends_sent: AtomicU64,
    appends_received: AtomicU64,
}

impl Cluster {
    pub(crate) fn new(
        origin: MemberBootstrapInfo,
        local_member: Member,
        known_peers: KnownPeers,
        claim_marker: StaleDataMarker,
        wake: SyncSender<Request>,
        clock: Clock,
        timeouts: Timeouts,
    ) -> Cluster {
        Cluster {
            local_member: Member {
                id: origin.identity.member,
                ..local_member
            },
            identity: origin.identity,
            data_dir_id: origin.data_dir_id,
            data_dir: PathBuf::new(),
            initial_members: origin.initial_members,
            token: origin.token,
            timeouts,
            tls: None,
            dynamic_addresses: false,
            membership: ArcSwap::default(),
            released: Mutex::default(),
            change_permits: Semaphore::new(forward_change::MAX_IN_FLIGHT),
            handshakes: Mutex::default(),
            discovered_urls: Mutex::default(),
            known_peers,
            inbox: Inbox::new(wake),
            inbound: InboundConnections::default(),
            links: ArcSwap::default(),
            snapshots: Semaphore::new(MAX_CONCURRENT_SNAPSHOTS),
            clock,
            log_space: AtomicLogSpace::default(),
            has_leader: AtomicBool::new(false),
            leader_changed_at: AtomicU64::new(0),
            claim: ForeignClusterClaim::new(claim_marker),
            appends_sent: AtomicU64::new(0),
            appends_received: AtomicU64::new(0),
        }
    }

    /// Sets the TLS settings for connecting to peers with HTTPS URLs.
    pub(crate) fn with_tls(self, tls: Option<Arc<Tls>>) -> Cluster {
        Cluster { tls, ..self }
    }

    pub(crate) fn with_data_dir(self, data_dir: PathBuf) -> Cluster {
        Cluster { data_dir, ..self }
    }

    /// Sets whether members may change their addresses.
    pub(crate) fn with_dynamic_addresses(self, dynamic_addresses: bool) -> Cluster {
        Cluster {
            dynamic_addresses,
            ..self
        }
    }

    /// The locally known members, sorted by ID.
    pub(crate) fn members(&self) -> Vec<Member> {
        let membership = self.membership.load();
        let known = membership
            .members
            .values()
            .filter(|member| membership.contains(member.id));
        let mut members: Vec<Member> = known.map(|member| self.fill_attributes(member)).collect();
        if members.is_empty() && !self.initial_members.is_empty() {
            members = self
                .initial_members
                .iter()
                .map(|member| self.fill_attributes(member))
                .collect();
            members.sort_unstable_by_key(|member| member.id);
        } else if members.is_empty() {
            members.push(self.local_member.clone());
        }
        members
    }

    /// The member list as shown to clients. A newly started member's client URLs take a few ticks to be
    /// replicated; until then, the URLs from its peer handshake are shown, so that clients do not drop that
    /// endpoint.
    pub(crate) fn members_for_clients(&self) -> Vec<Member> {
        let mut members = self.members();
        let handshakes = locked(&self.handshakes);
        for member in members.iter_mut().filter(|member| member.client_urls.is_empty()) {
            if let Some(reported) = handshakes.get(&member.id) {
                member.name.clone_from(&reported.name);
                member.client_urls.clone_from(&reported.client_urls);
            }
        }
        members
    }

    /// The last applied membership.
    pub(crate) fn membership(&self) -> Arc<Membership> {
        self.membership.load_full()
    }

    /// The initial members, or the members at the time this one joined.
    pub(crate) fn initial_members(&self) -> &[Member] {
        &self.initial_members
    }

    /// The cluster information returned to a joining member.
    fn info_for_joining_member(&self) -> ClusterInfo {
        let members = if self.membership.load().is_empty() {
            Vec::new()
        } else {
            self.members()
        };
        let heard_urls = |id| Some(locked(&self.handshakes).get(&id)?.peer_urls.clone());
        let known = members.into_iter().map(|member| MemberInfo {
            heard_urls: heard_urls(member.id)
                .filter(|_| self.dynamic_addresses)
                .unwrap_or_default(),
            id: member.id,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
        });
        ClusterInfo {
            cluster: self.identity.cluster,
            token: self.token.clone(),
            members: known.collect(),
            led: self.has_leader.load(Ordering::Relaxed),
        }
    }

    /// Marks a member's removal as final: no quorum depends on it any more. Its next connection is rejected
    /// with a "removed" error.
    pub(crate) fn mark_removal_final(&self, id: u64) {
        locked(&self.released).insert(id);
    }

    /// Whether a member's removal is final: every member that might still count on it for a quorum knows
    /// about the removal.
    fn is_removal_final(&self, id: u64) -> bool {
        locked(&self.released).contains(&id)
    }

    /// All candidate peer URLs of a member.
    fn peer_urls(&self, id: u64) -> Vec<String> {
        let mut urls = self.direct_peer_urls(id);
        let looked_up = locked(&self.discovered_urls).get(&id).cloned().unwrap_or_default();
        let more: Vec<String> = looked_up.into_iter().filter(|url| !urls.contains(url)).collect();
        urls.extend(more);
        urls
    }

    /// A member's peer URLs, excluding those obtained from other peers.
    fn direct_peer_urls(&self, id: u64) -> Vec<String> {
        let membership = self.membership.load();
        let bare = Member::with_id(id);
        let mut urls = self
            .fill_attributes(membership.members.get(&id).unwrap_or(&bare))
            .peer_urls;
        if let Some(peer) = locked(&self.handshakes).get(&id)
            && (urls.is_empty() || self.dynamic_addresses)
        {
            let reported = &peer.peer_urls;
            urls.retain(|url| !reported.contains(url));
            urls.splice(..0, reported.iter().cloned());
        }
        // If this member now has the peer's old address, addresses were swapped, possibly with a third
        // member. Neither side can reach the other to announce its new address, so try the addresses of all
        // members.
        if self.dynamic_addresses
            && urls
                .first()
                .is_some_and(|url| self.local_member.peer_urls.contains(url))
        {
            let others = membership.members.values().filter(|member| member.id != id);
            urls.extend(others.flat_map(|member| member.peer_urls.iter().cloned()));
        }
        urls
    }

    /// Returns `member` with any missing name or URLs filled in from the bootstrap configuration.
    fn fill_attributes(&self, member: &Member) -> Member {
        let mut member = member.clone();
        let own = std::slice::from_ref(&self.local_member);
        let configured = own
            .iter()
            .chain(&self.initial_members)
            .find(|configured| configured.id == member.id);
        if let Some(configured) = configured {
            if member.name.is_empty() {
                member.name.clone_from(&configured.name);
            }
            if member.peer_urls.is_empty() {
                member.peer_urls.clone_from(&configured.peer_urls);
            }
            if member.client_urls.is_empty() {
                member.client_urls.clone_from(&configured.client_urls);
            }
        }
        member
    }

    /// Finds a member whose self-reported name or URLs are not in the replicated member list yet. Called only
    /// on the leader.
    pub(crate) fn member_with_unpublished_attributes(&self) -> Option<Member> {
        let membership = self.membership.load();
        let handshakes = locked(&self.handshakes);
        let reported = handshakes.values();
        std::iter::once(&self.local_member)
            .chain(reported)
            .find_map(|reported| {
                let known = membership.members.get(&reported.id)?;
                if !membership.contains(reported.id) {
                    return None;
                }

                let wanted = Member {
                    id: known.id,
                    name: reported.name.clone(),
                    peer_urls: self.peer_urls_to_publish(known, reported, &membership, &handshakes),
                    client_urls: reported.client_urls.clone(),
                };
                (wanted != *known).then_some(wanted)
            })
    }

    /// The peer URLs that the member list should have for a member, given its entry there (`known`) and what it has
    /// reported about itself.
    fn peer_urls_to_publish(
        &self,
        known: &Member,
        reported: &Member,
        membership: &Membership,
        handshakes: &BTreeMap<u64, Member>,
    ) -> Vec<String> {
        if known.peer_urls.is_empty() {
            let configured = self.fill_attributes(known).peer_urls;
            return if configured.is_empty() {
                reported.peer_urls.clone()
            } else {
                configured
            };
        }
        if !self.dynamic_addresses || reported.peer_urls.is_empty() {
            return known.peer_urls.clone();
        }

        let mut others = membership.members.values().filter(|other| other.id != reported.id);
        let holder = others.find(|other| other.peer_urls.iter().any(|url| reported.peer_urls.contains(url)));
        let Some(holder) = holder else {
            return reported.peer_urls.clone();
        };

        // The reported address still belongs to another member, so take it over only after that member has
        // reported a new address.
        let holder_report = if holder.id == self.local_member.id {
            Some(&self.local_member)
        } else {
            handshakes.get(&holder.id)
        };
        let has_moved =
            holder_report.is_some_and(|report| !report.peer_urls.is_empty() && report.peer_urls != holder.peer_urls);
        if !has_moved {
            return known.peer_urls.clone();
        }

        // Peer URLs must be unique, so two members that swapped addresses would wait forever for each other's old
        // URL. Break the deadlock by publishing the new URL with a trailing slash, which counts as distinct and
        // frees the old URL.
        reported.peer_urls.iter().map(|url| format!("{url}/")).collect()
    }

    /// Whether the cluster has, or started with, more than one member.
    pub(crate) fn is_multi_member(&self) -> bool {
        self.initial_members.len() > 1 || self.membership.load().members.len() > 1
    }

    /// Records that the leader changed or was lost.
    pub(crate) fn on_leader_change(&self, has_leader: bool) {
        self.has_leader.store(has_leader, Ordering::Relaxed);
        self.leader_changed_at.store(self.clock.now(), Ordering::Relaxed);
        if has_leader {
            self.clear_foreign_cluster_claim();
        }
    }

    /// Monotonic time of the last leader change.
    pub(crate) fn leader_changed_at(&self) -> u64 {
        self.leader_changed_at.load(Ordering::Relaxed)
    }

    /// The WAL space status that a peer last reported.
    pub(crate) fn peer_log_space(&self, id: u64) -> LogSpace {
        let links = self.links.load();
        links.get(&id).map_or(LogSpace::Unknown, |link| link.log_space.get())
    }

    /// The connections to the other members.
    pub(crate) fn links(&self) -> Arc<BTreeMap<u64, Arc<Link>>> {
        self.links.load_full()
    }

    /// Append messages sent and received.
    pub(crate) fn append_message_counts(&self) -> (u64, u64) {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        (read(&self.appends_sent), read(&self.appends_received))
    }

    fn build_hello(&self, to: u64, stream: StreamKind) -> Hello {
        Hello {
            protocol: Hello::protocol_name(),
            versions: PROTOCOL_VERSION_RANGE,
            cluster: self.identity.cluster,
            from: self.identity.member,
            to,
            birth: self.data_dir_id,
            stream,
            about: MemberAttributes::from_member(&self.local_member),
            led: self.has_leader.load(Ordering::Relaxed),
        }
    }

    /// Whether `id` is a member according to local state, which may lag behind a recent addition.
    fn is_member(&self, id: u64) -> bool {
        let is_initial = || self.initial_members.iter().any(|member| member.id == id);
        self.membership.load().members.contains_key(&id) || is_initial()
    }

    /// Verifies a peer's data directory ID and records its handshake. Blocks on a disk write at first contact.
    fn register_peer(&self, id: u64, data_dir_id: u64, attributes: MemberAttributes) -> Result<(), RejectReason> {
        let verified = if self.is_member(id) {
            self.known_peers.verify_member(id, data_dir_id)
        } else {
            Ok(self.known_peers.verify_non_member(id, data_dir_id))
        };
        match verified {
            Ok(is_expected_dir) if is_expected_dir => {}
            Ok(_) => return Err(RejectReason::OtherData),
            Err(error) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot record the peer in the data directory"
                );
                return Err(RejectReason::Busy);
            }
        }

        let mut handshakes = locked(&self.handshakes);
        if handshakes.len() >= MAX_CACHED_HANDSHAKES {
            handshakes.retain(|cached_id, _| self.is_member(*cached_id));
        }
        if handshakes.len() < MAX_CACHED_HANDSHAKES || handshakes.contains_key(&id) {
            handshakes.insert(id, attributes.into_member(id));
        }
        Ok(())
    }

    /// Validates an incoming hello and returns the negotiated protocol version. Blocks on a disk write at
    /// first contact.
    fn validate_hello(&self, hello: Hello) -> Result<u16, RejectReason> {
        let version = hello.common_version().ok_or(RejectReason::Version)?;
        if hello.cluster != self.identity.cluster {
            if hello.led {
                self.record_foreign_hello(&hello);
            }
            return Err(RejectReason::Cluster);
        }
        if hello.to != self.identity.member || hello.from == hello.to || hello.from == 0 {
            return Err(RejectReason::Address);
        }
        // A removed member may still be needed to commit its own removal, so reject it only once the removal is final.
        if self.is_removal_final(hello.from) {
            return Err(RejectReason::Removed);
        }
        self.register_peer(hello.from, hello.birth, hello.about)?;
        Ok(version)
    }
}

/// The outgoing streams to one peer. Dropping this stops their tasks.
struct OutboundPeerStreams {
    link: Arc<Link>,
    control: Outbox,
    bulk: Outbox,
}

/// The event loop's handle for sending to peers.
pub(crate) struct Peers {
    cluster: Arc<Cluster>,
    runtime: tokio::runtime::Handle,
    streams: BTreeMap<u64, OutboundPeerStreams>,
}

impl Peers {
    pub(crate) fn new(cluster: Arc<Cluster>, runtime: tokio::runtime::Handle) -> Peers {
        Peers {
            cluster,
            runtime,
            streams: BTreeMap::new(),
        }
    }

    /// The shared cluster state.
    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Opens and closes peer connections to match the membership.
    pub(crate) fn sync_membership(&mut self, membership: &Membership) {
        self.cluster.membership.store(Arc::new(membership.clone()));
        let own_id = self.cluster.identity.member;
        // A joining member has no membership yet and uses the list it received at join time.
        let member_ids = if membership.is_empty() {
            self.cluster.initial_members.iter().map(|member| member.id).collect()
        } else {
            membership.members.keys().copied().collect::<Vec<_>>()
        };

        let unpersisted = self.cluster.known_peers.unpersisted_members(&member_ids);
        if !unpersisted.is_empty() {
            let cluster = Arc::clone(&self.cluster);
            self.runtime.spawn_blocking(boxed_fn(move || {
                for (id, data_dir_id) in unpersisted {
                    if let Err(error) = cluster.known_peers.verify_member(id, data_dir_id) {
                        let error = &error as &dyn std::error::Error;
                        tracing::error!(error, "cannot record the peer in the data directory");
                    }
                }
            }));
        }

        self.streams.retain(|id, _| member_ids.contains(id));
        for id in member_ids {
            if id != own_id && !self.streams.contains_key(&id) {
                self.connect(id);
            }
        }

        let links = self
            .streams
            .values()
            .map(|streams| (streams.link.id, Arc::clone(&streams.link)));
        self.cluster.links.store(Arc::new(links.collect_map()));
    }

    fn connect(&mut self, id: u64) {
        let link = Arc::new(Link::new(id));
        let (control, control_outlet) = outbox::new(CONTROL_QUEUE_CAPACITY);
        let (bulk, bulk_outlet) = outbox::new(BULK_QUEUE_CAPACITY);
        for (stream, outlet) in [(StreamKind::Control, control_outlet), (StreamKind::Bulk, bulk_outlet)] {
            let sender = sender::run(Arc::clone(&self.cluster), Arc::clone(&link), stream, outlet);
            self.runtime.spawn(boxed(sender));
        }
        self.streams.insert(id, OutboundPeerStreams { link, control, bulk });
    }

    /// Whether the peer is currently connected.
    pub(crate) fn is_reachable(&self, id: u64) -> bool {
        self.streams.get(&id).is_some_and(|streams| streams.link.is_up())
    }

    /// Queues or drops a message without blocking. A forwarded write for a disconnected peer is returned to the inbox.
    pub(crate) fn send(&self, message: Message) {
        let Some(streams) = self.streams.get(&message.to) else {
            return tracing::debug!(to = message.to, "dropped a message to an unknown peer");
        };
        let link = &streams.link;
        let kind = message.get_msg_type();
        if kind == MessageType::MsgPropose && !link.is_up() {
            return self.cluster.inbox.push(Input::Message(message), None);
        }
        let large = matches!(kind, MessageType::MsgAppend | MessageType::MsgPropose);
        let (stream, outbox) = if large {
            (StreamKind::Bulk, &streams.bulk)
        } else {
            (StreamKind::Control, &streams.control)
        };
        let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        let waiting = link.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let fits = waiting == 0 || waiting + bytes <= MAX_QUEUED_ENTRY_BYTES;
        let sent =
            fits && link.connected_flag(stream).load(Ordering::Relaxed) && outbox.send(message, bytes, link).is_ok();
        if !sent {
            link.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            link.record_drop();
        } else if kind == MessageType::MsgAppend {
            self.cluster.appends_sent.fetch_add(1, Ordering::Relaxed);
            locked(&link.stats).sent += 1;
        }
    }

    /// Sends a snapshot in the background. The result arrives in the inbox.
    pub(crate) fn send_snapshot(&self, message: Message, index: u64, store: Box<berth_store::Store>) {
        let to = message.to;
        let Some(streams) = self.streams.get(&to) else {
            let lost = Input::SnapshotSent {
                to,
                index,
                delivered: false,
            };
            return self.cluster.inbox.push(lost, None);
        };
        let cluster = Arc::clone(&self.cluster);
        let link = Arc::clone(&streams.link);
        self.runtime
            .spawn(boxed(snapshot::send(cluster, link, message, index, store)));
    }

    /// Notifies a member of its removal.
    pub(crate) fn send_removal_notice(&self, to: u64) {
        self.cluster.mark_removal_final(to);
        if let Some(streams) = self.streams.get(&to) {
            // Ignore a full send queue: the removal notice is sent again later.
            drop(streams.control.send_removal_notice());
        }
    }

    /// Takes the peers for which messages were dropped since the last call. Call once per tick.
    pub(crate) fn take_unreachable(&self) -> Vec<u64> {
        let lost = |streams: &&OutboundPeerStreams| streams.link.has_dropped.swap(false, Ordering::Relaxed);
        self.streams
            .values()
            .filter(lost)
            .map(|streams| streams.link.id)
            .collect()
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

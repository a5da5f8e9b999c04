//! The other members: what is sent to them, what comes from them, and what is known about them.
//!
//! The event loop hands messages to a [`Peers`], which never waits: what does not fit is dropped and counts as unreachable. What
//! comes from other members is put into the [`Inbox`], which the event loop looks into before it takes requests.

pub(crate) mod call;
mod callers;
mod claim;
mod frame;
#[cfg(test)]
mod fuzz;
mod http;
mod inbox;
mod inquiry;
mod link;
mod listener;
mod outbox;
mod room;
mod sender;
mod snapshot;
mod stats;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

pub(crate) use inbox::Inbox;
pub(crate) use inquiry::{ClusterInfo, MemberInfo, ask};
pub(crate) use link::Link;
pub(crate) use listener::{PeerServing, serve};
pub(crate) use room::LogRoom;
pub(crate) use stats::Figures;

use crate::clock::Clock;
use crate::disk::{ClaimNote, Identity, KnownPeers, MemberOrigin};
use crate::requests::Request;
use crate::tls::Tls;
use arc_swap::ArcSwap;
use berth_replica::{Input, Member, Message, MessageType, Roster};
use callers::Callers;
use claim::Claim;
use frame::{Hello, MemberAttributes, Reason, Stream, VERSIONS};
use outbox::Outbox;
use room::SharedRoom;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Small messages that wait for one member; one more is dropped. A leader sends a few in each heartbeat.
const CONTROL_QUEUE: usize = 1_024;
/// Appends and forwarded writes that wait for one member; one more is dropped, and Raft sends again from where it knows the
/// member to be.
const BULK_QUEUE: usize = 512;
/// Bytes of entries among them. A member that is so far behind gets no more before it has caught up.
const BULK_BYTES: usize = 16 << 20;
/// Snapshots on their way to other members; each takes memory for its state and all of the network it can get.
const MAX_SNAPSHOTS: usize = 2;
/// What members say about themselves is remembered for so many; a cluster has fewer.
const MAX_HEARD: usize = 64;

/// How long is waited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// For a change of the membership to be made.
    pub(crate) change: Duration,
    /// For a member that does not lead to hear of one that does; milliseconds.
    pub(crate) election_ms: u64,
}

/// What a member said when it was last met.
#[derive(Debug)]
struct Introduction {
    member: Member,
    /// The highest version of the protocol that both speak.
    version: u16,
}

/// What event loop, connections and HTTP share about the cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) identity: Identity,
    birth: u64,
    /// Those named when the cluster was formed; empty for a member that was alone then. If it joined, those of that moment.
    founders: Vec<Member>,
    token: Option<String>,
    pub(crate) timeouts: Timeouts,
    /// For members whose URLs are https.
    pub(crate) tls: Option<Arc<Tls>>,
    /// Members say where they are reached, and may say something else later. Else it is what the cluster was formed or changed with.
    members_move: bool,
    /// This member as its flags describe it.
    own: Member,
    roster: ArcSwap<Roster>,
    /// Those that left and are needed no more; no more than have left.
    leavers: Mutex<BTreeSet<u64>>,
    /// Places of changes that are on their way to the leader.
    calls: Semaphore,
    /// What the other members say about themselves.
    heard: Mutex<BTreeMap<u64, Introduction>>,
    /// The URLs that other members have for one that could not be reached.
    looked_up: Mutex<BTreeMap<u64, Vec<String>>>,
    known_peers: KnownPeers,
    pub(crate) inbox: Inbox,
    callers: Callers,
    links: ArcSwap<BTreeMap<u64, Arc<Link>>>,
    snapshots: Semaphore,
    pub(crate) clock: Clock,
    /// What this member tells the others of its log.
    pub(crate) room: SharedRoom,
    /// There is a leader.
    led: AtomicBool,
    /// When the leader of now became it, on the clock.
    led_since: AtomicU64,
    claim: Claim,
    appends_sent: AtomicU64,
    appends_received: AtomicU64,
}

impl Cluster {
    pub(crate) fn new(
        origin: MemberOrigin,
        own: Member,
        known_peers: KnownPeers,
        claim_note: ClaimNote,
        wake: SyncSender<Request>,
        clock: Clock,
        timeouts: Timeouts,
    ) -> Cluster {
        Cluster {
            own: Member {
                id: origin.identity.member,
                ..own
            },
            identity: origin.identity,
            birth: origin.birth,
            founders: origin.founders,
            token: origin.token,
            timeouts,
            tls: None,
            members_move: false,
            roster: ArcSwap::default(),
            leavers: Mutex::default(),
            calls: Semaphore::new(call::MAX_CALLS),
            heard: Mutex::default(),
            looked_up: Mutex::default(),
            known_peers,
            inbox: Inbox::new(wake),
            callers: Callers::default(),
            links: ArcSwap::default(),
            snapshots: Semaphore::new(MAX_SNAPSHOTS),
            clock,
            room: SharedRoom::default(),
            led: AtomicBool::new(false),
            led_since: AtomicU64::new(0),
            claim: Claim::new(claim_note),
            appends_sent: AtomicU64::new(0),
            appends_received: AtomicU64::new(0),
        }
    }

    /// The same, with what it takes to call members whose URLs are https.
    pub(crate) fn with_tls(self, tls: Option<Arc<Tls>>) -> Cluster {
        Cluster { tls, ..self }
    }

    /// The same, where members may get other addresses.
    pub(crate) fn with_moves(self, members_move: bool) -> Cluster {
        Cluster { members_move, ..self }
    }

    /// The members, by id, as well as they are known here.
    pub(crate) fn members(&self) -> Vec<Member> {
        let roster = self.roster.load();
        let known = roster
            .members
            .values()
            .filter(|member| roster.contains(member.id));
        let mut members: Vec<Member> = known.map(|member| self.completed(member)).collect();
        if members.is_empty() && !self.founders.is_empty() {
            members = self
                .founders
                .iter()
                .map(|member| self.completed(member))
                .collect();
            members.sort_unstable_by_key(|member| member.id);
        } else if members.is_empty() {
            members.push(self.own.clone());
        }
        members
    }

    /// The members as clients see them. The leader publishes a member's client URLs some ticks after its start; until then they
    /// are what the member said here, so that no client drops it from its endpoints.
    pub(crate) fn listed(&self) -> Vec<Member> {
        let mut members = self.members();
        let heard = locked(&self.heard);
        for member in members.iter_mut().filter(|member| member.client_urls.is_empty()) {
            if let Some(said) = heard.get(&member.id) {
                member.name.clone_from(&said.member.name);
                member.client_urls.clone_from(&said.member.client_urls);
            }
        }
        members
    }

    /// The membership as applied last.
    pub(crate) fn roster(&self) -> Arc<Roster> {
        self.roster.load_full()
    }

    /// Those that this member knows to have founded the cluster, or to have been there when it joined.
    pub(crate) fn founders(&self) -> &[Member] {
        &self.founders
    }

    /// The answer to one who is about to join.
    fn info(&self) -> ClusterInfo {
        let members = if self.roster.load().is_empty() {
            Vec::new()
        } else {
            self.members()
        };
        let heard_urls = |id| Some(locked(&self.heard).get(&id)?.member.peer_urls.clone());
        let known = members.into_iter().map(|member| MemberInfo {
            heard_urls: heard_urls(member.id)
                .filter(|_| self.members_move)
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
            led: self.led.load(Ordering::Relaxed),
        }
    }

    /// This member has left, or was never needed any more: it is told so at its next call.
    pub(crate) fn let_go(&self, id: u64) {
        locked(&self.leavers).insert(id);
    }

    /// Whether a member left, and all that may need it know so.
    fn may_go(&self, id: u64) -> bool {
        locked(&self.leavers).contains(&id)
    }

    /// Where a member is reached.
    fn peer_urls(&self, id: u64) -> Vec<String> {
        let mut urls = self.own_peer_urls(id);
        let looked_up = locked(&self.looked_up).get(&id).cloned().unwrap_or_default();
        let more: Vec<String> = looked_up.into_iter().filter(|url| !urls.contains(url)).collect();
        urls.extend(more);
        urls
    }

    /// The same without what other members have said of it.
    fn own_peer_urls(&self, id: u64) -> Vec<String> {
        let roster = self.roster.load();
        let bare = Member::bare(id);
        let mut urls = self.completed(roster.members.get(&id).unwrap_or(&bare)).peer_urls;
        if let Some(heard) = locked(&self.heard).get(&id)
            && (urls.is_empty() || self.members_move)
        {
            let said = &heard.member.peer_urls;
            urls.retain(|url| !said.contains(url));
            urls.splice(..0, said.iter().cloned());
        }
        // This member has the other one's address, so they have swapped, perhaps with a third. Neither can call the other to say so.
        if self.members_move && urls.first().is_some_and(|url| self.own.peer_urls.contains(url)) {
            let others = roster.members.values().filter(|member| member.id != id);
            urls.extend(others.flat_map(|member| member.peer_urls.iter().cloned()));
        }
        urls
    }

    /// What is not in the replicated state yet is known from the forming of the cluster.
    fn completed(&self, member: &Member) -> Member {
        let mut member = member.clone();
        let own = std::slice::from_ref(&self.own);
        let more = own.iter().chain(&self.founders).find(|more| more.id == member.id);
        if let Some(more) = more {
            if member.name.is_empty() {
                member.name.clone_from(&more.name);
            }
            if member.peer_urls.is_empty() {
                member.peer_urls.clone_from(&more.peer_urls);
            }
            if member.client_urls.is_empty() {
                member.client_urls.clone_from(&more.client_urls);
            }
        }
        member
    }

    /// A member of which the replicated state does not tell what it says about itself. Only a leader asks.
    pub(crate) fn unpublished(&self) -> Option<Member> {
        let roster = self.roster.load();
        let heard = locked(&self.heard);
        let said = heard.values().map(|heard| &heard.member);
        std::iter::once(&self.own).chain(said).find_map(|said| {
            let known = roster
                .members
                .get(&said.id)
                .filter(|_| roster.contains(said.id))?;
            let mut wanted = Member {
                name: said.name.clone(),
                client_urls: said.client_urls.clone(),
                ..known.clone()
            };
            if wanted.peer_urls.is_empty() {
                wanted.peer_urls = self.completed(known).peer_urls;
                if wanted.peer_urls.is_empty() {
                    wanted.peer_urls.clone_from(&said.peer_urls);
                }
            } else if self.members_move && !said.peer_urls.is_empty() {
                // An address that was another member's is free when that one has said where it is now.
                let mut others = roster.members.values().filter(|other| other.id != said.id);
                let holder =
                    others.find(|other| other.peer_urls.iter().any(|url| said.peer_urls.contains(url)));
                let has_moved = |holder: &Member| {
                    let now = if holder.id == self.own.id {
                        Some(&self.own)
                    } else {
                        heard.get(&holder.id).map(|heard| &heard.member)
                    };
                    now.is_some_and(|now| !now.peer_urls.is_empty() && now.peer_urls != holder.peer_urls)
                };
                match holder {
                    None => wanted.peer_urls.clone_from(&said.peer_urls),
                    // Members that have swapped would wait for each other. Another spelling of the new address frees the old one.
                    Some(holder) if has_moved(holder) => {
                        wanted.peer_urls = said.peer_urls.iter().map(|url| format!("{url}/")).collect();
                    }
                    Some(_) => {}
                }
            }
            (wanted != *known).then_some(wanted)
        })
    }

    /// A member that may not know commands of this level: one of an earlier version, or one that was not met since this member
    /// started, unless the log has proved that all know them.
    pub(crate) fn without_level(&self, level: u16, proved: u16) -> Option<String> {
        let heard = locked(&self.heard);
        let knows = |id| {
            let version = heard.get(&id).map_or(proved, |met| met.version);
            id == self.identity.member || version >= level
        };
        let mut members = self.members().into_iter();
        let member = members.find(|member| !knows(member.id))?;
        Some(if member.name.is_empty() {
            format!("{:x}", member.id)
        } else {
            member.name
        })
    }

    /// Whether there are, or were, others.
    pub(crate) fn is_several(&self) -> bool {
        self.founders.len() > 1 || self.roster.load().members.len() > 1
    }

    /// The leader is another now, or there is none.
    pub(crate) fn led(&self, is_led: bool) {
        self.led.store(is_led, Ordering::Relaxed);
        self.led_since.store(self.clock.now(), Ordering::Relaxed);
        if is_led {
            self.end_claim();
        }
    }

    /// When the leader of now became it, on the clock.
    pub(crate) fn led_since(&self) -> u64 {
        self.led_since.load(Ordering::Relaxed)
    }

    /// What another member told last of its log.
    pub(crate) fn room_of(&self, id: u64) -> LogRoom {
        let links = self.links.load();
        links.get(&id).map_or(LogRoom::Unknown, |link| link.room.get())
    }

    /// The connections to the other members.
    pub(crate) fn links(&self) -> Arc<BTreeMap<u64, Arc<Link>>> {
        self.links.load_full()
    }

    /// Append messages sent and received.
    pub(crate) fn appends(&self) -> (u64, u64) {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        (read(&self.appends_sent), read(&self.appends_received))
    }

    fn hello(&self, to: u64, stream: Stream) -> Hello {
        Hello {
            protocol: Hello::protocol(),
            versions: VERSIONS,
            cluster: self.identity.cluster,
            from: self.identity.member,
            to,
            birth: self.birth,
            stream,
            about: MemberAttributes::of(&self.own),
            led: self.led.load(Ordering::Relaxed),
        }
    }

    /// Whether it is one as far as is known here; one that was just added may not be yet.
    fn is_member(&self, id: u64) -> bool {
        let founded = || self.founders.iter().any(|founder| founder.id == id);
        self.roster.load().members.contains_key(&id) || founded()
    }

    /// Whether a member that shows itself with this data directory may be listened to. Blocks, the first time.
    fn meet(&self, id: u64, birth: u64, version: u16, about: MemberAttributes) -> Result<(), Reason> {
        let met = if self.is_member(id) {
            self.known_peers.meet(id, birth)
        } else {
            Ok(self.known_peers.pass(id, birth))
        };
        match met {
            Ok(true) => {}
            Ok(false) => return Err(Reason::OtherData),
            Err(error) => {
                tracing::error!(error = &error as &dyn std::error::Error, "a member was not noted");
                return Err(Reason::Busy);
            }
        }
        let mut heard = locked(&self.heard);
        if heard.len() >= MAX_HEARD {
            heard.retain(|other, _| self.is_member(*other));
        }
        if heard.len() < MAX_HEARD || heard.contains_key(&id) {
            let member = about.member(id);
            heard.insert(id, Introduction { member, version });
        }
        Ok(())
    }

    /// Whether a call is taken, and with which version of the protocol. Blocks, the first time.
    fn judge(&self, hello: Hello) -> Result<u16, Reason> {
        let version = hello.common_version().ok_or(Reason::Version)?;
        if hello.cluster != self.identity.cluster {
            if hello.led {
                self.note_call(&hello);
            }
            return Err(Reason::Cluster);
        }
        if hello.to != self.identity.member || hello.from == hello.to || hello.from == 0 {
            return Err(Reason::Address);
        }
        // Who has left may be needed to find out that it has: until it is not, its calls are taken.
        if self.may_go(hello.from) {
            return Err(Reason::Removed);
        }
        self.meet(hello.from, hello.birth, version, hello.about)?;
        Ok(version)
    }
}

/// The streams to one member; their tasks end when they are dropped.
struct Streams {
    link: Arc<Link>,
    control: Outbox,
    bulk: Outbox,
}

/// The event loop's way to the other members.
pub(crate) struct Peers {
    cluster: Arc<Cluster>,
    runtime: tokio::runtime::Handle,
    streams: BTreeMap<u64, Streams>,
}

impl Peers {
    pub(crate) fn new(cluster: Arc<Cluster>, runtime: tokio::runtime::Handle) -> Peers {
        Peers {
            cluster,
            runtime,
            streams: BTreeMap::new(),
        }
    }

    /// What is known about the cluster.
    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Connects to those that are members now, and to nobody else.
    pub(crate) fn follow(&mut self, roster: &Roster) {
        self.cluster.roster.store(Arc::new(roster.clone()));
        let own = self.cluster.identity.member;
        // A member that joins knows nothing but whom it was told of.
        let known = if roster.is_empty() {
            self.cluster.founders.iter().map(|member| member.id).collect()
        } else {
            roster.members.keys().copied().collect::<Vec<_>>()
        };
        let newcomers = self.cluster.known_peers.newcomers(&known);
        if !newcomers.is_empty() {
            let cluster = Arc::clone(&self.cluster);
            self.runtime.spawn_blocking(move || {
                for (id, birth) in newcomers {
                    if let Err(error) = cluster.known_peers.meet(id, birth) {
                        let error = &error as &dyn std::error::Error;
                        tracing::error!(error, "a member was not noted");
                    }
                }
            });
        }
        self.streams.retain(|id, _| known.contains(id));
        for id in known {
            if id != own && !self.streams.contains_key(&id) {
                self.connect(id);
            }
        }
        let links = self
            .streams
            .values()
            .map(|streams| (streams.link.id, Arc::clone(&streams.link)));
        self.cluster.links.store(Arc::new(links.collect()));
    }

    fn connect(&mut self, id: u64) {
        let link = Arc::new(Link::new(id));
        let (control, control_outlet) = outbox::new(CONTROL_QUEUE);
        let (bulk, bulk_outlet) = outbox::new(BULK_QUEUE);
        for (stream, outlet) in [(Stream::Control, control_outlet), (Stream::Bulk, bulk_outlet)] {
            let sender = sender::run(Arc::clone(&self.cluster), Arc::clone(&link), stream, outlet);
            self.runtime.spawn(sender);
        }
        self.streams.insert(id, Streams { link, control, bulk });
    }

    /// Whether messages reach that member, as far as known.
    pub(crate) fn reaches(&self, id: u64) -> bool {
        self.streams.get(&id).is_some_and(|streams| streams.link.is_up())
    }

    /// Sends, or drops. A forwarded write that cannot leave comes back as an arrival.
    pub(crate) fn send(&self, message: Message) {
        let Some(streams) = self.streams.get(&message.to) else {
            return tracing::debug!(to = message.to, "message to nobody dropped");
        };
        let link = &streams.link;
        let kind = message.get_msg_type();
        if kind == MessageType::MsgPropose && !link.is_up() {
            return self.cluster.inbox.push(Input::Message(message), None);
        }
        let large = matches!(kind, MessageType::MsgAppend | MessageType::MsgPropose);
        let (stream, outbox) = if large {
            (Stream::Bulk, &streams.bulk)
        } else {
            (Stream::Control, &streams.control)
        };
        let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        let waiting = link.waiting.fetch_add(bytes, Ordering::Relaxed);
        let fits = waiting == 0 || waiting + bytes <= BULK_BYTES;
        let sent =
            fits && link.up(stream).load(Ordering::Relaxed) && outbox.send(message, bytes, link).is_ok();
        if !sent {
            link.waiting.fetch_sub(bytes, Ordering::Relaxed);
            link.drop_one();
        } else if kind == MessageType::MsgAppend {
            self.cluster.appends_sent.fetch_add(1, Ordering::Relaxed);
            locked(&link.figures).sent += 1;
        }
    }

    /// Sends a snapshot in the background; its outcome comes as an input.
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
        let (cluster, link) = (Arc::clone(&self.cluster), Arc::clone(&streams.link));
        self.runtime
            .spawn(snapshot::send(cluster, link, message, index, store));
    }

    /// Tells a member that it has left.
    pub(crate) fn send_removed(&self, to: u64) {
        self.cluster.let_go(to);
        if let Some(streams) = self.streams.get(&to) {
            // It is said again.
            drop(streams.control.send_removed());
        }
    }

    /// The members that something was not sent to since the last call. To be called once a tick.
    pub(crate) fn take_unreachable(&self) -> Vec<u64> {
        let lost = |streams: &&Streams| streams.link.lost.swap(false, Ordering::Relaxed);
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

//! Follows a quorum that was restored on another host: a member sets its store aside, and a gateway changes members.
//!
//! A host only acts on the response of a host that it knows and has called itself, so a removed host cannot use its
//! certificate to stop a member. The response needs a quorum read, so no host gives up a store for one that is down.

use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_services::follow::time_until_aligned_tick;
use berth_wire::cluster::HostDocument;
use berth_wire::ids::HostId;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::local_host::{CA_KEY_FILE, LocalHostConfig};
use crate::membership::quorum::{Intent, Peer, Purpose, StoreReport, save_epoch, saved_epoch};
use crate::membership::roles::StoreRole;
use crate::state::recovery::{Epoch, Recovery};
use crate::transport::tls::PeerTransport;

/// How often silent hosts are asked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A host that has not renewed its lease for this long cannot know which hosts are silent.
const RENEWAL_TIMEOUT: Duration = LEASE_HEARTBEAT_INTERVAL.saturating_mul(2);

/// Runs until the host leaves the cluster.
pub(super) async fn run(cluster: Weak<Cluster>, joined: Arc<JoinedHost>) {
    while let Some(cluster) = cluster.upgrade() {
        if let Err(error) = Box::pin(cluster.follow_or_finish(&joined)).await {
            tracing::warn!(reason = %error, "cannot change to the restored quorum; will retry");
        }
        drop(cluster);
        sleep(time_until_aligned_tick(POLL_INTERVAL)).await;
    }
}

impl JoinedHost {
    /// Whether the view is still that of a store which this host has given up.
    pub(super) fn has_superseded_view(&self) -> bool {
        let epoch = self.store.snapshot().epoch;
        self.awaited_epoch
            .send_if_modified(|awaited| awaited.take_if(|awaited| *awaited <= epoch).is_some());
        self.awaited_epoch.borrow().is_some()
    }

    /// Forgets all other members, also for the next start.
    pub(super) fn use_members(&self, members: Vec<String>) -> Result<(), ClusterError> {
        self.upstreams.replace_members(members.clone());
        self.identity.update_config(|own| own.peers = members).map(drop)
    }
}

impl Cluster {
    /// Runs before the agents start, which two old members would give a quorum to start duplicates.
    pub(super) async fn follow_at_start(&self, own: &mut LocalHostConfig) -> Result<(), ClusterError> {
        let peers = match self.store_control.member_state() {
            Some(member) => member
                .hosts
                .iter()
                .filter(|host| host.is_member && host.id != own.id)
                .map(Peer::of)
                .collect(),
            None => return Ok(()),
        };

        let transport = Arc::new(PeerTransport::open(self.dir.clone())?);
        let Some((epoch, report)) = self.find_successor(&transport, peers).await else {
            return Ok(());
        };

        log_change(&report, true);
        own.is_member = false;
        own.peers = report.members;
        self.dir.write_host_config(own)?;
        self.dir.remove_file(CA_KEY_FILE)?;
        self.store_control.set_role(StoreRole::Removed).await?;
        save_epoch(&self.dir, epoch)
    }

    /// Follows a quorum that another host has restored, or else finishes this host's own interrupted restore. Without
    /// either, it only saves the epoch of the current store.
    async fn follow_or_finish(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        let transport = joined.transport.background();
        let successor = self.find_successor(&transport, self.peers_to_ask(joined)).await;
        if successor.is_none() && Intent::read(&self.dir).is_none() {
            let view = joined.store.snapshot();
            // The epoch goes back when a backup is restored.
            if view.is_synced && !joined.has_superseded_view() {
                save_epoch(&self.dir, view.epoch)?;
            }
            return Ok(());
        }

        let _guard = self.change_lock.lock().await;
        // A command may have changed the store meanwhile.
        let Some((epoch, report)) = successor.filter(|(_, report)| self.successor_epoch(report).is_some()) else {
            return self.resume_quorum_restore(joined).await.map(drop);
        };

        let is_member = joined.identity.local_config().is_member;
        log_change(&report, is_member);
        joined.awaited_epoch.send_replace(Some(epoch));
        joined.use_members(report.members)?;
        berth_volumes::pause::wait_at("quorum-following").await;
        if is_member {
            self.demote_to_proxy(joined).await?;
        }
        save_epoch(&self.dir, epoch)
    }

    /// The hosts to ask whether the quorum was restored elsewhere, which would have replaced this host's store. A
    /// gateway (a host without a store member) asks only members, which keeps an outage cheap.
    fn peers_to_ask(&self, joined: &JoinedHost) -> Vec<Peer> {
        let own = joined.identity.local_config();
        let view = joined.store.snapshot();

        // A host that renews its lease in this host's store uses no other one.
        let is_view_current = view.is_synced && joined.heartbeat.renewed.borrow().elapsed() < RENEWAL_TIMEOUT;
        let is_asked = |host: &&HostDocument| {
            let id = HostId::new(&host.id);
            let uses_same_store = is_view_current && view.is_host_ready(&id);
            let are_both_gateways = !own.is_member && !host.is_member;
            id != own.id && !are_both_gateways && !uses_same_store
        };

        // Take the hosts from the view, else from the local member's data, else from the saved addresses.
        let mut peers: Vec<Peer> = if view.is_synced {
            let hosts = view.hosts.values().map(|host| &**host);
            hosts.filter(is_asked).map(Peer::of).collect()
        } else if let Some(member) = self.store_control.member_state()
            && !member.hosts.is_empty()
        {
            member.hosts.iter().filter(is_asked).map(Peer::of).collect()
        } else {
            own.peers.iter().cloned().map(Peer::at).collect()
        };

        // If one of these hosts has announced a new address, ask at that address as well.
        let announced = joined.upstreams.announced.borrow().clone();
        if let Some((id, endpoint)) = announced {
            let new = Peer { id: Some(id), endpoint };
            if peers.iter().any(|old| old.id == new.id && old.endpoint != new.endpoint) {
                peers.push(new);
            }
        }
        peers
    }

    /// Asks all `peers` at once, and returns the first report of a store that replaces this host's, with its epoch.
    async fn find_successor(&self, transport: &Arc<PeerTransport>, peers: Vec<Peer>) -> Option<(Epoch, StoreReport)> {
        let mut calls = JoinSet::new();
        for peer in peers {
            calls.spawn(peer.ask(Arc::clone(transport), Purpose::Follow));
        }
        loop {
            if let Ok(Some(Ok(report))) = calls.join_next().await?
                && let Some(epoch) = self.successor_epoch(&report)
            {
                return Some((epoch, report));
            }
        }
    }

    /// The epoch of the reported store, if that replaces the one which this host uses.
    fn successor_epoch(&self, report: &StoreReport) -> Option<Epoch> {
        let theirs = report.confirmed.as_ref()?;
        let is_successor = match self.store_control.member_state() {
            Some(member) => {
                let mut own = Recovery::parse(member.recovery.as_deref());
                own.ancestors
                    .extend(Intent::read(&self.dir).map(|intent| intent.cluster));
                theirs.supersedes(member.cluster, &own)
            }
            None => theirs.epoch > saved_epoch(&self.dir),
        };
        is_successor.then_some(theirs.epoch)
    }
}

fn log_change(report: &StoreReport, is_member: bool) {
    let data = if is_member {
        ", and keeps its old store as store.left-N"
    } else {
        ""
    };
    tracing::warn!(
        reporter = report.name,
        "the quorum was restored on another host: this one follows{data}"
    );
}

//! Session table of the UDP relay. Each client has its own upstream socket, which receives its responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use berth_dns_protocol::UdpPeer;
use tokio::net::UdpSocket;
use tokio::task::AbortHandle;

use crate::slots::RelaySlot;

/// When a client last sent or received a datagram.
#[derive(Debug, Clone)]
pub(crate) struct LastActivity {
    started: Instant,
    /// Time of the client's last datagram, in microseconds since `started`.
    at: Arc<AtomicU64>,
}

/// The relay session of one UDP client.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) upstream: Arc<UdpSocket>,
    /// The task that relays responses. The session is removed when it exits.
    pub(crate) response_task: AbortHandle,
    pub(crate) last_activity: LastActivity,
    pub(crate) slot: RelaySlot,
}

/// The UDP client sessions of one port.
#[derive(Debug)]
pub(crate) struct Clients {
    started: Instant,
    /// Each UDP client's session, with the timestamp of its entry in the LRU index `order`.
    sessions: BTreeMap<UdpPeer, (u64, Client)>,
    /// UDP clients sorted by last activity, for LRU eviction. The timestamps are refreshed only during eviction.
    order: BTreeSet<(u64, UdpPeer)>,
}

impl LastActivity {
    pub(crate) fn renew(&self) {
        let now = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.at.store(now, Ordering::Relaxed);
    }

    fn timestamp_micros(&self) -> u64 {
        self.at.load(Ordering::Relaxed)
    }
}

impl Clients {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            sessions: BTreeMap::new(),
            order: BTreeSet::new(),
        }
    }

    /// Creates an activity timestamp set to now.
    pub(crate) fn last_activity(&self) -> LastActivity {
        let last = LastActivity {
            started: self.started,
            at: Arc::default(),
        };
        last.renew();
        last
    }

    /// Returns an existing client's upstream socket and updates its activity time.
    pub(crate) fn upstream_socket(&mut self, peer: UdpPeer) -> Option<Arc<UdpSocket>> {
        let (_, client) = self.sessions.get(&peer)?;
        if client.response_task.is_finished() {
            // Drop the session, because the task that relays responses to this client has exited.
            self.remove(peer);
            return None;
        }
        client.last_activity.renew();
        Some(Arc::clone(&client.upstream))
    }

    pub(crate) fn insert(&mut self, peer: UdpPeer, client: Client) {
        let at = client.last_activity.timestamp_micros();
        self.order.insert((at, peer));
        self.sessions.insert(peer, (at, client));
    }

    /// Removes a UDP client's session if the task that relays its responses has exited. A newer session of
    /// the same client is kept.
    pub(crate) fn remove_if_finished(&mut self, peer: UdpPeer) {
        let is_finished = |(_, client): &(u64, Client)| client.response_task.is_finished();
        if self.sessions.get(&peer).is_some_and(is_finished) {
            self.remove(peer);
        }
    }

    /// Evicts the least recently active UDP client and returns its relay permit for reuse.
    pub(crate) fn evict_oldest(&mut self) -> Option<RelaySlot> {
        loop {
            let (indexed_at, oldest) = *self.order.first()?;
            let client = self.remove(oldest)?;
            if client.last_activity.timestamp_micros() > indexed_at {
                // This LRU entry is outdated: the client has been active since. Reinsert it with its new
                // timestamp instead of evicting it.
                self.insert(oldest, client);
                continue;
            }
            client.response_task.abort();
            return Some(client.slot);
        }
    }

    fn remove(&mut self, peer: UdpPeer) -> Option<Client> {
        let (at, client) = self.sessions.remove(&peer)?;
        self.order.remove(&(at, peer));
        Some(client)
    }
}

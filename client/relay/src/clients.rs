//! Those who send datagrams to a port that are passed on. Each has a socket of its own, to which the answers come.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use berth_dns::UdpPeer;
use tokio::net::UdpSocket;
use tokio::task::AbortHandle;

use crate::slots::RelaySlot;

/// When a client asked, or was answered, for the last time.
#[derive(Debug, Clone)]
pub(crate) struct LastActivity {
    started: Instant,
    /// Microseconds since then.
    at: Arc<AtomicU64>,
}

/// One of them.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) upstream: Arc<UdpSocket>,
    /// Sends the answers back. The client is forgotten when this has ended.
    pub(crate) response_task: AbortHandle,
    pub(crate) last_activity: LastActivity,
    pub(crate) slot: RelaySlot,
}

/// Those of a port.
#[derive(Debug)]
pub(crate) struct Clients {
    started: Instant,
    /// With the time by which they stand in the order.
    sessions: BTreeMap<UdpPeer, (u64, Client)>,
    /// By the time of their last word, as far as that was looked at.
    order: BTreeSet<(u64, UdpPeer)>,
}

impl LastActivity {
    pub(crate) fn renew(&self) {
        let now = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.at.store(now, Ordering::Relaxed);
    }

    fn at(&self) -> u64 {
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

    /// For a client that asks now.
    pub(crate) fn last_activity(&self) -> LastActivity {
        let last = LastActivity {
            started: self.started,
            at: Arc::default(),
        };
        last.renew();
        last
    }

    /// The socket of a client that asks again.
    pub(crate) fn socket(&mut self, peer: UdpPeer) -> Option<Arc<UdpSocket>> {
        let (_, client) = self.sessions.get(&peer)?;
        if client.response_task.is_finished() {
            // Its answers would not come back any more.
            self.remove(peer);
            return None;
        }
        client.last_activity.renew();
        Some(Arc::clone(&client.upstream))
    }

    pub(crate) fn insert(&mut self, peer: UdpPeer, client: Client) {
        let at = client.last_activity.at();
        self.order.insert((at, peer));
        self.sessions.insert(peer, (at, client));
    }

    /// Forgets a client whose answers have ended, unless it has begun anew.
    pub(crate) fn remove_if_finished(&mut self, peer: UdpPeer) {
        let is_finished = |(_, client): &(u64, Client)| client.response_task.is_finished();
        if self.sessions.get(&peer).is_some_and(is_finished) {
            self.remove(peer);
        }
    }

    /// Takes the place of the client that was silent for longest.
    pub(crate) fn evict_oldest(&mut self) -> Option<RelaySlot> {
        loop {
            let (indexed_at, oldest) = *self.order.first()?;
            let client = self.remove(oldest)?;
            if client.last_activity.at() > indexed_at {
                // It is not the oldest any more, or will be met again.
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

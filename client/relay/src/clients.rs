//! Those who send datagrams to a port that are passed on. Each has a socket of its own, to which the answers come.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use berth_dns::Asker;
use tokio::net::UdpSocket;
use tokio::task::AbortHandle;

use crate::places::Place;

/// When a client asked, or was answered, for the last time.
#[derive(Debug, Clone)]
pub(crate) struct LastWord {
    begun: Instant,
    /// Microseconds since then.
    at: Arc<AtomicU64>,
}

/// One of them.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) inside: Arc<UdpSocket>,
    /// Sends the answers back. The client is forgotten when this has ended.
    pub(crate) answers: AbortHandle,
    pub(crate) last_word: LastWord,
    pub(crate) place: Place,
}

/// Those of a port.
#[derive(Debug)]
pub(crate) struct Clients {
    begun: Instant,
    /// With the time by which they stand in the order.
    known: BTreeMap<Asker, (u64, Client)>,
    /// By the time of their last word, as far as that was looked at.
    order: BTreeSet<(u64, Asker)>,
}

impl LastWord {
    pub(crate) fn renew(&self) {
        let now = u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.at.store(now, Ordering::Relaxed);
    }

    fn at(&self) -> u64 {
        self.at.load(Ordering::Relaxed)
    }
}

impl Clients {
    pub(crate) fn new() -> Self {
        Self {
            begun: Instant::now(),
            known: BTreeMap::new(),
            order: BTreeSet::new(),
        }
    }

    /// For a client that asks now.
    pub(crate) fn last_word(&self) -> LastWord {
        let last = LastWord {
            begun: self.begun,
            at: Arc::default(),
        };
        last.renew();
        last
    }

    /// The socket of a client that asks again.
    pub(crate) fn socket(&mut self, asker: Asker) -> Option<Arc<UdpSocket>> {
        let (_, client) = self.known.get(&asker)?;
        if client.answers.is_finished() {
            // Its answers would not come back any more.
            self.remove(asker);
            return None;
        }
        client.last_word.renew();
        Some(Arc::clone(&client.inside))
    }

    pub(crate) fn insert(&mut self, asker: Asker, client: Client) {
        let at = client.last_word.at();
        self.order.insert((at, asker));
        self.known.insert(asker, (at, client));
    }

    /// Forgets a client whose answers have ended, unless it has begun anew.
    pub(crate) fn ended(&mut self, asker: Asker) {
        let is_over = |(_, client): &(u64, Client)| client.answers.is_finished();
        if self.known.get(&asker).is_some_and(is_over) {
            self.remove(asker);
        }
    }

    /// Takes the place of the client that was silent for longest.
    pub(crate) fn make_room(&mut self) -> Option<Place> {
        loop {
            let (then, oldest) = *self.order.first()?;
            let client = self.remove(oldest)?;
            if client.last_word.at() > then {
                // It is not the oldest any more, or will be met again.
                self.insert(oldest, client);
                continue;
            }
            client.answers.abort();
            return Some(client.place);
        }
    }

    fn remove(&mut self, asker: Asker) -> Option<Client> {
        let (at, client) = self.known.remove(&asker)?;
        self.order.remove(&(at, asker));
        Some(client)
    }
}

//! Names that are no services: the host's name servers are asked, and never in a circle.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_dns::HostServers;
use tokio::sync::watch;

use super::answer::HEADER_LEN;
use super::cache::ID_LEN;

/// The port of name servers, at which the host's are asked.
const DNS_PORT: u16 = 53;

/// What becomes of a question that was sent on: none until there is an answer, or nobody has one.
type PendingResponse = watch::Receiver<Option<Option<Vec<u8>>>>;

#[derive(Debug)]
pub(super) struct Forwarder {
    servers: HostServers,
    /// Where this process answers itself, at the port of name servers.
    listen_addresses: Vec<IpAddr>,
    /// Questions that are being asked. Where the host's server asks us in turn, the question comes back: it waits for its own
    /// answer then, once, and is not sent on for ever.
    in_flight: Mutex<HashMap<Vec<u8>, PendingResponse>>,
}

impl Forwarder {
    /// For a server that answers at these addresses.
    pub(super) fn new(listen_addresses: &[SocketAddr]) -> Self {
        let listen_addresses = listen_addresses
            .iter()
            .filter(|address| address.port() == DNS_PORT);
        Self {
            servers: HostServers::bypass_stub(),
            listen_addresses: listen_addresses.map(SocketAddr::ip).collect(),
            in_flight: Mutex::default(),
        }
    }

    fn in_flight(&self) -> MutexGuard<'_, HashMap<Vec<u8>, PendingResponse>> {
        // The map is changed by whole entries only.
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer of the first server that has one.
    pub(super) async fn forward(&self, query: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let key = dedup_key(query, is_tcp);
        let (sender, outcome) = watch::channel(None);
        let pending = match self.in_flight().entry(key.clone()) {
            std::collections::hash_map::Entry::Occupied(pending) => Some(pending.get().clone()),
            std::collections::hash_map::Entry::Vacant(entry) => {
                entry.insert(outcome);
                None
            }
        };
        if let Some(mut outcome) = pending {
            let response = outcome.wait_for(Option::is_some).await.ok()?.clone().flatten()?;
            return Some(adapt(response, query));
        }
        let _guard = InFlightGuard(self, key);
        let response = self.servers.forward(query, is_tcp, &self.own_servers()).await;
        // Who waits for it may have gone.
        let _ = sender.send(Some(response.clone()));
        response
    }

    /// Those of the host's servers that are ourselves.
    fn own_servers(&self) -> Vec<IpAddr> {
        let is_wildcard = self.listen_addresses.iter().any(IpAddr::is_unspecified);
        let is_own = |server: &IpAddr| {
            self.listen_addresses.contains(server) || (is_wildcard && is_local_address(*server))
        };
        self.servers.list().iter().copied().filter(is_own).collect()
    }
}

/// Only an address of the host can be taken.
fn is_local_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// A question that is being asked, until this is dropped.
struct InFlightGuard<'a>(&'a Forwarder, Vec<u8>);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight().remove(&self.1);
    }
}

/// The end of the name that a message asks for.
fn end_of_name(query: &[u8]) -> Option<usize> {
    let mut at = HEADER_LEN;
    loop {
        match usize::from(*query.get(at)?) {
            0 => return Some(at + 1),
            length => at += length + 1,
        }
    }
}

/// The same for the same question, whatever its number and the size of its letters.
fn dedup_key(query: &[u8], is_tcp: bool) -> Vec<u8> {
    let mut key = query.get(ID_LEN..).unwrap_or_default().to_vec();
    let end = end_of_name(query).map_or(HEADER_LEN - ID_LEN, |end| end - ID_LEN);
    if let Some(name) = key.get_mut(HEADER_LEN - ID_LEN..end) {
        name.make_ascii_lowercase();
    }
    key.push(u8::from(is_tcp));
    key
}

/// The answer to another one's question with the number and the letters of this one.
fn adapt(mut response: Vec<u8>, query: &[u8]) -> Vec<u8> {
    let name = HEADER_LEN..end_of_name(query).unwrap_or(HEADER_LEN);
    for part in [0..ID_LEN, name] {
        if let (Some(to), Some(from)) = (response.get_mut(part.clone()), query.get(part)) {
            to.copy_from_slice(from);
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn looped_query_is_recognized() {
        let query = |id: u8, name: &[u8]| {
            let mut bytes = vec![0, id, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 3];
            bytes.extend(name);
            // Its end, type 65, IN.
            bytes.extend([0, 0, 65, 0, 1]);
            bytes
        };
        let (first, again) = (query(1, b"wEb"), query(2, b"web"));
        assert_eq!(dedup_key(&first, false), dedup_key(&again, false));
        assert_ne!(dedup_key(&first, false), dedup_key(&first, true));
        assert_ne!(dedup_key(&first, false), dedup_key(&query(1, b"wex"), false));
        assert_eq!(adapt(first, &again), again);
        for noise in [&[][..], &[0; 5], &[0; 12], &[9; 14]] {
            assert_eq!(end_of_name(noise), None);
            assert!(!dedup_key(noise, false).is_empty());
        }
    }
}

//! Forwards queries for non-service names to the host's name servers, with loop protection.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_dns_protocol::HostNameServers;
use tokio::sync::watch;

use super::answer::HEADER_LEN;
use super::cache::ID_LEN;

/// The standard DNS port, used for upstream servers.
const DNS_PORT: u16 = 53;

/// Result of a forwarded query: `None` while pending, `Some(None)` if no server responded.
type PendingResponse = watch::Receiver<Option<Option<Vec<u8>>>>;

#[derive(Debug)]
pub(crate) struct Forwarder {
    servers: HostNameServers,
    /// The addresses on which this process listens on port 53.
    listen_addresses: Vec<IpAddr>,
    /// In-flight queries. If an upstream server forwards a query back here, the duplicate waits for the
    /// original instead of looping forever.
    in_flight: Mutex<HashMap<Vec<u8>, PendingResponse>>,
}

impl Forwarder {
    /// Creates a forwarder for a server that listens on these addresses.
    pub(crate) fn new(listen_addresses: &[SocketAddr]) -> Self {
        let listen_addresses = listen_addresses.iter().filter(|address| address.port() == DNS_PORT);
        Self {
            servers: HostNameServers::bypass_stub(),
            listen_addresses: listen_addresses.map(SocketAddr::ip).collect(),
            in_flight: Mutex::default(),
        }
    }

    fn in_flight(&self) -> MutexGuard<'_, HashMap<Vec<u8>, PendingResponse>> {
        // Lock poisoning is harmless: every update replaces whole entries.
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forwards the query and returns the first upstream response.
    pub(crate) async fn forward(&self, query: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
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
            return Some(adapt_response_to_query(response, query));
        }
        let _guard = InFlightGuard(self, key);
        let response = self.servers.forward(query, is_tcp, &self.own_servers()).await;
        // Share the response with identical in-flight queries. A send error only means that there are none.
        let _ = sender.send(Some(response.clone()));
        response
    }

    /// The host's configured name servers that point back to this process.
    fn own_servers(&self) -> Vec<IpAddr> {
        let is_wildcard = self.listen_addresses.iter().any(IpAddr::is_unspecified);
        let is_own =
            |server: &IpAddr| self.listen_addresses.contains(server) || (is_wildcard && is_local_address(*server));
        self.servers.list().iter().copied().filter(is_own).collect()
    }
}

/// Tests whether an address is local by trying to bind it.
fn is_local_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Removes a query from the in-flight map on drop.
struct InFlightGuard<'a>(&'a Forwarder, Vec<u8>);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight().remove(&self.1);
    }
}

/// Offset of the first byte after the QNAME.
fn end_of_name(query: &[u8]) -> Option<usize> {
    let mut at = HEADER_LEN;
    loop {
        match usize::from(*query.get(at)?) {
            0 => return Some(at + 1),
            length => at += length + 1,
        }
    }
}

/// Deduplication key for a query, ignoring its ID and the case of its name.
fn dedup_key(query: &[u8], is_tcp: bool) -> Vec<u8> {
    let mut key = query.get(ID_LEN..).unwrap_or_default().to_vec();
    let end = end_of_name(query).map_or(HEADER_LEN - ID_LEN, |end| end - ID_LEN);
    if let Some(name) = key.get_mut(HEADER_LEN - ID_LEN..end) {
        name.make_ascii_lowercase();
    }
    key.push(u8::from(is_tcp));
    key
}

/// Adapts the response to an identical query by copying in this query's ID and the letter case of its QNAME.
fn adapt_response_to_query(mut response: Vec<u8>, query: &[u8]) -> Vec<u8> {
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
            // Finish the question: the name's terminating zero byte, QTYPE 65 and QCLASS IN.
            bytes.extend([0, 0, 65, 0, 1]);
            bytes
        };
        let (first, again) = (query(1, b"wEb"), query(2, b"web"));
        assert_eq!(dedup_key(&first, false), dedup_key(&again, false));
        assert_ne!(dedup_key(&first, false), dedup_key(&first, true));
        assert_ne!(dedup_key(&first, false), dedup_key(&query(1, b"wex"), false));
        assert_eq!(adapt_response_to_query(first, &again), again);
        for noise in [&[][..], &[0; 5], &[0; 12], &[9; 14]] {
            assert_eq!(end_of_name(noise), None);
            assert!(!dedup_key(noise, false).is_empty());
        }
    }
}

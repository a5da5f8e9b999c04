//! Asks peers which of their endpoints are withdrawn, while the store cannot say so.
//!
//! The request goes to the peer server itself, because a host that has started without quorum opens its engine to no
//! other host. A peer that does not respond keeps its last report.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use berth_services::follow::time_until_aligned_tick;
use berth_wire::network::HostNetwork;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::NetworkAgent;
use crate::transport::http::post_json;
use crate::transport::tls::{PeerService, PeerTransport};

/// Responds with the host's withdrawn addresses, or null until it has observed its tasks.
pub(crate) const WITHDRAWN_PATH: &str = "/withdrawn";

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A slower peer would delay the next round. It is asked again in its next turn.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Each request costs a TLS handshake. Further peers wait for the next rounds.
const MAX_PEERS_PER_ROUND: usize = 16;

/// Withdrawn addresses, by the number of the host that has reported them.
pub(super) type Withdrawals = BTreeMap<u8, BTreeSet<Ipv4Addr>>;

/// The reports that a network was built from.
pub(super) fn saved_withdrawals(network: &HostNetwork) -> Withdrawals {
    let mut saved = Withdrawals::new();
    for address in &network.liveness.withdrawn {
        if let Some(host) = network.task_hosts.get(address) {
            saved.entry(*host).or_default().insert(*address);
        }
    }
    saved
}

/// The peers whose turn comes after that of `last`.
fn next_round(peers: &BTreeSet<u8>, last: u8) -> Vec<u8> {
    let later = peers.iter().filter(|peer| **peer > last);
    later
        .chain(peers.range(..=last))
        .copied()
        .take(MAX_PEERS_PER_ROUND)
        .collect()
}

async fn fetch(transport: Arc<PeerTransport>, peer: u8, endpoint: SocketAddr) -> Option<(u8, BTreeSet<Ipv4Addr>)> {
    let stream = transport.dial(&endpoint.to_string(), PeerService::Joining).await.ok()?;
    let withdrawn: Option<BTreeSet<Ipv4Addr>> = post_json(stream, WITHDRAWN_PATH, &(), RESPONSE_TIMEOUT).await.ok()?;
    Some((peer, withdrawn?))
}

impl NetworkAgent {
    pub(super) async fn poll_peer_endpoints(
        &self,
        is_view_current: impl Fn() -> bool + Send + Sync,
        transport: &Arc<PeerTransport>,
    ) {
        let mut last = None;
        loop {
            self.wait_until_active().await;
            sleep(time_until_aligned_tick(POLL_INTERVAL)).await;

            // A current view makes the peers' reports needless, so they are dropped.
            let mut reports = Withdrawals::new();
            if let Some(network) = self.local.current().filter(|_| !is_view_current()) {
                transport.note_hosts(network.peers.len() + 1);
                let mut peers: BTreeSet<u8> = network.task_hosts.values().copied().collect();
                peers.retain(|peer| !network.liveness.silent.contains(peer));

                let mut requests = JoinSet::new();
                // Each host starts after itself, so that they do not all ask the same peers at once.
                for number in next_round(&peers, last.unwrap_or(network.number)) {
                    last = Some(number);
                    if let Some(peer) = network.peers.get(&number) {
                        requests.spawn(fetch(Arc::clone(transport), number, peer.endpoint));
                    }
                }

                reports.clone_from(&self.withdrawals.borrow());
                reports.extend(requests.join_all().await.into_iter().flatten());
            }

            if *self.withdrawals.borrow() != reports {
                self.withdrawals.send_replace(reports);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_bounded_and_reach_every_peer() {
        assert_eq!(next_round(&[1, 3, 255].into(), 3), [255, 1, 3]);
        let (peers, mut asked, mut last) = ((1..=100).collect::<BTreeSet<u8>>(), BTreeSet::<u8>::new(), 40);
        for _ in 0..peers.len().div_ceil(MAX_PEERS_PER_ROUND) {
            let round = next_round(&peers, last);
            assert_eq!(round.len(), MAX_PEERS_PER_ROUND);
            last = *round.last().unwrap();
            asked.extend(round);
        }
        assert_eq!(asked, peers);
    }
}

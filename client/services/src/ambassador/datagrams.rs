//! Proxies UDP clients to a service's instances.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_dns_protocol::UdpResponder;
use berth_relay::{DatagramService, connect_upstream_udp, relay_datagrams};
use tokio::net::{UdpSocket, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;

use super::balancer::{BackendAddress, ConnectionGuard};
use super::route::Route;
use super::stats::increment;
use crate::registrations::Host;

/// Timeout for resolving a service instance's hostname. Kept short because the lookup blocks the port's other
/// UDP clients.
const DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// Relays datagrams until `stopped` is set.
pub(super) async fn serve(socket: UdpResponder, route: Arc<Route>, mut stopped: watch::Receiver<bool>) {
    let stopped = async { drop(stopped.wait_for(|stopped| *stopped).await) };
    relay_datagrams(socket, Arc::clone(&route), &route.slots, stopped).await;
}

impl DatagramService for Route {
    type SessionState = ConnectionGuard;

    async fn connect(&self) -> Option<(UdpSocket, ConnectionGuard)> {
        increment(&self.stats.connections);
        let mut tried = BTreeSet::new();
        while let Some(lease) = self.balancer.pick(&tried) {
            match connect_to_backend(lease.address()).await {
                Ok(socket) => {
                    self.record_backend_connected();
                    return Some((socket, lease));
                }
                Err(error) => {
                    tracing::debug!(service = self.service, instance = %lease.address(), %error, "an instance has no address");
                    increment(&self.stats.failures);
                    tried.insert(lease.address().clone());
                }
            }
        }
        self.record_no_backend();
        None
    }

    /// Resolves when the instance is deregistered, which ends the UDP session so that the client's next
    /// datagram goes to another instance.
    async fn backend_removed(&self, lease: &ConnectionGuard) {
        self.balancer.wait_until_deregistered(lease).await;
    }

    fn on_request(&self, length: usize) {
        let passed = &self.stats.bytes_to_service;
        passed.fetch_add(length as u64, Ordering::Relaxed);
    }

    fn on_response(&self, length: usize, first: Option<Duration>) {
        if let Some(time) = first {
            self.stats.first_byte.add(time);
        }
        let passed = &self.stats.bytes_to_clients;
        passed.fetch_add(length as u64, Ordering::Relaxed);
    }

    fn on_error(&self, lease: &ConnectionGuard, error: &io::Error) {
        tracing::debug!(service = self.service, instance = %lease.address(), %error, "cannot relay datagrams to an instance");
        increment(&self.stats.failures);
        self.balancer.record_result(lease.address(), false);
    }
}

async fn connect_to_backend(backend: &BackendAddress) -> io::Result<UdpSocket> {
    let address = match &backend.host {
        Host::Address(address) => SocketAddr::new(*address, backend.port),
        Host::Name(name) => {
            let mut found = timeout(DNS_TIMEOUT, lookup_host((name.to_string(), backend.port))).await??;
            found.next().ok_or(io::ErrorKind::NotFound)?
        }
    };
    connect_upstream_udp(address).await
}

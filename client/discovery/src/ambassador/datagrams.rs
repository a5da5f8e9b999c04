//! Leads clients that send datagrams to the instances of a service.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_dns::DatagramPort;
use berth_relay::{DatagramService, connect_datagrams, relay_datagrams};
use tokio::net::{UdpSocket, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;

use super::balance::{Lease, Place};
use super::figures::count;
use super::route::Route;
use crate::services::Host;

/// Longest look for the address of an instance that has a name; others wait for it.
const LOOKUP: Duration = Duration::from_secs(1);

/// Passes datagrams on until `stopped` says so.
pub(super) async fn serve(socket: DatagramPort, route: Arc<Route>, mut stopped: watch::Receiver<bool>) {
    let stopped = async { drop(stopped.wait_for(|stopped| *stopped).await) };
    relay_datagrams(socket, Arc::clone(&route), &route.places, stopped).await;
}

impl DatagramService for Route {
    type Lease = Lease;

    async fn begin(&self) -> Option<(UdpSocket, Lease)> {
        count(&self.figures.connections);
        let mut tried = BTreeSet::new();
        while let Some(lease) = self.balance.pick(&tried) {
            match dial(lease.place()).await {
                Ok(socket) => {
                    self.served();
                    return Some((socket, lease));
                }
                Err(error) => {
                    tracing::debug!(service = self.service, instance = %lease.place(), %error, "an instance has no address");
                    count(&self.figures.failures);
                    tried.insert(lease.place().clone());
                }
            }
        }
        self.unserved();
        None
    }

    /// The next datagram goes to an instance that is there.
    async fn left(&self, lease: &Lease) {
        self.balance.left(lease).await;
    }

    fn asked(&self, length: usize) {
        let passed = &self.figures.bytes_to_service;
        passed.fetch_add(length as u64, Ordering::Relaxed);
    }

    fn answered(&self, length: usize, first: Option<Duration>) {
        if let Some(time) = first {
            self.figures.answer.add(time);
        }
        let passed = &self.figures.bytes_to_clients;
        passed.fetch_add(length as u64, Ordering::Relaxed);
    }

    fn failed(&self, lease: &Lease, error: &io::Error) {
        tracing::debug!(service = self.service, instance = %lease.place(), %error, "an instance takes no datagrams");
        count(&self.figures.failures);
        self.balance.note(lease.place(), false);
    }
}

async fn dial(place: &Place) -> io::Result<UdpSocket> {
    let address = match &place.host {
        Host::Address(address) => SocketAddr::new(*address, place.port),
        Host::Name(name) => {
            let mut found = timeout(LOOKUP, lookup_host((name.to_string(), place.port))).await??;
            found.next().ok_or(io::ErrorKind::NotFound)?
        }
    };
    connect_datagrams(address).await
}

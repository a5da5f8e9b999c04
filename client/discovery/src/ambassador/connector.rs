//! Connects a proxied client to a service instance, trying others on failure. Failing over is safe until the
//! first byte is relayed.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::balancer::{BackendAddress, ConnectionGuard};
use super::route::Route;
use super::stats::increment;
use crate::services::Host;

/// Connect timeout per instance, after which the next is tried. A dead host never responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before trying a service's instances again after all have failed. It ends early if the registered
/// instances change.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Tracks the attempts to connect one proxied client to a service instance.
#[derive(Debug)]
pub(super) struct BackendConnector<'a> {
    route: &'a Route,
    changes: watch::Receiver<()>,
    started: Instant,
    tried: BTreeSet<BackendAddress>,
    /// An instance accepted the connection and closed it without sending data.
    hung_up: bool,
}

impl<'a> BackendConnector<'a> {
    pub(super) fn new(route: &'a Route) -> Self {
        Self {
            changes: route.balancer.changes(),
            started: Instant::now(),
            tried: BTreeSet::new(),
            hung_up: false,
            route,
        }
    }

    /// Connects to the next available instance. Returns `None` on timeout, or if all instances hung up or are
    /// unroutable.
    pub(super) async fn next(&mut self) -> Option<(TcpStream, ConnectionGuard)> {
        loop {
            while let Some(lease) = self.route.balancer.pick(&self.tried) {
                match dial(lease.address()).await {
                    Ok(stream) => {
                        self.route.balancer.record_result(lease.address(), true);
                        self.route.record_backend_connected();
                        self.route.stats.connect.add(self.started.elapsed());
                        return Some((stream, lease));
                    }
                    Err(error) => self.record_failure(&lease, &error),
                }
            }
            if self.hung_up {
                return None;
            }
            // Give up at once if the service's instances are not routable from this host, since waiting would not help.
            if self.tried.is_empty() && self.route.balancer.unreachable_reason().is_some() {
                self.route.record_no_backend();
                return None;
            }
            let change = async {
                tokio::select! {
                    _ = self.changes.changed() => {}
                    () = sleep(RETRY_DELAY) => {}
                }
            };
            let deadline = self.started + self.route.timeouts.connect;
            if timeout_at(deadline, change).await.is_err() {
                self.route.record_no_backend();
                return None;
            }
            self.tried.clear();
        }
    }

    /// Records that an instance failed before any data was relayed.
    pub(super) fn record_failure(&mut self, lease: &ConnectionGuard, error: &io::Error) {
        let address = lease.address();
        tracing::debug!(service = self.route.service, instance = %address, %error, "cannot connect to an instance");
        increment(&self.route.stats.failures);
        self.route.balancer.record_result(address, false);
        self.tried.insert(address.clone());
    }

    /// Records that an instance closed the connection without sending data, so that the next one is tried. If
    /// all instances do this, it is treated as the service's normal behaviour.
    pub(super) fn record_hangup(&mut self, lease: &ConnectionGuard) {
        self.hung_up = true;
        self.tried.insert(lease.address().clone());
    }
}

/// Opens a TCP connection to a service instance, with a timeout.
pub(super) async fn dial(backend: &BackendAddress) -> io::Result<TcpStream> {
    let connected = async {
        match &backend.host {
            Host::Address(address) => TcpStream::connect((*address, backend.port)).await,
            Host::Name(name) => TcpStream::connect((name.to_string(), backend.port)).await,
        }
    };
    timeout(CONNECT_TIMEOUT, connected).await?
}

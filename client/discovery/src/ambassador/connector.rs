//! The search for an instance that takes a connection: as long as nothing was passed on, the next one is as good.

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

/// How long an instance may take for a connection; then the next one is tried. A host that vanished says nothing at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before all instances are tried again, unless they change before.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// One client's search.
#[derive(Debug)]
pub(super) struct BackendConnector<'a> {
    route: &'a Route,
    changes: watch::Receiver<()>,
    started: Instant,
    tried: BTreeSet<BackendAddress>,
    /// One took the connection and closed it without a word.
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

    /// The next instance that takes the connection; none when time is up, when all that there are have hung up, or when all are out
    /// of reach.
    pub(super) async fn next(&mut self) -> Option<(TcpStream, ConnectionGuard)> {
        loop {
            while let Some(lease) = self.route.balancer.pick(&self.tried) {
                match dial(lease.address()).await {
                    Ok(stream) => {
                        self.route.balancer.record_result(lease.address(), true);
                        self.route.record_served();
                        self.route.stats.connect.add(self.started.elapsed());
                        return Some((stream, lease));
                    }
                    Err(error) => self.failed(&lease, &error),
                }
            }
            if self.hung_up {
                return None;
            }
            // Waiting does not bring them nearer.
            if self.tried.is_empty() && self.route.balancer.unreachable_reason().is_some() {
                self.route.record_unserved();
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
                self.route.record_unserved();
                return None;
            }
            self.tried.clear();
        }
    }

    /// The instance broke off before anything was passed on.
    pub(super) fn failed(&mut self, lease: &ConnectionGuard, error: &io::Error) {
        let address = lease.address();
        tracing::debug!(service = self.route.service, instance = %address, %error, "an instance takes no connection");
        increment(&self.route.stats.failures);
        self.route.balancer.record_result(address, false);
        self.tried.insert(address.clone());
    }

    /// The instance closed the connection without a word. Another one may say more; if all do it, it is their way.
    pub(super) fn hung_up(&mut self, lease: &ConnectionGuard) {
        self.hung_up = true;
        self.tried.insert(lease.address().clone());
    }
}

/// Connects with an instance.
pub(super) async fn dial(backend: &BackendAddress) -> io::Result<TcpStream> {
    let connected = async {
        match &backend.host {
            Host::Address(address) => TcpStream::connect((*address, backend.port)).await,
            Host::Name(name) => TcpStream::connect((name.to_string(), backend.port)).await,
        }
    };
    timeout(CONNECT_TIMEOUT, connected).await?
}

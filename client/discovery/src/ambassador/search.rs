//! The search for an instance that takes a connection: as long as nothing was passed on, the next one is as good.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::balance::{Lease, Place};
use super::figures::count;
use super::route::Route;
use crate::services::Host;

/// How long an instance may take for a connection; then the next one is tried. A host that vanished says nothing at all.
const CONNECT: Duration = Duration::from_secs(1);

/// The pause before all instances are tried again, unless they change before.
const PAUSE: Duration = Duration::from_millis(100);

/// One client's search.
#[derive(Debug)]
pub(super) struct Search<'a> {
    route: &'a Route,
    changes: watch::Receiver<()>,
    begun: Instant,
    tried: BTreeSet<Place>,
    /// One took the connection and closed it without a word.
    hung_up: bool,
}

impl<'a> Search<'a> {
    pub(super) fn begin(route: &'a Route) -> Self {
        Self {
            changes: route.balance.changes(),
            begun: Instant::now(),
            tried: BTreeSet::new(),
            hung_up: false,
            route,
        }
    }

    /// The next instance that takes the connection; none when time is up, when all that there are have hung up, or when all are out
    /// of reach.
    pub(super) async fn next(&mut self) -> Option<(TcpStream, Lease)> {
        loop {
            while let Some(lease) = self.route.balance.pick(&self.tried) {
                match dial(lease.place()).await {
                    Ok(stream) => {
                        self.route.balance.note(lease.place(), true);
                        self.route.served();
                        self.route.figures.connect.add(self.begun.elapsed());
                        return Some((stream, lease));
                    }
                    Err(error) => self.failed(&lease, &error),
                }
            }
            if self.hung_up {
                return None;
            }
            // Waiting does not bring them nearer.
            if self.tried.is_empty() && self.route.balance.why_not().is_some() {
                self.route.unserved();
                return None;
            }
            let change = async {
                tokio::select! {
                    _ = self.changes.changed() => {}
                    () = sleep(PAUSE) => {}
                }
            };
            let deadline = self.begun + self.route.bounds.patience;
            if timeout_at(deadline, change).await.is_err() {
                self.route.unserved();
                return None;
            }
            self.tried.clear();
        }
    }

    /// The instance broke off before anything was passed on.
    pub(super) fn failed(&mut self, lease: &Lease, error: &io::Error) {
        let place = lease.place();
        tracing::debug!(service = self.route.service, instance = %place, %error, "an instance takes no connection");
        count(&self.route.figures.failures);
        self.route.balance.note(place, false);
        self.tried.insert(place.clone());
    }

    /// The instance closed the connection without a word. Another one may say more; if all do it, it is their way.
    pub(super) fn hung_up(&mut self, lease: &Lease) {
        self.hung_up = true;
        self.tried.insert(lease.place().clone());
    }
}

/// Connects with an instance.
pub(super) async fn dial(place: &Place) -> io::Result<TcpStream> {
    let connected = async {
        match &place.host {
            Host::Address(address) => TcpStream::connect((*address, place.port)).await,
            Host::Name(name) => TcpStream::connect((name.to_string(), place.port)).await,
        }
    };
    timeout(CONNECT, connected).await?
}

//! Which instance of a service gets the next connection: of those that are registered, the one with the fewest.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::services::{Endpoint, Host, SharedServices};

/// How long an instance that did not take a connection is the last choice.
const REST: Duration = Duration::from_secs(5);

/// What is led to.
#[derive(Debug, Clone)]
pub struct Target {
    /// The name in the store.
    pub service: String,
    /// Which of its ports.
    pub port: PortRule,
    /// `tcp` or `udp`
    pub protocol: &'static str,
}

/// Which port of the instances, as they number it themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortRule {
    /// This one.
    Exactly(u16),
    /// This one if there is such, or else the lowest.
    Rather(u16),
}

/// Where a port of an instance is reached.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) host: Host,
    pub(super) port: u16,
}

/// The instances of a target, and what goes to each.
#[derive(Debug)]
pub(super) struct Balance {
    target: Target,
    services: SharedServices,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    known: BTreeMap<Place, Candidate>,
    /// Counts the choices.
    turn: u64,
}

#[derive(Debug)]
struct Candidate {
    instance: Arc<Instance>,
    /// When it was chosen last.
    turn: u64,
    /// When it did not take a connection.
    failed: Option<Instant>,
    /// Since when it is not registered while others are.
    left: Option<Instant>,
}

#[derive(Debug)]
struct Instance {
    place: Place,
    open: AtomicUsize,
    cut: watch::Sender<bool>,
}

/// A connection that goes to an instance, until this is dropped.
#[derive(Debug)]
pub struct Lease(Arc<Instance>);

impl Target {
    fn places<'a>(&self, endpoints: impl Iterator<Item = &'a Endpoint> + Clone) -> BTreeSet<Place> {
        let endpoints = endpoints.filter(|endpoint| endpoint.protocol == self.protocol);
        let port = match self.port {
            PortRule::Exactly(port) => Some(port),
            PortRule::Rather(port) => {
                let mut ports = endpoints.clone().map(|endpoint| endpoint.port);
                let lowest = ports.clone().min();
                ports.find(|other| *other == port).or(lowest)
            }
        };
        endpoints
            .filter(|endpoint| Some(endpoint.port) == port)
            .map(|endpoint| Place {
                host: endpoint.host.clone(),
                port: endpoint.host_port,
            })
            .collect()
    }
}

impl fmt::Display for Place {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Address(address) => std::net::SocketAddr::new(*address, self.port).fmt(formatter),
            Host::Name(name) => write!(formatter, "{name}:{}", self.port),
        }
    }
}

impl Balance {
    pub(super) fn new(services: SharedServices, target: Target) -> Self {
        Self {
            target,
            services,
            state: Mutex::default(),
        }
    }

    /// Tells of changes of all services.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.services.changes()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Every change is one of whole entries.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those that are reached from here.
    fn registered(&self) -> BTreeSet<Place> {
        let home = self.services.home();
        self.services.look(|services| {
            let service = services.and_then(|services| services.find(self.target.service.as_bytes()));
            service.map_or_else(BTreeSet::new, |service| {
                let reached = service.endpoints().filter(|endpoint| endpoint.is_reached(home));
                self.target.places(reached)
            })
        })
    }

    /// Why an instance is not reached from here, if there is such.
    pub(super) fn why_not(&self) -> Option<String> {
        let home = self.services.home();
        self.services.look(|services| {
            let service = services?.find(self.target.service.as_bytes())?;
            let out_of_reach = service.endpoints().find(|endpoint| !endpoint.is_reached(home));
            out_of_reach?.why_not().map(|(why, _)| why)
        })
    }

    /// Takes the instance with the fewest connections, and of several the one that has waited longest.
    pub(super) fn pick(&self, tried: &BTreeSet<Place>) -> Option<Lease> {
        let (registered, now) = (self.registered(), Instant::now());
        let mut state = self.state();
        let State { known, turn } = &mut *state;
        for place in &registered {
            if !known.contains_key(place) {
                known.insert(place.clone(), Candidate::new(place.clone()));
            }
        }
        let here = known
            .iter_mut()
            .filter(|(place, _)| registered.contains(place) && !tried.contains(place));
        let (_, chosen) = here.min_by_key(|(_, known)| known.rank(now))?;
        *turn += 1;
        chosen.turn = *turn;
        chosen.instance.open.fetch_add(1, Ordering::Relaxed);
        Some(Lease(Arc::clone(&chosen.instance)))
    }

    /// Notes whether an instance took a connection.
    pub(super) fn note(&self, place: &Place, took: bool) {
        if let Some(known) = self.state().known.get_mut(place) {
            known.failed = (!took).then(Instant::now);
        }
    }

    /// Returns when an instance is not registered any more while others are.
    pub(super) async fn left(&self, lease: &Lease) {
        let mut changes = self.changes();
        loop {
            let registered = self.registered();
            if !registered.is_empty() && !registered.contains(lease.place()) {
                return;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Open connections by instance.
    pub(super) fn open(&self) -> Vec<(String, usize)> {
        let state = self.state();
        let known = state.known.values();
        known
            .map(|known| (known.instance.place.to_string(), known.instance.open()))
            .collect()
    }

    /// Cuts what goes to instances that left so long ago, for ever. While no other is registered there is nothing better, and
    /// they keep what they have.
    pub(super) async fn cut_late(&self, drain: Duration) {
        let mut changes = self.changes();
        loop {
            let next = self.cut(drain);
            let due = async {
                match next {
                    Some(next) => sleep_until(next).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = due => {}
            }
        }
    }

    /// Returns when the next ones are due.
    fn cut(&self, drain: Duration) -> Option<Instant> {
        let (registered, now) = (self.registered(), Instant::now());
        let mut next: Option<Instant> = None;
        self.state().known.retain(|place, known| {
            if registered.contains(place) {
                known.left = None;
                return true;
            }
            if known.instance.open() == 0 {
                return false;
            }
            if registered.is_empty() {
                known.left = None;
                return true;
            }
            let end = *known.left.get_or_insert(now) + drain;
            if end <= now {
                known.instance.cut.send_replace(true);
                return false;
            }
            next = Some(next.map_or(end, |next| next.min(end)));
            true
        });
        next
    }
}

impl Candidate {
    fn new(place: Place) -> Self {
        Self {
            instance: Arc::new(Instance {
                place,
                open: AtomicUsize::new(0),
                cut: watch::Sender::new(false),
            }),
            turn: 0,
            failed: None,
            left: None,
        }
    }

    /// The lowest is the best choice.
    fn rank(&self, now: Instant) -> (bool, usize, u64) {
        let rests = self.failed.is_some_and(|failed| now < failed + REST);
        (rests, self.instance.open(), self.turn)
    }
}

impl Instance {
    fn open(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }
}

impl Lease {
    pub(super) fn place(&self) -> &Place {
        &self.0.place
    }

    /// Returns when the instance has left for too long.
    pub(super) async fn cut(&self) {
        let mut cut = self.0.cut.subscribe();
        if cut.wait_for(|cut| *cut).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;

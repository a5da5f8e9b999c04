//! One way from a port to a service: what all its connections share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_relay::Places;

use super::balance::{Balance, Target};
use super::figures::{Figures, count};
use crate::services::SharedServices;

/// The bounds of a route.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// How long a connection waits for an instance that takes it; then it is closed.
    pub patience: Duration,
    /// How long connections to an instance that has left may go on.
    pub drain: Duration,
}

/// One way from a port to a service.
#[derive(Debug)]
pub struct Route {
    pub(super) balance: Balance,
    pub(super) figures: Figures,
    pub(super) bounds: Bounds,
    pub(super) places: Places,
    /// The name and the port of the service, for people.
    pub(super) service: String,
    /// Where clients come, for people.
    pub(super) listen: String,
    /// The last client was sent away.
    away: AtomicBool,
}

impl Route {
    /// A route to the instances that `services` has for `target`; `listen` names the port in logs and metrics.
    #[must_use]
    pub fn new(
        services: SharedServices,
        target: Target,
        listen: String,
        bounds: Bounds,
        places: Places,
    ) -> Self {
        Self {
            service: target.service.clone(),
            balance: Balance::new(services, target),
            figures: Figures::default(),
            bounds,
            places,
            listen,
            away: AtomicBool::new(false),
        }
    }

    /// An instance took a connection.
    pub(super) fn served(&self) {
        if self.away.load(Ordering::Relaxed) && self.away.swap(false, Ordering::Relaxed) {
            tracing::info!(service = self.service, "the service is back");
        }
    }

    /// No instance took a connection in time. That is told once.
    pub(super) fn unserved(&self) {
        count(&self.figures.unserved);
        if !self.away.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                service = self.service,
                reason = self.balance.why_not(),
                "no instance takes connections, they are closed after a wait until one does"
            );
        }
    }

    pub(super) fn labels(&self) -> [(&'static str, &str); 2] {
        [("service", &self.service), ("listen", &self.listen)]
    }

    /// Cuts connections that go on for too long after their instance has left.
    pub(super) async fn cut_late(&self) {
        self.balance.cut_late(self.bounds.drain).await;
    }
}

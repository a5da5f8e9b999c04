//! One way from a port to a service: what all its connections share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_relay::SlotPool;

use super::balancer::{Balancer, Target};
use super::stats::{RouteStats, increment};
use crate::services::SharedServices;

/// The bounds of a route.
#[derive(Debug, Clone, Copy)]
pub struct RouteTimeouts {
    /// How long a connection waits for an instance that takes it; then it is closed.
    pub connect: Duration,
    /// How long connections to an instance that has left may go on.
    pub drain: Duration,
}

/// One way from a port to a service.
#[derive(Debug)]
pub struct Route {
    pub(super) balancer: Balancer,
    pub(super) stats: RouteStats,
    pub(super) timeouts: RouteTimeouts,
    pub(super) slots: SlotPool,
    /// The name and the port of the service, for people.
    pub(super) service: String,
    /// Where clients come, for people.
    pub(super) listen: String,
    /// The last client was sent away.
    is_down: AtomicBool,
}

impl Route {
    /// A route to the instances that `services` has for `target`; `listen` names the port in logs and metrics.
    #[must_use]
    pub fn new(
        services: SharedServices,
        target: Target,
        listen: String,
        timeouts: RouteTimeouts,
        slots: SlotPool,
    ) -> Self {
        Self {
            service: target.service.clone(),
            balancer: Balancer::new(services, target),
            stats: RouteStats::default(),
            timeouts,
            slots,
            listen,
            is_down: AtomicBool::new(false),
        }
    }

    /// An instance took a connection.
    pub(super) fn record_served(&self) {
        if self.is_down.load(Ordering::Relaxed) && self.is_down.swap(false, Ordering::Relaxed) {
            tracing::info!(service = self.service, "the service is back");
        }
    }

    /// No instance took a connection in time. That is told once.
    pub(super) fn record_unserved(&self) {
        increment(&self.stats.unserved);
        if !self.is_down.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                service = self.service,
                reason = self.balancer.unreachable_reason(),
                "no instance takes connections, they are closed after a wait until one does"
            );
        }
    }

    pub(super) fn labels(&self) -> [(&'static str, &str); 2] {
        [("service", &self.service), ("listen", &self.listen)]
    }

    /// Cuts connections that go on for too long after their instance has left.
    pub(super) async fn run_drain_loop(&self) {
        self.balancer.run_drain_loop(self.timeouts.drain).await;
    }
}

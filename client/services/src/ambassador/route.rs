//! A route from a listening port to a service: the state shared by its connections.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_relay::SlotPool;

use super::balancer::{Balancer, TargetService};
use super::stats::{RouteStats, increment};
use super::tunnel::Tunnel;
use crate::registrations::SharedServiceCache;

/// Connect and drain timeouts for one proxied port.
#[derive(Debug, Clone, Copy)]
pub struct RouteTimeouts {
    /// How long a client connection waits for an instance before it is closed.
    pub connect: Duration,
    /// How long connections to a deregistered instance may stay open.
    pub drain: Duration,
}

/// A route from a listening port to a service.
#[derive(Debug)]
pub struct Route {
    pub(super) balancer: Balancer,
    pub(super) stats: RouteStats,
    pub(super) timeouts: RouteTimeouts,
    pub(super) slots: SlotPool,
    /// The service's name, for logs and metrics.
    pub(super) service: String,
    /// The listen address, for logs and metrics.
    pub(super) listen: String,
    pub(super) tunnel: Option<Tunnel>,
    /// Whether the service is considered down, because no instance accepted the most recent client connection.
    is_down: AtomicBool,
}

impl Route {
    /// Creates a route to the `target` service, whose instances are looked up in the `services` cache.
    /// `listen` is the address shown in logs and metrics.
    #[must_use]
    pub fn new(
        services: SharedServiceCache,
        target: TargetService,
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
            tunnel: None,
            is_down: AtomicBool::new(false),
        }
    }

    /// Reaches containers through their hosts. Only for a TCP port.
    #[must_use]
    pub fn through(mut self, tunnel: Tunnel) -> Self {
        self.balancer.has_tunnel = true;
        self.tunnel = Some(tunnel);
        self
    }

    /// Records that an instance accepted a connection.
    pub(super) fn record_backend_connected(&self) {
        if self.is_down.load(Ordering::Relaxed) && self.is_down.swap(false, Ordering::Relaxed) {
            tracing::info!(service = self.service, "the service is back");
        }
    }

    /// Records that no instance accepted a connection in time. Logs once per outage.
    pub(super) fn record_no_backend(&self) {
        increment(&self.stats.unserved);
        if !self.is_down.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                service = self.service,
                reason = self.balancer.unreachable_reason(),
                "no instance accepts connections, clients time out until one does"
            );
        }
    }

    pub(super) fn labels(&self) -> [(&'static str, &str); 2] {
        [("service", &self.service), ("listen", &self.listen)]
    }

    /// Closes connections to deregistered instances after the drain timeout.
    pub(super) async fn run_drain_loop(&self) {
        self.balancer.run_drain_loop(self.timeouts.drain).await;
    }
}

//! The ambassador: proxies local ports to service instances on any host, using a local cache of the store's services.

mod balancer;
mod connector;
mod datagrams;
mod metrics;
mod route;
mod stats;
mod streams;
mod tunnel;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_futures::boxed;
use berth_relay::Port;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::registrations::{ServiceSource, SharedServiceCache};
pub use balancer::{BackendAddress, PortRule, TargetService, endpoints_to_proxy};
pub use route::{Route, RouteTimeouts};
pub use tunnel::Tunnel;

/// Grace period for open connections at shutdown, after which they are closed.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The running tasks of `berth ambassador`.
#[derive(Debug)]
pub struct Ambassador {
    routes: Vec<Arc<Route>>,
    /// Signals the listeners to stop accepting connections.
    stop: watch::Sender<bool>,
    port_tasks: JoinSet<()>,
    /// Background tasks, cancelled on drop.
    _background: JoinSet<()>,
}

impl Ambassador {
    /// Starts proxying the ports, keeps the routes' `services` cache in sync with the store, and serves
    /// metrics on `metrics`. Requires a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the handler for SIGUSR1, which logs statistics, cannot be installed.
    pub fn start(
        source: ServiceSource,
        services: SharedServiceCache,
        ports: Vec<(Port, Route)>,
        metrics: Vec<TcpListener>,
    ) -> io::Result<Self> {
        let ports = ports.into_iter().map(|(port, route)| (port, Arc::new(route)));
        let ports: Vec<(Port, Arc<Route>)> = ports.collect();
        let routes: Vec<Arc<Route>> = ports.iter().map(|(_, route)| Arc::clone(route)).collect();

        let mut background = JoinSet::new();
        for listener in metrics {
            background.spawn(boxed(metrics::serve(listener, routes.clone())));
        }
        background.spawn(boxed(log_stats_on_signal(
            signal(SignalKind::user_defined1())?,
            routes.clone(),
        )));
        background.spawn(boxed(source.follow(services)));

        let (stop, stopped) = watch::channel(false);
        let mut port_tasks = JoinSet::new();
        for (port, route) in ports {
            let drained_route = Arc::clone(&route);
            background.spawn(boxed(async move { drained_route.run_drain_loop().await }));
            port_tasks.spawn(boxed(proxy_port(port, route, stopped.clone())));
        }

        Ok(Self {
            routes,
            stop,
            port_tasks,
            _background: background,
        })
    }

    /// Stops accepting connections and gives open ones a grace period to finish.
    pub async fn shutdown(mut self) {
        self.stop.send_replace(true);
        let ended = async { while self.port_tasks.join_next().await.is_some() {} };
        if timeout(SHUTDOWN_GRACE_PERIOD, ended).await.is_err() {
            tracing::info!("closing connections that are still open");
        }
        stats::log_route_stats(self.routes.iter().map(Arc::as_ref));
    }
}

/// Proxies one port to a service until the future is dropped. The caller keeps the route's service cache up to date.
pub async fn proxy_port_until_dropped(port: Port, route: Route) {
    let route = Arc::new(route);
    let (_stop_sender, stopped) = watch::channel(false);
    tokio::select! {
        () = proxy_port(port, Arc::clone(&route), stopped) => {}
        () = route.run_drain_loop() => {}
    }
}

/// Proxies a port to a service until `stopped` is set, then waits for the last connection to close.
async fn proxy_port(port: Port, route: Arc<Route>, stopped: watch::Receiver<bool>) {
    match port {
        Port::Tcp(listener) => streams::serve(listener, route, stopped).await,
        Port::Udp(socket) => datagrams::serve(socket, route, stopped).await,
    }
}

async fn log_stats_on_signal(mut sigusr1: tokio::signal::unix::Signal, routes: Vec<Arc<Route>>) {
    while sigusr1.recv().await.is_some() {
        stats::log_route_stats(routes.iter().map(Arc::as_ref));
    }
}

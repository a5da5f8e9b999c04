//! Ambassadors: ports that lead to services wherever they run, after a copy of the store's services.

mod balancer;
mod connector;
mod datagrams;
mod metrics;
mod route;
mod stats;
mod streams;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_relay::Port;
use berth_sdk::EtcdClient;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::services::{SharedServices, follow};
pub use balancer::{PortRule, Target};
pub use route::{Route, RouteTimeouts};

/// How long open connections may go on when the process is to end; then they are cut.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// All that runs for `berth ambassador`.
#[derive(Debug)]
pub struct Ambassador {
    routes: Vec<Arc<Route>>,
    /// Says that no more connections are taken.
    stop: watch::Sender<bool>,
    clients: JoinSet<()>,
    /// What goes on for ever beside them.
    _background: JoinSet<()>,
}

impl Ambassador {
    /// Begins to pass on what comes at the ports; `services` is the copy that their routes go by, and it follows the store from
    /// here on. The figures are served at `metrics`. It must run in a Tokio runtime.
    ///
    /// # Errors
    /// When the process cannot listen for the signal that asks for the figures.
    pub fn start(
        store: EtcdClient,
        services: SharedServices,
        ports: Vec<(Port, Route)>,
        metrics: Vec<TcpListener>,
    ) -> io::Result<Self> {
        let ports = ports.into_iter().map(|(port, route)| (port, Arc::new(route)));
        let ports: Vec<(Port, Arc<Route>)> = ports.collect();
        let routes: Vec<Arc<Route>> = ports.iter().map(|(_, route)| Arc::clone(route)).collect();
        let mut background = JoinSet::new();
        for listener in metrics {
            background.spawn(metrics::serve(listener, routes.clone()));
        }
        background.spawn(log_stats_on_signal(
            signal(SignalKind::user_defined1())?,
            routes.clone(),
        ));
        background.spawn(follow(store, services));
        let (stop, stopped) = watch::channel(false);
        let mut clients = JoinSet::new();
        for (port, route) in ports {
            let drained_route = Arc::clone(&route);
            background.spawn(async move { drained_route.run_drain_loop().await });
            clients.spawn(proxy_port(port, route, stopped.clone()));
        }
        Ok(Self {
            routes,
            stop,
            clients,
            _background: background,
        })
    }

    /// Takes nothing more, and gives what is open a moment to end.
    pub async fn shutdown(mut self) {
        self.stop.send_replace(true);
        let ended = async { while self.clients.join_next().await.is_some() {} };
        if timeout(SHUTDOWN_GRACE_PERIOD, ended).await.is_err() {
            tracing::info!("connections that are still open are cut");
        }
        stats::log(self.routes.iter().map(Arc::as_ref));
    }
}

/// Leads the clients of one port to a service until the future is dropped. The caller keeps the route's copy of the services up
/// to date.
pub async fn proxy_link(port: Port, route: Route) {
    let route = Arc::new(route);
    let (_stop_sender, stopped) = watch::channel(false);
    tokio::select! {
        () = proxy_port(port, Arc::clone(&route), stopped) => {}
        () = route.run_drain_loop() => {}
    }
}

/// Leads the clients of a port to a service until `stopped` says so, and returns when the last connection has ended.
async fn proxy_port(port: Port, route: Arc<Route>, stopped: watch::Receiver<bool>) {
    match port {
        Port::Tcp(listener) => streams::serve(listener, route, stopped).await,
        Port::Udp(socket) => datagrams::serve(socket, route, stopped).await,
    }
}

async fn log_stats_on_signal(mut sigusr1: tokio::signal::unix::Signal, routes: Vec<Arc<Route>>) {
    while sigusr1.recv().await.is_some() {
        stats::log(routes.iter().map(Arc::as_ref));
    }
}

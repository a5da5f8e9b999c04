//! Ambassadors: ports that lead to services wherever they run, after a copy of the store's services.

mod balance;
mod datagrams;
mod figures;
mod metrics;
mod route;
mod search;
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
pub use balance::{PortRule, Target};
pub use route::{Bounds, Route};

/// How long open connections may go on when the process is to end; then they are cut.
const END: Duration = Duration::from_secs(5);

/// All that runs for `berth ambassador`.
#[derive(Debug)]
pub struct Ambassador {
    routes: Vec<Arc<Route>>,
    /// Says that no more connections are taken.
    stop: watch::Sender<bool>,
    clients: JoinSet<()>,
    /// What goes on for ever beside them.
    _beside: JoinSet<()>,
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
        let mut beside = JoinSet::new();
        for listener in metrics {
            beside.spawn(metrics::serve(listener, routes.clone()));
        }
        beside.spawn(log_when_asked(
            signal(SignalKind::user_defined1())?,
            routes.clone(),
        ));
        beside.spawn(follow(store, services));
        let (stop, stopped) = watch::channel(false);
        let mut clients = JoinSet::new();
        for (port, route) in ports {
            let late = Arc::clone(&route);
            beside.spawn(async move { late.cut_late().await });
            clients.spawn(lead(port, route, stopped.clone()));
        }
        Ok(Self {
            routes,
            stop,
            clients,
            _beside: beside,
        })
    }

    /// Takes nothing more, and gives what is open a moment to end.
    pub async fn end(mut self) {
        self.stop.send_replace(true);
        let ended = async { while self.clients.join_next().await.is_some() {} };
        if timeout(END, ended).await.is_err() {
            tracing::info!("connections that are still open are cut");
        }
        figures::log(self.routes.iter().map(Arc::as_ref));
    }
}

/// Leads the clients of one port to a service until the future is dropped. The caller keeps the route's copy of the services up
/// to date.
pub async fn lead_link(port: Port, route: Route) {
    let route = Arc::new(route);
    let (_go_on, stopped) = watch::channel(false);
    tokio::select! {
        () = lead(port, Arc::clone(&route), stopped) => {}
        () = route.cut_late() => {}
    }
}

/// Leads the clients of a port to a service until `stopped` says so, and returns when the last connection has ended.
async fn lead(port: Port, route: Arc<Route>, stopped: watch::Receiver<bool>) {
    match port {
        Port::Streams(listener) => streams::serve(listener, route, stopped).await,
        Port::Datagrams(socket) => datagrams::serve(socket, route, stopped).await,
    }
}

async fn log_when_asked(mut asked: tokio::signal::unix::Signal, routes: Vec<Arc<Route>>) {
    while asked.recv().await.is_some() {
        figures::log(routes.iter().map(Arc::as_ref));
    }
}

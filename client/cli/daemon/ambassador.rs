//! `berth ambassador`: ports that lead to services wherever they run, after a copy of the store's services.

mod balance;
mod datagrams;
mod figures;
mod links;
mod metrics;
mod route;
mod search;
mod streams;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use berth_dns::DatagramPort;
use berth_relay::{Port, RelayPlaces};
use berth_sdk::EtcdClient;
use tokio::net::{TcpListener, UdpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::args::{AmbassadorArgs, WantedService};
use crate::daemon::config;
use balance::{PortRule, Target};
use berth_discovery::announce::services_directory;
use berth_discovery::services::{SharedServices, follow};
pub(crate) use links::StoreLinks;
use route::{Bounds, Route};

/// How long open connections may go on when the process is to end; then they are cut.
const END: Duration = Duration::from_secs(5);

/// All that runs for `berth ambassador`.
#[derive(Debug)]
pub(crate) struct Ambassador {
    routes: Vec<Arc<Route>>,
    /// Says that no more connections are taken.
    stop: watch::Sender<bool>,
    clients: JoinSet<()>,
    /// What goes on for ever beside them.
    _beside: JoinSet<()>,
}

impl Ambassador {
    /// Takes the ports, and begins to pass on what comes.
    pub(crate) async fn start(store: EtcdClient, args: &AmbassadorArgs) -> anyhow::Result<Self> {
        let services = SharedServices::new(&services_directory(&args.prefix));
        let bounds = Bounds {
            patience: Duration::from_secs(args.wait.into()),
            drain: Duration::from_secs(args.drain_time.into()),
        };
        let places = RelayPlaces::of_process();
        let tcp = places.tcp.at_most(args.max_connections as usize);
        let mut found = Vec::new();
        for (wanted, listen) in listens(args)? {
            for address in config::addresses("--listen", listen)? {
                let (listener, address) = bind(address, wanted.protocol).await?;
                let target = Target {
                    service: wanted.name.clone(),
                    port: wanted
                        .port
                        .map_or(PortRule::Rather(address.port()), PortRule::Exactly),
                    protocol: wanted.protocol,
                };
                let places = match &listener {
                    Port::Streams(_) => tcp.for_port(),
                    Port::Datagrams(_) => places.udp.for_port(),
                };
                let route = Route::new(services.clone(), target, address.to_string(), bounds, places);
                tracing::info!(service = wanted.name, listen = %address, "ambassador ready");
                found.push((listener, Arc::new(route)));
            }
        }
        let routes: Vec<Arc<Route>> = found.iter().map(|(_, route)| Arc::clone(route)).collect();
        let mut beside = JoinSet::new();
        if let Some(text) = &args.metrics {
            for address in config::addresses("--metrics", text)? {
                let listener = TcpListener::bind(address).await;
                let listener = listener.with_context(|| format!("--metrics {address}"))?;
                tracing::info!(metrics = %listener.local_addr()?, "figures are served");
                beside.spawn(metrics::serve(listener, routes.clone()));
            }
        }
        beside.spawn(log_when_asked(
            signal(SignalKind::user_defined1())?,
            routes.clone(),
        ));
        beside.spawn(follow(store, services));
        let (stop, stopped) = watch::channel(false);
        let mut clients = JoinSet::new();
        for (listener, route) in found {
            let late = Arc::clone(&route);
            beside.spawn(async move { late.cut_late().await });
            clients.spawn(lead(listener, route, stopped.clone()));
        }
        Ok(Self {
            routes,
            stop,
            clients,
            _beside: beside,
        })
    }

    /// Takes nothing more, and gives what is open a moment to end.
    pub(crate) async fn end(mut self) {
        self.stop.send_replace(true);
        let ended = async { while self.clients.join_next().await.is_some() {} };
        if timeout(END, ended).await.is_err() {
            tracing::info!("connections that are still open are cut");
        }
        figures::log(self.routes.iter().map(Arc::as_ref));
    }
}

/// Leads the clients of a port to a service until `stopped` says so, and returns when the last connection has ended.
async fn lead(port: Port, route: Arc<Route>, stopped: watch::Receiver<bool>) {
    match port {
        Port::Streams(listener) => streams::serve(listener, route, stopped).await,
        Port::Datagrams(socket) => datagrams::serve(socket, route, stopped).await,
    }
}

/// Each service with the text of its address.
fn listens(args: &AmbassadorArgs) -> anyhow::Result<Vec<(&WantedService, &str)>> {
    let all = args.services.iter().map(|wanted| {
        match (&wanted.listen, &args.listen) {
            (Some(listen), None) => Ok((wanted, listen.as_str())),
            (None, Some(listen)) if args.services.len() == 1 => Ok((wanted, listen.as_str())),
            (None, None) => bail!("{}: where is it to be had? say --listen HOST:PORT", wanted.name),
            (Some(_), Some(_)) | (None, Some(_)) => {
                bail!("--listen: it is for one service without an address of its own, NAME=HOST:PORT for several")
            }
        }
    });
    all.collect()
}

async fn bind(address: SocketAddr, protocol: &str) -> anyhow::Result<(Port, SocketAddr)> {
    let failed = || format!("--listen {address}");
    Ok(if protocol == "udp" {
        let socket = UdpSocket::bind(address).await.with_context(failed)?;
        let address = socket.local_addr()?;
        (Port::Datagrams(DatagramPort::new(socket)?), address)
    } else {
        let listener = TcpListener::bind(address).await.with_context(failed)?;
        let address = listener.local_addr()?;
        (Port::Streams(listener), address)
    })
}

async fn log_when_asked(mut asked: tokio::signal::unix::Signal, routes: Vec<Arc<Route>>) {
    while asked.recv().await.is_some() {
        figures::log(routes.iter().map(Arc::as_ref));
    }
}

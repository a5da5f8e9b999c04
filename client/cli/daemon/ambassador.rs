//! `berth ambassador`: takes the ports that its flags name, and starts an ambassador on them.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use berth_discovery::ambassador::{Ambassador, Bounds, PortRule, Route, Target};
use berth_discovery::announce::services_directory;
use berth_discovery::services::SharedServices;
use berth_dns::DatagramPort;
use berth_relay::{Port, RelayPlaces};
use berth_sdk::EtcdClient;
use tokio::net::{TcpListener, UdpSocket};

use crate::args::{AmbassadorArgs, WantedService};
use crate::daemon::config;

/// Takes the ports, and begins to pass on what comes.
pub(crate) async fn start(store: EtcdClient, args: &AmbassadorArgs) -> anyhow::Result<Ambassador> {
    let services = SharedServices::new(&services_directory(&args.prefix));
    let bounds = Bounds {
        patience: Duration::from_secs(args.wait.into()),
        drain: Duration::from_secs(args.drain_time.into()),
    };
    let places = RelayPlaces::of_process();
    let tcp = places.tcp.at_most(args.max_connections as usize);
    let mut ports = Vec::new();
    for (wanted, listen) in listens(args)? {
        for address in config::addresses("--listen", listen)? {
            let (port, address) = bind(address, wanted.protocol).await?;
            let target = Target {
                service: wanted.name.clone(),
                port: wanted
                    .port
                    .map_or(PortRule::Rather(address.port()), PortRule::Exactly),
                protocol: wanted.protocol,
            };
            let places = match &port {
                Port::Streams(_) => tcp.for_port(),
                Port::Datagrams(_) => places.udp.for_port(),
            };
            let route = Route::new(services.clone(), target, address.to_string(), bounds, places);
            tracing::info!(service = wanted.name, listen = %address, "ambassador ready");
            ports.push((port, route));
        }
    }
    let mut metrics = Vec::new();
    if let Some(text) = &args.metrics {
        for address in config::addresses("--metrics", text)? {
            let listener = TcpListener::bind(address).await;
            let listener = listener.with_context(|| format!("--metrics {address}"))?;
            tracing::info!(metrics = %listener.local_addr()?, "figures are served");
            metrics.push(listener);
        }
    }
    Ok(Ambassador::start(store, services, ports, metrics)?)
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

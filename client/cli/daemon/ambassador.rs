//! `berth ambassador`: binds the configured ports and forwards their traffic to service instances.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use berth_discovery::ambassador::{Ambassador, PortRule, Route, RouteTimeouts, TargetService};
use berth_discovery::announce::services_directory;
use berth_discovery::services::SharedServiceCache;
use berth_dns::UdpResponder;
use berth_relay::{Port, RelaySlots};
use berth_sdk::EtcdClient;
use tokio::net::{TcpListener, UdpSocket};

use crate::args::{AmbassadorArgs, ServiceArg};
use crate::daemon::config;

/// Binds the ports and starts forwarding traffic.
pub(crate) async fn start(store: EtcdClient, args: &AmbassadorArgs) -> anyhow::Result<Ambassador> {
    let services = SharedServiceCache::new(&services_directory(&args.prefix));
    let timeouts = RouteTimeouts {
        connect: Duration::from_secs(args.wait.into()),
        drain: Duration::from_secs(args.drain_time.into()),
    };
    let slots = RelaySlots::from_rlimit();
    let tcp = slots.tcp.with_limit(args.max_connections as usize);
    let mut ports = Vec::new();
    for (wanted, listen) in listen_addresses(args)? {
        for address in config::resolve_addresses("--listen", listen)? {
            let (port, address) = bind(address, wanted.protocol).await?;
            let target = TargetService {
                service: wanted.name.clone(),
                port: wanted
                    .port
                    .map_or(PortRule::Preferred(address.port()), PortRule::Exactly),
                protocol: wanted.protocol,
            };
            let slots = match &port {
                Port::Tcp(_) => tcp.for_port(),
                Port::Udp(_) => slots.udp.for_port(),
            };
            let route = Route::new(services.clone(), target, address.to_string(), timeouts, slots);
            tracing::info!(service = wanted.name, listen = %address, "ambassador ready");
            ports.push((port, route));
        }
    }
    let mut metrics = Vec::new();
    if let Some(text) = &args.metrics {
        for address in config::resolve_addresses("--metrics", text)? {
            let listener = TcpListener::bind(address).await;
            let listener = listener.with_context(|| format!("--metrics {address}"))?;
            tracing::info!(metrics = %listener.local_addr()?, "serving metrics");
            metrics.push(listener);
        }
    }
    Ok(Ambassador::start(store, services, ports, metrics)?)
}

/// Pairs each service with its listen address.
fn listen_addresses(args: &AmbassadorArgs) -> anyhow::Result<Vec<(&ServiceArg, &str)>> {
    let all = args
        .services
        .iter()
        .map(|service| match (&service.listen, &args.listen) {
            (Some(listen), None) => Ok((service, listen.as_str())),
            (None, Some(listen)) if args.services.len() == 1 => Ok((service, listen.as_str())),
            (None, None) => bail!("{}: no listen address; use --listen HOST:PORT", service.name),
            (Some(_), Some(_)) | (None, Some(_)) => {
                bail!("--listen: it is for one service without an address of its own, NAME=HOST:PORT for several")
            }
        });
    all.collect()
}

async fn bind(address: SocketAddr, protocol: &str) -> anyhow::Result<(Port, SocketAddr)> {
    let failed = || format!("--listen {address}");
    Ok(if protocol == "udp" {
        let socket = UdpSocket::bind(address).await.with_context(failed)?;
        let address = socket.local_addr()?;
        (Port::Udp(UdpResponder::new(socket)?), address)
    } else {
        let listener = TcpListener::bind(address).await.with_context(failed)?;
        let address = listener.local_addr()?;
        (Port::Tcp(listener), address)
    })
}

//! `berth ambassador`: binds the configured ports and forwards their traffic to service instances.

use std::net::SocketAddr;

use anyhow::Context;
use berth_discovery::ambassador::{Ambassador, PortRule, Route, TargetService};
use berth_discovery::announce::services_directory;
use berth_discovery::services::SharedServiceCache;
use berth_dns::UdpResponder;
use berth_relay::{Port, RelaySlots};
use berth_sdk::EtcdClient;
use tokio::net::{TcpListener, UdpSocket};

use crate::config;
use crate::settings::AmbassadorSettings;

/// Binds the ports and starts forwarding traffic.
pub(crate) async fn start(store: EtcdClient, settings: &AmbassadorSettings) -> anyhow::Result<Ambassador> {
    let services = SharedServiceCache::new(&services_directory(&settings.prefix));
    let slots = RelaySlots::from_rlimit();
    let tcp = slots.tcp.with_limit(settings.max_connections);
    let mut ports = Vec::new();
    for wanted in &settings.services {
        for address in config::resolve_addresses("--listen", &wanted.listen)? {
            let (port, address) = bind(address, wanted.protocol).await?;
            let target = TargetService {
                service: wanted.name.clone(),
                port: wanted
                    .port
                    .map_or(PortRule::Preferred(address.port()), PortRule::Exactly),
                protocol: wanted.protocol,
                container: None,
            };
            let slots = match &port {
                Port::Tcp(_) => tcp.for_port(),
                Port::Udp(_) => slots.udp.for_port(),
            };
            let route = Route::new(services.clone(), target, address.to_string(), settings.timeouts, slots);
            tracing::info!(service = wanted.name, listen = %address, "ambassador ready");
            ports.push((port, route));
        }
    }
    let mut metrics = Vec::new();
    if let Some(text) = &settings.metrics {
        for address in config::resolve_addresses("--metrics", text)? {
            let listener = TcpListener::bind(address).await;
            let listener = listener.with_context(|| format!("--metrics {address}"))?;
            tracing::info!(metrics = %listener.local_addr()?, "serving metrics");
            metrics.push(listener);
        }
    }
    Ok(Ambassador::start(store, services, ports, metrics)?)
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

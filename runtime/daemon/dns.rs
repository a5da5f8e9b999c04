//! `--listen-dns`: binds the service discovery DNS ports and gives the DNS server the engine's networks.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::pin::Pin;

use anyhow::Context;
pub(crate) use berth_dns::DnsServer;
use berth_dns::{ContainerNetworks, DnsListeners, NetworkMatcher};
use berth_engine::EngineHandle;
use tokio::net::TcpListener;

use crate::settings::DnsSettings;

/// Default DNS listen address; reachable only from this host.
const DEFAULT_DNS_ADDR: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8600);

/// Maximum number of attempts to find a port that is free for both UDP and TCP.
const MAX_BIND_ATTEMPTS: usize = 16;

/// Tells the DNS server which addresses belong to the in-process engine's container networks.
#[derive(Debug)]
struct EngineNetworks(EngineHandle);

impl ContainerNetworks for EngineNetworks {
    fn current_matcher(&self) -> Pin<Box<dyn Future<Output = NetworkMatcher> + Send + '_>> {
        Box::pin(async {
            let views = self.0.networks().list().await.unwrap_or_default();
            let has = move |address| views.iter().any(|view| view.network.contains(address));
            Box::new(has) as NetworkMatcher
        })
    }
}

/// Gives the engine's containers the same access to the DNS server as programs on this host.
pub(crate) fn allow_containers(server: &DnsServer, engine: &EngineHandle) {
    server.allow_networks(EngineNetworks(engine.clone()));
}

/// Binds the DNS ports. Only warns if the default address is in use.
pub(crate) async fn listen(settings: DnsSettings) -> anyhow::Result<DnsListeners> {
    let mut ports = Vec::new();
    for address in settings.addresses {
        ports.push(bind(address).await?);
    }
    if settings.uses_default_address {
        match bind(DEFAULT_DNS_ADDR).await {
            Ok(port) => ports.push(port),
            Err(error) => tracing::warn!(
                "{error:#}: not serving DNS there; use --listen-dns to choose another port or disable it"
            ),
        }
    }
    Ok(DnsListeners::new(settings.zone, ports))
}

/// Binds UDP and TCP on the same port; for port 0, picks one that is free for both.
async fn bind(address: SocketAddr) -> anyhow::Result<(UdpSocket, TcpListener)> {
    let mut tries = if address.port() == 0 { MAX_BIND_ATTEMPTS } else { 1 };
    loop {
        tries -= 1;
        let tcp = TcpListener::bind(address).await;
        let tcp = tcp.with_context(|| format!("--listen-dns {address}, by TCP"))?;
        match UdpSocket::bind(tcp.local_addr()?) {
            Ok(udp) => return Ok((udp, tcp)),
            Err(error) if tries > 0 && error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error).with_context(|| format!("--listen-dns {address}, by UDP")),
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_cli::args::DnsFlags;

    use super::*;

    async fn listen_by_flags(flags: &DnsFlags, use_default: bool) -> anyhow::Result<DnsListeners> {
        listen(crate::config::dns_settings(flags, use_default)?).await
    }

    fn dns_flags(address: Option<&str>, suffix: &str) -> DnsFlags {
        DnsFlags {
            listen_dns: address.map(|address| vec![address.to_owned()]),
            dns_suffix: suffix.to_owned(),
        }
    }

    async fn expect_listen_error(address: &str, suffix: &str) -> String {
        let bound = listen_by_flags(&dns_flags(Some(address), suffix), true).await;
        format!("{:#}", bound.expect_err("listen should fail"))
    }

    #[tokio::test]
    async fn bind_error_names_the_port_in_use() {
        let first = bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await;
        let (udp, tcp) = first.expect("a free port");
        let address = udp.local_addr().expect("an address").to_string();
        let error = expect_listen_error(&address, "berth").await;
        assert!(error.contains(&format!("--listen-dns {address}, by TCP: ")));
        // Binding also fails if only the UDP port is in use.
        drop(tcp);
        let error = expect_listen_error(&address, "berth").await;
        assert!(error.contains(&format!("--listen-dns {address}, by UDP: ")));
        drop(udp);
        assert!(expect_listen_error("127.0.0.1:0", "").await.contains("--dns-suffix"));
        for (address, use_default) in [(Some(""), true), (None, false)] {
            let none = listen_by_flags(&dns_flags(address, "berth"), use_default).await;
            assert!(none.expect("nothing to bind").is_empty());
        }
    }
}

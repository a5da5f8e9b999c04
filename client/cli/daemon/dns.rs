//! `--listen-dns`: binds the service discovery DNS ports and gives the DNS server the engine's networks.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::pin::Pin;

use anyhow::{Context, bail};
pub(crate) use berth_discovery::dns::DnsServer;
use berth_discovery::dns::{ContainerNetworks, DnsListeners, NetworkMatcher, Zone};
use berth_engine::EngineHandle;
use tokio::net::TcpListener;

use crate::args::DnsFlags;
use crate::daemon::config;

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

/// Binds the DNS ports. Without `--listen-dns`, binds the default address if `use_default` is set, and only
/// warns if that address is in use.
pub(crate) async fn listen(flags: &DnsFlags, use_default: bool) -> anyhow::Result<DnsListeners> {
    let zone = Zone::parse(&flags.dns_suffix)?;
    let texts = flags.listen_dns.iter().flatten();
    let texts = texts.filter(|text| !text.trim().is_empty());
    let mut addresses = BTreeSet::new();
    for text in texts {
        addresses.extend(config::resolve_addresses("--listen-dns", text)?);
    }
    if zone.is_none() && !addresses.is_empty() {
        bail!("--listen-dns: there are no names without a --dns-suffix");
    }
    let mut ports = Vec::new();
    for address in addresses {
        ports.push(bind(address).await?);
    }
    if flags.listen_dns.is_none() && use_default && zone.is_some() {
        match bind(DEFAULT_DNS_ADDR).await {
            Ok(port) => ports.push(port),
            Err(error) => tracing::warn!(
                "{error:#}: not serving DNS there; use --listen-dns to choose another port or disable it"
            ),
        }
    }
    Ok(DnsListeners::new(zone, ports))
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
    use super::*;

    fn dns_flags(address: Option<&str>, suffix: &str) -> DnsFlags {
        DnsFlags {
            listen_dns: address.map(|address| vec![address.to_owned()]),
            dns_suffix: suffix.to_owned(),
        }
    }

    async fn expect_listen_error(address: &str, suffix: &str) -> String {
        let bound = listen(&dns_flags(Some(address), suffix), true).await;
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
            let none = listen(&dns_flags(address, "berth"), use_default).await;
            assert!(none.expect("nothing to bind").is_empty());
        }
    }
}

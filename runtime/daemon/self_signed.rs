//! The self-signed certificates of `--auto-tls` and `--peer-auto-tls`.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context;
use berth_node::{NodeConfig, NodeTls};

/// Generates the auto-TLS self-signed certificates for the store's listen and advertised hosts.
pub(crate) fn generate_self_signed(config: &NodeConfig) -> anyhow::Result<()> {
    let NodeTls {
        client_listen,
        client,
        peer_listen: _,
        peer,
    } = &config.tls;
    let hosts_of = |addresses: Vec<String>, urls: &[String]| {
        let mut hosts: BTreeSet<String> = addresses.into_iter().collect();
        hosts.extend(urls.iter().filter_map(|url| url_host(url)));
        hosts.into_iter().collect::<Vec<_>>()
    };
    let clients = client_listen.iter().map(|address| address.ip().to_string());
    let peers = config.peer_listen.iter().map(|address| address.ip().to_string());
    let sets = [
        (
            client,
            hosts_of(clients.collect(), &config.advertise_client_urls),
            "--auto-tls",
        ),
        (
            peer,
            hosts_of(peers.collect(), &config.advertise_peer_urls),
            "--peer-auto-tls",
        ),
    ];
    for (settings, hosts, flag) in sets {
        if let (true, Some(dir)) = (settings.self_signed, settings.cert.as_deref().and_then(Path::parent)) {
            berth_cli::ensure_self_signed(dir, &hosts).context(flag)?;
        }
    }
    Ok(())
}

/// The host of a URL, without brackets.
fn url_host(url: &str) -> Option<String> {
    let rest = url.split_once("://")?.1;
    let address = rest.split('/').next()?;
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        Some(_) | None => address,
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then(|| host.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_host_from_url() {
        for (url, expected) in [
            ("https://h:1", Some("h")),
            ("https://[::1]:1/", Some("::1")),
            ("https://h", Some("h")),
            ("h:1", None),
        ] {
            assert_eq!(url_host(url).as_deref(), expected, "{url}");
        }
    }
}

//! `berth proxy` and `etcd --proxy on`: a proxy (gateway) that forwards requests to the store members and
//! holds no keys.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use berth_cli::args::etcd::{FlagError, ParsedFlags, config_error};
use berth_cli::args::{GatewayTlsFlags, GlobalFlags, ProxyArgs};
use berth_dns_protocol::SrvDiscovery;
use berth_node::{
    ClientTlsSettings, FileFlag, InitialCluster, InitialMember, NodeConfig, ProxyConfig, ProxyTls, TlsSettings,
};

use crate::config::tls::{ListenerKind, client_and_peer, parse_protocol};
use crate::config::{self, FlagStyle};
use crate::etcd::urls::MemberUrls;

/// The default value of `--endpoints`.
const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:2379";

/// The settings of `berth proxy`.
pub(crate) fn config_from_args(global: &GlobalFlags, args: &ProxyArgs) -> anyhow::Result<ProxyConfig> {
    let settings = base_config(args, tls_settings(&args.tls)?, FlagStyle::Berth)?;
    // Ignore the default value of `--endpoints` if another flag says where the store members are.
    let named = count_member_sources(&settings) > 0;
    let endpoints = if named && global.endpoints == DEFAULT_ENDPOINT {
        Vec::new()
    } else {
        let own = [&settings.listen[..], &settings.listen_tls[..]].concat();
        parse_endpoints(&global.endpoints, &own)?
    };
    Ok(ProxyConfig { endpoints, ..settings })
}

/// Builds the gateway configuration, except for the endpoints and the state file.
fn base_config(args: &ProxyArgs, tls: ProxyTls, names: FlagStyle) -> anyhow::Result<ProxyConfig> {
    let has_certificate = tls.clients.cert.is_some();
    let (listen, listen_tls) = config::resolve_plain_and_tls_addresses(
        &names.address_flag_name("listen-client"),
        &args.listen_client,
        has_certificate,
    )?;

    let given = |text: &Option<String>| text.clone().filter(|text| !text.trim().is_empty());
    let initial_cluster = match given(&args.initial_cluster) {
        Some(list) => InitialCluster::parse(&list)?,
        None => Vec::new(),
    };
    require_peer_cert_for_https(&initial_cluster, &tls.peers)?;

    let millis = Duration::from_millis;
    let unless_zero = |time| Some(millis(time)).filter(|time| !time.is_zero());
    Ok(ProxyConfig {
        listen,
        listen_tls,
        tls,
        endpoints: Vec::new(),
        initial_cluster,
        discovery_srv: given(&args.discovery_srv).map(|domain| SrvDiscovery {
            domain,
            service_name: given(&args.discovery_srv_name),
            dns_server: args.dns_server,
        }),
        discovery: given(&args.discovery).map(|url| (url, given(&args.discovery_proxy))),
        host_whitelist: args.host_whitelist.clone(),
        read_only: args.read_only,
        failure_wait: millis(args.failure_wait),
        refresh_interval: millis(args.refresh_interval),
        dial_timeout: millis(args.dial_timeout),
        write_timeout: unless_zero(args.write_timeout),
        read_timeout: unless_zero(args.read_timeout),
        state_file: None,
    })
}

/// Counts how many ways of finding the store members are configured: initial cluster, SRV records and discovery URL.
fn count_member_sources(settings: &ProxyConfig) -> usize {
    let sources = [
        !settings.initial_cluster.is_empty(),
        settings.discovery_srv.is_some(),
        settings.discovery.is_some(),
    ];
    sources.into_iter().filter(|given| *given).count()
}

/// The proxy configuration that a store falls back to when discovery finds the cluster full. The proxy
/// authenticates to the members with its server certificate.
pub(crate) fn fallback_config(node: &NodeConfig) -> anyhow::Result<ProxyConfig> {
    let defaults = ParsedFlags::default()
        .proxy_flags()
        .map_err(|error| anyhow!(error.message))?;
    let tls = &node.tls;
    let settings = base_config(
        &defaults,
        derive_proxy_tls(&tls.client, &tls.peer, !tls.client_listen.is_empty()),
        FlagStyle::Berth,
    )?;
    Ok(ProxyConfig {
        listen: node.client_listen.clone(),
        listen_tls: tls.client_listen.clone(),
        discovery: node.discovery.clone().map(|url| (url, node.discovery_proxy.clone())),
        host_whitelist: node.host_whitelist.clone(),
        state_file: Some(state_file(&node.data_dir)),
        ..settings
    })
}

/// Derives a proxy's TLS settings from etcd's client and peer TLS flags. Upstream connections use the client
/// flags, or the peer flags if those are unset. If the proxy listens only on http, its certificate is used
/// only upstream.
fn derive_proxy_tls(clients: &TlsSettings, peers: &TlsSettings, is_secure: bool) -> ProxyTls {
    let (upstream, [ca, cert, key]) = if clients.cert.is_none() && clients.trusted_ca.is_none() {
        (peers, ["--peer-trusted-ca-file", "--peer-cert-file", "--peer-key-file"])
    } else {
        (clients, ["--trusted-ca-file", "--cert-file", "--key-file"])
    };
    ProxyTls {
        clients: if is_secure {
            clients.clone()
        } else {
            TlsSettings::default()
        },
        members: ClientTlsSettings {
            ca: file_with_flag_name(ca, upstream.trusted_ca.as_ref()),
            cert: file_with_flag_name(cert, upstream.cert.as_ref()),
            key: file_with_flag_name(key, upstream.key.as_ref()),
        },
        peers: peers.clone(),
    }
}

/// Path of the file in which a store proxy persists its cluster state.
pub(crate) fn state_file(data_dir: &Path) -> PathBuf {
    data_dir.join("proxy").join("cluster")
}

/// Parses the endpoint list, rejecting the gateway's own addresses.
fn parse_endpoints(list: &str, listen: &[SocketAddr]) -> anyhow::Result<Vec<String>> {
    let mut urls = Vec::new();
    for text in list.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        let resolved = config::resolve_addresses("--endpoints", text)?;
        if resolved
            .iter()
            .any(|address| listen.contains(address) && address.port() != 0)
        {
            bail!("--endpoints {text:?}: it is the gateway itself (--listen-client)");
        }
        let url = text.trim_end_matches('/');
        urls.push(if url.contains("://") {
            url.to_owned()
        } else {
            format!("http://{url}")
        });
    }
    if urls.is_empty() {
        bail!("--endpoints: a member is needed");
    }
    Ok(urls)
}

/// An https peer URL needs a peer certificate, because members require mutual TLS.
fn require_peer_cert_for_https(members: &[InitialMember], peers: &TlsSettings) -> anyhow::Result<()> {
    let mut urls = members.iter().flat_map(|member| &member.peer_urls);
    match urls.find(|url| url.starts_with("https://")) {
        Some(url) if peers.cert.is_none() => {
            bail!("--initial-cluster {url:?}: it is https, which needs --peer-cert-file")
        }
        Some(_) | None => Ok(()),
    }
}

fn file_with_flag_name(flag: &'static str, path: Option<&PathBuf>) -> Option<FileFlag> {
    path.cloned().map(|path| FileFlag { flag, path })
}

fn tls_settings(flags: &GatewayTlsFlags) -> anyhow::Result<ProxyTls> {
    let flags = flags.clone();
    let store = &flags.store;
    let protocol = parse_protocol(&flags.protocol)?;
    Ok(ProxyTls {
        members: ClientTlsSettings {
            ca: file_with_flag_name("--store-ca-file", store.store_ca_file.as_ref()),
            cert: file_with_flag_name("--store-cert-file", store.store_cert_file.as_ref()),
            key: file_with_flag_name("--store-key-file", store.store_key_file.as_ref()),
        },
        clients: TlsSettings {
            cert: flags.cert_file,
            key: flags.key_file,
            trusted_ca: flags.trusted_ca_file,
            client_cert_auth: flags.client_cert_auth,
            crl: flags.client_crl_file,
            protocol: protocol.clone(),
            ..TlsSettings::default()
        },
        peers: TlsSettings {
            cert: flags.peer_cert_file,
            key: flags.peer_key_file,
            trusted_ca: flags.peer_trusted_ca_file,
            protocol,
            ..TlsSettings::default()
        },
    })
}

/// Whether to run as a proxy. As in etcd, a data directory already used by a member or a proxy keeps that
/// role regardless of `--proxy`.
pub(crate) fn is_gateway_mode(parsed: &ParsedFlags, data_dir: &Path) -> bool {
    let on = matches!(parsed.get("proxy"), Some("on" | "readonly"));
    (on || data_dir.join("proxy").is_dir()) && !data_dir.join("member").exists()
}

/// The settings of `etcd --proxy`.
pub(crate) fn from_etcd_flags(parsed: &ParsedFlags, data_dir: &Path) -> Result<ProxyConfig, FlagError> {
    let to_flag_error = |error: anyhow::Error| config_error(format!("{error:#}"));
    let store = parsed.store_flags()?;
    let listen_client = MemberUrls::for_proxy_clients(parsed, &store)?.listen;

    let (clients, peers) = client_and_peer(&store.tls).map_err(|error| config_error(error.to_string()))?;
    if clients.auto || peers.auto {
        return Err(config_error(
            "--proxy: cannot be combined with --auto-tls or --peer-auto-tls",
        ));
    }
    // The data directory matters only for self-signed certificates, which were just ruled out.
    let clients = clients
        .settings(ListenerKind::Clients, Path::new(""))
        .map_err(config_error)?;
    let peers = peers
        .settings(ListenerKind::Peers, Path::new(""))
        .map_err(config_error)?;

    let is_secure = listen_client.iter().any(|url| url.starts_with("https://"));
    let args = ProxyArgs {
        listen_client,
        read_only: parsed.get("proxy") == Some("readonly"),
        ..parsed.proxy_flags()?
    };
    let settings =
        base_config(&args, derive_proxy_tls(&clients, &peers, is_secure), FlagStyle::Etcd).map_err(to_flag_error)?;

    let state_file = state_file(data_dir);
    match count_member_sources(&settings) {
        0 if !state_file.exists() => Err(config_error(
            "--proxy: --initial-cluster, --discovery or --discovery-srv is needed with it",
        )),
        0 | 1 => Ok(ProxyConfig {
            state_file: Some(state_file),
            ..settings
        }),
        _ => Err(config_error(
            "multiple discovery or bootstrap flags are set: choose one of --initial-cluster, --discovery or \
             --discovery-srv",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_must_not_include_the_gateway_itself() {
        let own: Vec<SocketAddr> = vec!["127.0.0.1:4001".parse().expect("an address")];
        let check = |list: &str| match parse_endpoints(list, &own) {
            Ok(urls) => urls.join(" "),
            Err(error) => error.to_string(),
        };
        assert_eq!(
            check("http://127.0.0.1:1/, 127.0.0.1:2,https://127.0.0.1:3/"),
            "http://127.0.0.1:1 http://127.0.0.1:2 https://127.0.0.1:3"
        );
        for (list, expected) in [
            ("http://127.0.0.1:4001", "it is the gateway itself"),
            ("https://127.0.0.1:4001", "it is the gateway itself"),
            (",", "a member is needed"),
            ("nonsense", "it must be HOST:PORT"),
        ] {
            assert!(check(list).contains(expected), "{list}: {}", check(list));
        }
    }
}

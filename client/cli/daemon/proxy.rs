//! `berth proxy`, and `etcd --proxy on`: a gateway without data in front of the members.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use berth_node::{
    CallTls, InitialCluster, InitialMember, NamedFile, NodeConfig, ProxyConfig, ProxyTls, SrvDiscovery,
    TlsSettings,
};

use crate::args::etcd::{Line, Refused, refuse};
use crate::args::{GatewayTlsFlags, Global, ProxyArgs, StoreFlags};
use crate::daemon::config::{self, Names};
use crate::daemon::etcd::urls::Urls;
use crate::daemon::tls::Kind;

/// What `--endpoints` is when nobody said it.
const USUAL_ENDPOINT: &str = "http://127.0.0.1:2379";

/// The settings of `berth proxy`.
pub(crate) fn settings(global: &Global, args: &ProxyArgs) -> anyhow::Result<ProxyConfig> {
    let settings = ways(args, args.tls.settings()?, Names::Berth)?;
    // Who names the members otherwise does not mean this one.
    let named = count(&settings) > 0;
    let endpoints = if named && global.endpoints == USUAL_ENDPOINT {
        Vec::new()
    } else {
        let own = [&settings.listen[..], &settings.listen_tls[..]].concat();
        endpoints(&global.endpoints, &own)?
    };
    Ok(ProxyConfig {
        endpoints,
        ..settings
    })
}

/// Everything but the endpoints, and the file that is kept.
fn ways(args: &ProxyArgs, tls: ProxyTls, names: Names) -> anyhow::Result<ProxyConfig> {
    let has_certificate = tls.clients.cert.is_some();
    let (listen, listen_tls) =
        config::plain_and_secure(&names.flag("listen-client"), &args.listen_client, has_certificate)?;
    let given = |text: &Option<String>| text.clone().filter(|text| !text.trim().is_empty());
    let initial_cluster = given(&args.initial_cluster).map(|list| InitialCluster::parse(&list));
    let initial_cluster = initial_cluster.transpose()?.unwrap_or_default();
    check_peers(&initial_cluster, &tls.peers)?;
    let millis = Duration::from_millis;
    let limit = |time| Some(millis(time)).filter(|time| !time.is_zero());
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
        read_only: args.read_only,
        failure_wait: millis(args.failure_wait),
        refresh_interval: millis(args.refresh_interval),
        dial_timeout: millis(args.dial_timeout),
        write_timeout: limit(args.write_timeout),
        read_timeout: limit(args.read_timeout),
        state_file: None,
    })
}

/// In how many ways the members are named.
fn count(settings: &ProxyConfig) -> usize {
    let ways = [
        !settings.initial_cluster.is_empty(),
        settings.discovery_srv.is_some(),
        settings.discovery.is_some(),
    ];
    ways.into_iter().filter(|given| *given).count()
}

/// The gateway that a store becomes which is one too many: it shows the members what it would have shown its own clients.
pub(crate) fn instead_of(node: &NodeConfig) -> anyhow::Result<ProxyConfig> {
    let usual: ProxyArgs = Line::default().flags().map_err(|refused| anyhow!(refused.text))?;
    let tls = &node.tls;
    let settings = ways(
        &usual,
        tls_instead_of(&tls.client, &tls.peer, !tls.client_listen.is_empty()),
        Names::Berth,
    )?;
    Ok(ProxyConfig {
        listen: node.client_listen.clone(),
        listen_tls: tls.client_listen.clone(),
        discovery: node
            .discovery
            .clone()
            .map(|url| (url, node.discovery_proxy.clone())),
        state_file: Some(state_file(&node.data_dir)),
        ..settings
    })
}

/// TLS of a gateway with the files of a member: members are called with what its own clients are shown, or else with what members
/// show each other. A gateway that serves http only has its certificate for the members.
fn tls_instead_of(clients: &TlsSettings, peers: &TlsSettings, is_secure: bool) -> ProxyTls {
    let (shown, [ca, cert, key]) = if clients.cert.is_none() && clients.trusted_ca.is_none() {
        (
            peers,
            ["--peer-trusted-ca-file", "--peer-cert-file", "--peer-key-file"],
        )
    } else {
        (clients, ["--trusted-ca-file", "--cert-file", "--key-file"])
    };
    ProxyTls {
        clients: if is_secure {
            clients.clone()
        } else {
            TlsSettings::default()
        },
        members: CallTls {
            ca: named(ca, shown.trusted_ca.as_ref()),
            cert: named(cert, shown.cert.as_ref()),
            key: named(key, shown.key.as_ref()),
        },
        peers: peers.clone(),
    }
}

/// What a gateway keeps in the directory where a member would have its data.
pub(crate) fn state_file(data_dir: &Path) -> PathBuf {
    data_dir.join("proxy").join("cluster")
}

/// The URLs of a list; none of them may be the gateway itself.
fn endpoints(list: &str, listen: &[SocketAddr]) -> anyhow::Result<Vec<String>> {
    let mut urls = Vec::new();
    for text in list.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        let found = config::addresses("--endpoints", text)?;
        if found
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

/// Members may be asked over TLS only with a certificate, which they demand from one another.
fn check_peers(members: &[InitialMember], peers: &TlsSettings) -> anyhow::Result<()> {
    let mut urls = members.iter().flat_map(|member| &member.peer_urls);
    match urls.find(|url| url.starts_with("https://")) {
        Some(url) if peers.cert.is_none() => {
            bail!("--initial-cluster {url:?}: it is https, which needs --peer-cert-file")
        }
        Some(_) | None => Ok(()),
    }
}

fn named(flag: &'static str, path: Option<&PathBuf>) -> Option<NamedFile> {
    path.cloned().map(|path| NamedFile { flag, path })
}

impl GatewayTlsFlags {
    fn settings(&self) -> anyhow::Result<ProxyTls> {
        let flags = self.clone();
        let store = &flags.store;
        let protocol = flags.protocol.read()?;
        Ok(ProxyTls {
            members: CallTls {
                ca: named("--store-ca-file", store.store_ca_file.as_ref()),
                cert: named("--store-cert-file", store.store_cert_file.as_ref()),
                key: named("--store-key-file", store.store_key_file.as_ref()),
            },
            clients: TlsSettings {
                cert: flags.cert_file,
                key: flags.key_file,
                trusted_ca: flags.trusted_ca_file,
                demand: flags.client_cert_auth,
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
}

/// Whether these words start a gateway: what the data directory was before counts before the flag, as in etcd.
pub(crate) fn is_wanted(line: &Line, data_dir: &Path) -> bool {
    let on = matches!(line.get("proxy"), Some("on" | "readonly"));
    (on || data_dir.join("proxy").is_dir()) && !data_dir.join("member").exists()
}

/// The settings of `etcd --proxy`.
pub(crate) fn of_etcd(line: &Line, data_dir: &Path) -> Result<ProxyConfig, Refused> {
    let refused = |error: anyhow::Error| refuse(format!("{error:#}"));
    let store: StoreFlags = line.flags()?;
    let listen_client = Urls::of_gateway(line, &store)?.listen;
    let (clients, peers) = store.tls.asked().map_err(|error| refuse(error.to_string()))?;
    if clients.auto || peers.auto {
        return Err(refuse("--proxy: not together with --auto-tls or --peer-auto-tls"));
    }
    let clients = clients.settings(Kind::Clients, Path::new("")).map_err(refuse)?;
    let peers = peers.settings(Kind::Peers, Path::new("")).map_err(refuse)?;
    let is_secure = listen_client.iter().any(|url| url.starts_with("https://"));
    let args = ProxyArgs {
        listen_client,
        read_only: line.get("proxy") == Some("readonly"),
        ..line.flags()?
    };
    let settings = ways(&args, tls_instead_of(&clients, &peers, is_secure), Names::Etcd).map_err(refused)?;
    let state_file = state_file(data_dir);
    match count(&settings) {
        0 if !state_file.exists() => Err(refuse(
            "--proxy: --initial-cluster, --discovery or --discovery-srv is needed with it",
        )),
        0 | 1 => Ok(ProxyConfig {
            state_file: Some(state_file),
            ..settings
        }),
        _ => Err(refuse(
            "multiple discovery or bootstrap flags are set: choose one of --initial-cluster, --discovery or \
             --discovery-srv",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_members_and_never_the_gateway() {
        let own: Vec<SocketAddr> = vec!["127.0.0.1:4001".parse().expect("an address")];
        let check = |list: &str| match endpoints(list, &own) {
            Ok(urls) => urls.join(" "),
            Err(error) => error.to_string(),
        };
        assert_eq!(
            check("http://127.0.0.1:1/, 127.0.0.1:2,https://127.0.0.1:3/"),
            "http://127.0.0.1:1 http://127.0.0.1:2 https://127.0.0.1:3"
        );
        for (list, wanted) in [
            ("http://127.0.0.1:4001", "it is the gateway itself"),
            ("https://127.0.0.1:4001", "it is the gateway itself"),
            (",", "a member is needed"),
            ("nonsense", "it must be HOST:PORT"),
        ] {
            assert!(check(list).contains(wanted), "{list}: {}", check(list));
        }
    }
}

//! Converts flags into server configurations.

pub(crate) mod proxy;
pub(crate) mod tls;
mod userns;
pub(crate) mod v3;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use berth_cli::args::{DnsFlags, EngineApiTlsFlags, EngineFlags, GlobalFlags, ServeArgs, StoreFlags};
pub(crate) use berth_cli::plumbing::addresses::{has_ipv6, resolve_addresses};
use berth_cli::plumbing::log;
use berth_dns::Zone;
use berth_dns_protocol::{SrvDiscovery, write_dropped_query_metrics};
use berth_docker_api::{ApiConfig, FrontProcessUser, TcpConfig};
use berth_engine::{EngineConfig, RegistryOptions};
use berth_node::{ClientLimits, InitialCluster, LogLevel, LogLevelCallback, NodeConfig, NodeTls};
use berth_sdk::EtcdClient;
use berth_wire::docker::LogConfig;
use berth_wire::log_options;
use nix::unistd::{Group, User};

use crate::config::tls::ListenerKind;
use crate::settings::{Deferred, DnsSettings, EngineSettings, HostSettings, RegistrationSettings, StoreSettings};
use crate::version::{COMMIT, VERSION};

/// etcd's maximum election timeout, in milliseconds.
const MAX_ELECTION_MS: u64 = 50_000;

/// Validates the heartbeat interval and election timeout (in milliseconds) by etcd's rules.
fn validate_raft_timing(heartbeat: u64, election: u64) -> Result<(), String> {
    if heartbeat == 0 {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".to_owned());
    }
    if election == 0 {
        return Err("--election-timeout must be >0 (set to 0ms)".to_owned());
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > MAX_ELECTION_MS {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {MAX_ELECTION_MS}ms"
        ));
    }
    Ok(())
}

/// Which spelling of the address flags to use in error messages.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FlagStyle {
    /// Berth's flag spelling, such as `--listen-client`.
    Berth,
    /// etcd's flag spelling, such as `--listen-client-urls`.
    Etcd,
}

impl FlagStyle {
    pub(crate) fn address_flag_name(self, name: &str) -> String {
        match self {
            Self::Berth => format!("--{name}"),
            Self::Etcd => format!("--{name}-urls"),
        }
    }
}

/// Resolves listen addresses and splits them into plaintext and TLS.
pub(crate) fn resolve_plain_and_tls_addresses(
    flag: &str,
    list: &[String],
    has_certificate: bool,
) -> anyhow::Result<(Vec<SocketAddr>, Vec<SocketAddr>)> {
    let mut plain = Vec::new();
    let mut secure = Vec::new();
    for text in list.iter().filter(|text| !text.trim().is_empty()) {
        let resolved = resolve_addresses(flag, text)?;
        if address_uses_tls(text, has_certificate) {
            secure.extend(resolved);
        } else {
            plain.extend(resolved);
        }
    }
    Ok((plain, secure))
}

fn client_limits(flags: &StoreFlags) -> ClientLimits {
    let memory = flags.memory_budget.unwrap_or_else(|| ClientLimits::default().memory);
    ClientLimits {
        memory,
        connections: flags.max_connections,
        connections_per_address: flags.max_connections_per_address,
        watches: flags.max_watches,
        v3: v3::limits(&flags.v3, memory),
    }
}

/// Validates a store's flags and builds its configuration. `names` is the spelling of flags in errors.
pub(crate) fn build_node_config(flags: &StoreFlags, data_dir: &Path, names: FlagStyle) -> anyhow::Result<NodeConfig> {
    let (client_tls, peer_tls) = tls::client_and_peer(&flags.tls)?;
    let flag = names.address_flag_name("listen-client");
    let (client_listen, client_listen_tls) =
        resolve_plain_and_tls_addresses(&flag, &flags.listen_client, client_tls.has_certificate())?;
    if client_listen.is_empty() && client_listen_tls.is_empty() {
        bail!("{flag}: an address is needed");
    }

    let mut peer_listen = Vec::new();
    for text in flags.listen_peer.split(',').filter(|text| !text.trim().is_empty()) {
        peer_listen.extend(resolve_addresses(&names.address_flag_name("listen-peer"), text)?);
    }

    validate_raft_timing(flags.heartbeat_interval, flags.election_timeout).map_err(anyhow::Error::msg)?;
    let initial_cluster = initial_cluster(flags)?;

    let tls = NodeTls {
        client_listen: client_listen_tls,
        peer_listen: !peer_listen.is_empty() && address_uses_tls(&flags.listen_peer, peer_tls.has_certificate()),
        client: client_tls
            .settings(ListenerKind::Clients, data_dir)
            .map_err(anyhow::Error::msg)?,
        peer: peer_tls
            .settings(ListenerKind::Peers, data_dir)
            .map_err(anyhow::Error::msg)?,
    };

    let cors = parse_cors_origins(&flags.cors);
    check_cors("--cors", &cors)?;
    // As `etcd`, the log opens only after the flags are validated, so the caller logs these.
    if matches!(names, FlagStyle::Berth) {
        log::warn_all(&v3::warnings(&flags.v3));
    }

    Ok(NodeConfig {
        name: flags.name.clone(),
        data_dir: data_dir.to_owned(),
        client_listen,
        peer_listen,
        advertise_client_urls: flags.advertise_client_urls.clone(),
        advertise_peer_urls: flags.initial_advertise_peer_urls.clone(),
        initial_cluster,
        discovery: flags.discovery.clone().filter(|url| !url.is_empty()),
        discovery_proxy: flags.discovery_proxy.clone().filter(|address| !address.is_empty()),
        discovery_srv: srv_discovery_settings(flags),
        force_new_cluster: flags.force_new_cluster,
        snapshot_count: flags.snapshot_count,
        heartbeat: Duration::from_millis(flags.heartbeat_interval),
        election_timeout: Duration::from_millis(flags.election_timeout),
        cors,
        host_whitelist: flags.host_whitelist.clone(),
        local_users: None,
        metrics_listen: resolve_metrics_addresses(&names.address_flag_name("listen-metrics"), &flags.listen_metrics)?,
        extensive_metrics: v3::has_extensive_metrics(&flags.v3),
        enable_v2: true,
        enable_grpc_gateway: true,
        token_lifetime: v3::token_lifetime(&flags.v3),
        clients: client_limits(flags),
        auto_compaction: v3::auto_compaction(&flags.v3).map_err(anyhow::Error::msg)?,
        tls,
        set_log_level: Some(level_setter()),
        extra_metrics: Some(|page| {
            write_dropped_query_metrics(page);
            berth_docker_api::write_build_info(page, VERSION, COMMIT);
        }),
        hosts: None,
        pages: None,
        own_problems: None,
    })
}

/// The members in `--initial-cluster`; `None` if the flag is absent or blank.
fn initial_cluster(flags: &StoreFlags) -> anyhow::Result<Option<InitialCluster>> {
    let Some(text) = flags.initial_cluster.as_ref().filter(|text| !text.trim().is_empty()) else {
        return Ok(None);
    };
    Ok(Some(InitialCluster {
        members: InitialCluster::parse(text)?,
        token: flags.initial_cluster_token.clone(),
        existing: flags.initial_cluster_state == "existing",
    }))
}

/// Returns a callback that changes the log level at runtime, replacing any `BERTH_LOG` filter.
fn level_setter() -> LogLevelCallback {
    LogLevelCallback::new(|level| {
        let name = match level {
            LogLevel::Error => "error",
            LogLevel::Warn => "warn",
            LogLevel::Info => "info",
            LogLevel::Debug => "debug",
            LogLevel::Trace => "trace",
        };
        log::set_filter(name)
    })
}

/// Returns the DNS SRV discovery settings, the initial cluster token and whether the member joins an existing
/// cluster; `None` without `--discovery-srv`.
fn srv_discovery_settings(flags: &StoreFlags) -> Option<(SrvDiscovery, String, bool)> {
    let domain = flags.discovery_srv.clone().filter(|domain| !domain.is_empty())?;
    let discovery = SrvDiscovery {
        domain,
        service_name: flags.discovery_srv_name.clone().filter(|name| !name.is_empty()),
        dns_server: flags.dns_server,
    };
    let existing = flags.initial_cluster_state == "existing";
    Some((discovery, flags.initial_cluster_token.clone(), existing))
}

/// Adds `NAME:PASSWORD` credentials to the client; a bare name gets an empty password.
pub(crate) fn with_credentials(store: EtcdClient, user: Option<&str>) -> EtcdClient {
    let Some(user) = user.filter(|user| !user.is_empty()) else {
        return store;
    };
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    store.with_user(name, password)
}

/// Splits a comma-separated list of CORS origins.
fn parse_cors_origins(text: &str) -> Vec<String> {
    let origins = text.split(',').map(str::trim);
    origins.filter(|origin| !origin.is_empty()).map(str::to_owned).collect()
}

/// Rejects malformed origins, which could never match a browser's `Origin` header.
fn check_cors(flag: &str, origins: &[String]) -> anyhow::Result<()> {
    for origin in origins.iter().filter(|origin| *origin != "*") {
        let host = origin.split_once("://").map(|(_, host)| host);
        if !host.is_some_and(|host| !host.is_empty() && !host.contains('/') && host.is_ascii()) {
            bail!("{flag} {origin:?}: it must be SCHEME://HOST[:PORT], or * for all");
        }
    }
    Ok(())
}

/// Whether an address uses TLS. An address without a scheme does if a certificate is configured.
fn address_uses_tls(text: &str, has_certificate: bool) -> bool {
    let text = text.trim();
    text.starts_with("https://") || (has_certificate && !text.contains("://"))
}

/// Resolves the comma-separated metrics addresses, each with whether it uses https.
fn resolve_metrics_addresses(flag: &str, lists: &[String]) -> anyhow::Result<Vec<(SocketAddr, bool)>> {
    let texts = lists.iter().flat_map(|list| list.split(','));
    let mut resolved = Vec::new();
    for text in texts.filter(|text| !text.trim().is_empty()) {
        let secure = address_uses_tls(text, false);
        resolved.extend(
            resolve_addresses(flag, text)?
                .into_iter()
                .map(|address| (address, secure)),
        );
    }
    Ok(resolved)
}

/// Builds the Engine API configuration.
pub(crate) fn build_api_config(
    global: &GlobalFlags,
    flags: &EngineFlags,
    listen_cluster: &[String],
) -> anyhow::Result<ApiConfig> {
    let socket = socket_path(global, flags);
    if !socket.starts_with('/') {
        bail!("--socket {:?}: it must be an absolute path", flags.socket);
    }
    Ok(ApiConfig {
        socket: PathBuf::from(socket),
        socket_group: flags.socket_group.clone(),
        tcp: build_tcp_config(global, flags, listen_cluster)?,
        front: resolve_frontend_user(flags)?,
        version: VERSION.to_owned(),
        git_commit: COMMIT.to_owned(),
        hosts: None,
        own_problems: None,
    })
}

pub(crate) fn engine_settings(flags: EngineFlags, data_dir: PathBuf) -> EngineSettings {
    EngineSettings {
        data_dir: data_dir.clone(),
        registration: RegistrationSettings {
            prefix: flags.prefix.clone(),
            ttl: flags.ttl,
            advertised_host: flags.advertise_host.clone().filter(|host| !host.is_empty()),
            layouts: flags.registry_layout.clone(),
        },
        stops_containers: flags.stop_containers,
        consul_address: flags.consul_addr,
        config: Deferred::new(move || build_engine_config(&flags, &data_dir)),
    }
}

/// Builds an engine's configuration.
fn build_engine_config(flags: &EngineFlags, data_dir: &Path) -> anyhow::Result<EngineConfig> {
    Ok(EngineConfig {
        data_dir: absolute_path(data_dir)?,
        run_dir: absolute_path(&flags.run_dir)?,
        executable: current_executable_path()?,
        bridge: flags.bridge.clone(),
        subnet: flags.subnet.clone(),
        address_pools: flags.default_address_pool.clone(),
        mtu: flags.mtu,
        table: flags.table.clone(),
        cgroup_parent: flags.cgroup_parent.clone(),
        users: userns::id_map(flags)?,
        log: LogConfig {
            driver: flags.log_driver.clone(),
            config: log_options::parse(&flags.log_opt).map_err(anyhow::Error::msg)?,
        },
        registries: RegistryOptions {
            mirrors: flags.registry_mirror.clone(),
            insecure: flags.insecure_registry.clone(),
            ..RegistryOptions::default()
        },
        services: None,
        names: None,
        gate: None,
        cluster_network: None,
        keys: None,
    })
}

/// The API socket path: --host if given on the command line, as in dockerd, otherwise --socket.
fn socket_path<'a>(global: &'a GlobalFlags, flags: &'a EngineFlags) -> &'a str {
    let typed = global.host.strip_prefix("unix://").filter(|_| global.host_typed);
    typed.unwrap_or_else(|| flags.socket.strip_prefix("unix://").unwrap_or(&flags.socket))
}

/// Resolves `--front-user`, the user that the unprivileged API listener process runs as; `None` without
/// `--privilege-split`.
fn resolve_frontend_user(flags: &EngineFlags) -> anyhow::Result<Option<FrontProcessUser>> {
    if !flags.privilege_split {
        return Ok(None);
    }

    let text = &flags.front_user;
    let failed = |reason: &str| anyhow::anyhow!("--front-user {text:?}: {reason}");
    let (user, group) = text
        .split_once(':')
        .map_or((text.as_str(), None), |(user, group)| (user, Some(group)));

    let by_name = User::from_name(user).ok().flatten();
    let user = user.parse().ok().or(by_name.as_ref().map(|user| user.uid.as_raw()));
    let user: u32 = user.ok_or_else(|| failed("there is no such user"))?;

    let group = match group {
        None => by_name.map_or(user, |user| user.gid.as_raw()),
        Some(group) => {
            let by_name = || Group::from_name(group).ok().flatten().map(|group| group.gid.as_raw());
            let group = group.parse().ok().or_else(by_name);
            group.ok_or_else(|| failed("there is no such group"))?
        }
    };

    if user == 0 || group == 0 {
        bail!("--front-user {text:?}: it must not be root");
    }
    Ok(Some(FrontProcessUser { user, group }))
}

/// Resolves the `tcp://HOST:PORT` values of a flag, which are allowed only with `--tlsverify`.
fn resolve_api_addresses(flag: &str, texts: &[String], tls: &EngineApiTlsFlags) -> anyhow::Result<Vec<SocketAddr>> {
    let mut listen = Vec::new();
    for text in texts.iter().map(|text| text.trim()).filter(|text| !text.is_empty()) {
        let Some(address) = text.strip_prefix("tcp://") else {
            bail!("{flag} {text:?}: it must be tcp://HOST:PORT; the unix socket is that of --socket");
        };
        listen.extend(resolve_addresses(flag, address)?);
    }
    if let Some(address) = listen.first().filter(|_| !tls.tlsverify) {
        bail!(
            "{flag} tcp://{address}: it needs --tlsverify, with --tlscacert, --tlscert and --tlskey: anyone who \
             can reach the API is root on this host"
        );
    }
    Ok(listen)
}

/// The engine's TCP listeners: --listen, --listen-cluster, and --host if given on the command line, as in dockerd.
fn build_tcp_config(
    global: &GlobalFlags,
    flags: &EngineFlags,
    listen_cluster: &[String],
) -> anyhow::Result<Option<TcpConfig>> {
    let mut texts = flags.listen.clone();
    if global.host_typed && !global.host.starts_with("unix://") {
        texts.push(global.host.clone());
    }
    let listen = resolve_api_addresses("--listen", &texts, &flags.tls)?;
    let listen_cluster = resolve_api_addresses("--listen-cluster", listen_cluster, &flags.tls)?;
    if listen.is_empty() && listen_cluster.is_empty() {
        if flags.tlscrl.is_some() {
            bail!("--tlscrl: it needs --listen");
        }
        return Ok(None);
    }
    let tls = tls::engine_api_files(&flags.tls, flags.tlscrl.clone())?;
    Ok(Some(TcpConfig {
        listen,
        listen_cluster,
        tls,
    }))
}

/// Makes a path absolute, because mounts and sockets outlive this process's working directory.
fn absolute_path(path: &Path) -> anyhow::Result<PathBuf> {
    std::path::absolute(path).with_context(|| path.display().to_string())
}

/// Path of this executable. Falls back to `/proc/self/exe` if the file was replaced while running.
pub(crate) fn current_executable_path() -> anyhow::Result<PathBuf> {
    let path = std::env::current_exe().context("finding berth's own executable")?;
    Ok(if path.exists() {
        path
    } else {
        PathBuf::from("/proc/self/exe")
    })
}

pub(crate) fn host_settings(args: &ServeArgs) -> anyhow::Result<HostSettings> {
    Ok(HostSettings {
        data_dir: args.data_dir.clone(),
        run_dir: args.engine.run_dir.clone(),
        bridge: args.engine.bridge.clone(),
        cgroup_parent: args.engine.cgroup_parent.clone(),
        prefix: args.engine.prefix.clone(),
        labels: parse_host_labels(&args.label)?,
        replace_member_after: Duration::from_secs(args.replace_member_after),
        metrics_address: args.metrics_addr,
    })
}

fn parse_host_labels(args: &[String]) -> anyhow::Result<BTreeMap<String, String>> {
    let labels = args.iter().filter(|arg| !arg.is_empty()).map(|arg| {
        let (name, value) = arg
            .split_once('=')
            .with_context(|| format!("--label {arg:?}: write NAME=VALUE"))?;
        berth_cluster::check_label(name)?;
        Ok((name.to_owned(), value.to_owned()))
    });
    labels.collect()
}

pub(crate) fn store_settings(flags: StoreFlags, data_dir: PathBuf) -> StoreSettings {
    // An empty flag counts as absent, as it does for the member's own settings.
    let member_flags = [&flags.initial_cluster, &flags.discovery, &flags.discovery_srv];
    let has_given_members = member_flags.into_iter().flatten().any(|text| !text.trim().is_empty());

    StoreSettings {
        data_dir: data_dir.clone(),
        has_given_members,
        node: Deferred::new(move || build_node_config(&flags, &data_dir, FlagStyle::Berth)),
    }
}

/// Without `--listen-dns`, the server gets the default address if `use_default` is set.
pub(crate) fn dns_settings(flags: &DnsFlags, use_default: bool) -> anyhow::Result<DnsSettings> {
    let zone = Zone::parse(&flags.dns_suffix)?;
    let texts = flags.listen_dns.iter().flatten();
    let texts = texts.filter(|text| !text.trim().is_empty());
    let mut addresses = BTreeSet::new();
    for text in texts {
        addresses.extend(resolve_addresses("--listen-dns", text)?);
    }
    if zone.is_none() && !addresses.is_empty() {
        bail!("--listen-dns: there are no names without a --dns-suffix");
    }
    Ok(DnsSettings {
        uses_default_address: flags.listen_dns.is_none() && use_default && zone.is_some(),
        zone,
        addresses,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_initial_cluster_names_no_members() {
        for (text, wanted) in [("", false), ("a=http://127.0.0.1:2380", true)] {
            let mut flags = berth_cli::args::etcd::ParsedFlags::default().store_flags().unwrap();
            flags.initial_cluster = Some(text.to_owned());
            assert_eq!(store_settings(flags, PathBuf::new()).has_given_members, wanted);
        }
    }

    #[test]
    fn default_limits_are_those_of_the_store() {
        let flags = berth_cli::args::etcd::ParsedFlags::default().store_flags().unwrap();
        assert_eq!(client_limits(&flags), ClientLimits::default());
    }
}

//! Flags of the servers and of the demo.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

use berth_services::layout::RegistryLayout;
use berth_wire::address_pool::AddressPool;
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use super::dns::{DnsFlags, StoreDnsFlags};
use super::tls::{EngineApiTlsFlags, StoreTlsFlags, TlsFlags};
use super::v3::V3Flags;

/// The store's image changes this default. With `BERTH_LISTEN_CLIENT`, it would override a narrower address in a config
/// file or in etcd's variable.
pub(super) fn default_listen_client() -> &'static str {
    static CHANGED: LazyLock<Option<String>> = LazyLock::new(|| {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let default = variable("BERTH_DEFAULT_LISTEN_CLIENT")?;
        // Only `berth store` reads etcd's variables otherwise.
        Some(variable("ETCD_LISTEN_CLIENT_URLS").unwrap_or(default))
    });
    CHANGED.as_deref().unwrap_or("127.0.0.1:2379,127.0.0.1:4001")
}

/// Flags of a store.
#[derive(Debug, Clone, Args)]
pub struct StoreFlags {
    /// The member's name
    #[arg(long, env, default_value = "default", help_heading = "Store")]
    pub name: String,
    /// Client listen addresses, comma-separated; port 0 picks a free port
    #[arg(
        long,
        alias = "listen-client-urls",
        env,
        value_name = "HOST:PORT[,..]",
        value_delimiter = ',',
        default_value = default_listen_client(),
        help_heading = "Store"
    )]
    pub listen_client: Vec<String>,
    /// Listen address for peer traffic
    #[arg(
        long,
        alias = "listen-peer-urls",
        env,
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:2380",
        help_heading = "Store"
    )]
    pub listen_peer: String,
    /// Client URLs to advertise; defaults to the client listen addresses
    #[arg(long, env, value_name = "URL[,..]", value_delimiter = ',', help_heading = "Store")]
    pub advertise_client_urls: Vec<String>,
    /// Peer URLs to advertise to the other members; defaults to the peer listen address
    #[arg(long, env, value_name = "URL[,..]", value_delimiter = ',', help_heading = "Store")]
    pub initial_advertise_peer_urls: Vec<String>,
    /// All initial members of the cluster, including this one; defaults to a single-member cluster
    ///
    /// Used only on the first start: an initialized data directory keeps its member identity.
    #[arg(long, env, value_name = "NAME=URL[,..]", help_heading = "Store")]
    pub initial_cluster: Option<String>,
    /// Discovery URL (a directory in another store) for bootstrapping the cluster, instead of --initial-cluster
    ///
    /// Set the cluster size first: curl URL/_config/size -X PUT -d value=3
    #[arg(long, env, value_name = "URL", help_heading = "Store")]
    pub discovery: Option<String>,
    /// HTTP proxy for --discovery
    #[arg(long, env, value_name = "HOST:PORT", help_heading = "Store")]
    pub discovery_proxy: Option<String>,
    /// What to do if the cluster of --discovery is full: exit, or proxy to forward requests to it
    #[arg(
        long,
        env,
        value_name = "WHAT",
        default_value = "exit",
        value_parser = ["exit", "proxy"],
        help_heading = "Store"
    )]
    pub discovery_fallback: String,
    /// Domain whose SRV records list the initial members, instead of --initial-cluster
    ///
    /// Queries _etcd-server._tcp.DOMAIN and _etcd-server-ssl._tcp.DOMAIN; this member is identified by its address.
    #[arg(long, env, value_name = "DOMAIN", help_heading = "Store")]
    pub discovery_srv: Option<String>,
    /// Cluster name, if the domain has several clusters: _etcd-server-NAME._tcp
    #[arg(long, env, value_name = "NAME", help_heading = "Store")]
    pub discovery_srv_name: Option<String>,
    /// DNS server for the SRV lookup; defaults to those in /etc/resolv.conf
    #[arg(long, env, value_name = "IP:PORT", help_heading = "Store")]
    pub dns_server: Option<SocketAddr>,
    /// new: bootstrap a cluster from the listed members. existing: join a running cluster that this member was added to
    #[arg(
        long,
        env,
        value_name = "STATE",
        default_value = "new",
        value_parser = ["new", "existing"],
        help_heading = "Store"
    )]
    pub initial_cluster_state: String,
    /// Distinguishes clusters bootstrapped at the same URLs; must be the same on all members
    #[arg(
        long,
        env,
        value_name = "TOKEN",
        default_value = "berth-cluster",
        help_heading = "Store"
    )]
    pub initial_cluster_token: String,
    /// Recover from quorum loss by starting a single-member cluster from the data directory
    ///
    /// New members can then be added; members of the old cluster can never join. Rejected while a quorum is
    /// still reachable. Remove the flag afterwards: once members have been added, starting with it fails.
    ///
    /// This is for a store that runs without engines. On the hosts of a cluster, use `berth cluster restore-quorum`.
    #[arg(long, env, help_heading = "Store")]
    pub force_new_cluster: bool,
    /// Number of log entries between snapshots
    ///
    /// A snapshot is also taken when the log is large. With more than 1 MiB of keys, a snapshot waits until the log
    /// has grown in proportion.
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(1..),
        help_heading = "Store"
    )]
    pub snapshot_count: u64,
    /// Leader heartbeat interval, in milliseconds
    #[arg(long, env, value_name = "MS", default_value_t = 100, help_heading = "Store")]
    pub heartbeat_interval: u64,
    /// Milliseconds without a heartbeat before a new election starts; at least 5 heartbeat intervals
    #[arg(long, env, value_name = "MS", default_value_t = 1_000, help_heading = "Store")]
    pub election_timeout: u64,
    /// Maximum number of client connections; further ones wait for a free slot. Capped by the open-file limit
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = 20_000,
        value_parser = parse_nonzero_limit,
        help_heading = "Store"
    )]
    pub max_connections: usize,
    /// Maximum connections per client address (IPv6: per /64); further ones are closed immediately
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = 16_000,
        value_parser = parse_nonzero_limit,
        help_heading = "Store"
    )]
    pub max_connections_per_address: usize,
    /// Maximum number of open v2 watches; further ones are rejected with 503
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = 20_000,
        value_parser = parse_nonzero_limit,
        help_heading = "Store"
    )]
    pub max_watches: usize,
    /// Memory budget of the store, such as 2g; defaults to its cgroup limit or the machine's memory
    #[arg(long, env, value_name = "SIZE", value_parser = parse_memory_budget, help_heading = "Store")]
    pub memory_budget: Option<u64>,
    #[command(flatten)]
    pub v3: V3Flags,
    /// Other sites whose pages may use the store, comma-separated; * for all
    #[arg(long, env, value_name = "ORIGIN[,..]", default_value = "", help_heading = "Store")]
    pub cors: String,
    /// Host header values that non-TLS requests may have; * allows all. Unset, loopback may use only addresses and this
    /// machine's names
    #[arg(long, env, value_name = "HOST[,..]", value_delimiter = ',', help_heading = "Store")]
    pub host_whitelist: Vec<String>,
    /// Additional addresses that serve only /metrics and the health probes; https:// uses the client TLS settings
    ///
    /// This is for a store that runs without an engine. With `berth serve`, use --metrics-addr, which has all metrics.
    #[arg(
        long,
        alias = "listen-metrics-urls",
        env,
        value_name = "HOST:PORT[,..]",
        value_delimiter = ',',
        help_heading = "Store"
    )]
    pub listen_metrics: Vec<String>,
    #[command(flatten)]
    pub tls: TlsFlags,
}

/// Parses `--memory-budget`. The minimum is 128 MiB: with less, a request of the maximum size would not fit
/// in the memory set aside for requests.
fn parse_memory_budget(text: &str) -> Result<u64, &'static str> {
    let bytes = u64::try_from(berth_wire::size::bytes(text)?).ok();
    bytes
        .filter(|bytes| *bytes >= 128 << 20)
        .ok_or("it must be at least 128m")
}

/// Parses a limit, rejecting 0, which would block all clients.
fn parse_nonzero_limit(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) | Err(_) => Err("it must be a number of at least 1".to_owned()),
        Ok(count) => Ok(count),
    }
}

/// Parses `--advertise-host`: a host name or IP address without scheme or port, since it is combined with
/// each container's published ports.
fn parse_host(text: &str) -> Result<String, String> {
    let is_address = text.parse::<std::net::IpAddr>().is_ok();
    if !is_address && text.contains([':', '/', ' ']) {
        return Err("it must be a name or an address, without a port".to_owned());
    }
    Ok(text.to_owned())
}

/// Flags of an engine.
#[derive(Debug, Clone, Args)]
pub struct EngineFlags {
    /// Directory for sockets and files that need not survive a reboot
    #[arg(long, env, value_name = "DIR", default_value = "/run/berth", help_heading = "Engine")]
    pub run_dir: PathBuf,
    /// Socket of the Docker Engine API
    #[arg(
        long,
        env,
        value_name = "PATH",
        default_value = "/run/berth/berth.sock",
        help_heading = "Engine"
    )]
    pub socket: String,
    /// TCP port of the Docker Engine API, such as tcp://0.0.0.0:2376; only with --tlsverify. --host does the same
    #[arg(
        long,
        env,
        value_name = "tcp://HOST:PORT[,..]",
        value_delimiter = ',',
        help_heading = "Engine"
    )]
    pub listen: Vec<String>,
    #[command(flatten)]
    pub tls: EngineApiTlsFlags,
    /// Certificate revocation lists for API clients: one or more in PEM, or one in DER
    #[arg(long, env = "BERTH_TLS_CRL", value_name = "FILE", help_heading = "Engine")]
    pub tlscrl: Option<PathBuf>,
    /// Group that may use the socket besides root; defaults to docker if that group exists
    #[arg(long, env, value_name = "GROUP", help_heading = "Engine")]
    pub socket_group: Option<String>,
    /// Handle client TLS and HTTP in a separate non-root process with no capabilities
    ///
    /// The front-end process has no access to the host's files or network, and may only use syscalls that
    /// move bytes between open sockets. The engine behind it still runs as root and accepts only requests in
    /// a known format. If the front end exits, so does the engine; containers keep running.
    #[arg(long, env, help_heading = "Engine")]
    pub privilege_split: bool,
    /// User (ID or name) of the unprivileged process that --privilege-split starts; run nothing else as this user
    #[arg(
        long,
        env,
        value_name = "USER[:GROUP]",
        default_value = "65533:65533",
        requires = "privilege_split",
        help_heading = "Engine"
    )]
    pub front_user: String,
    /// Name of the network bridge
    #[arg(long, env, default_value = "berth0", help_heading = "Engine")]
    pub bridge: String,
    /// Container subnet, such as 172.29.0.0/16; by default the first start picks a /20 that the host does not
    /// use, and later starts keep it
    #[arg(long, env, value_name = "CIDR", help_heading = "Engine")]
    pub subnet: Option<String>,
    /// Address pool and prefix length for networks created without a subnet, as in dockerd; may be repeated. The
    /// default fits 28 networks
    #[arg(
        long,
        env,
        value_name = "base=CIDR,size=LENGTH",
        value_delimiter = ';',
        help_heading = "Engine"
    )]
    pub default_address_pool: Vec<AddressPool>,
    /// MTU of container networks; defaults to that of the host's default route
    #[arg(
        long,
        env,
        value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(68..=65535),
        help_heading = "Engine"
    )]
    pub mtu: Option<u32>,
    /// Log driver of containers that name none: json-file, local, journald, syslog or none
    #[arg(
        long,
        env,
        value_name = "DRIVER",
        default_value = "json-file",
        help_heading = "Engine"
    )]
    pub log_driver: String,
    /// Default option of that driver for new containers, such as max-size=10m, or max-size=-1 to keep all output; may
    /// be repeated. It overrides the cluster's
    #[arg(long, env, value_name = "NAME=VALUE", help_heading = "Engine")]
    pub log_opt: Vec<String>,
    /// Docker Hub mirror to try first; may be repeated
    #[arg(long, env, value_name = "URL", value_delimiter = ',', help_heading = "Engine")]
    pub registry_mirror: Vec<String>,
    /// Registry (HOST, HOST:PORT or a network) to use without verified TLS, as registries on this host always are; may
    /// be given several times
    #[arg(long, env, value_name = "HOST", value_delimiter = ',', help_heading = "Engine")]
    pub insecure_registry: Vec<String>,
    /// Name of the nftables table
    #[arg(long, env, default_value = "berth", help_heading = "Engine")]
    pub table: String,
    /// Name of the containers' parent cgroup
    #[arg(long, env, value_name = "NAME", default_value = "berth", help_heading = "Engine")]
    pub cgroup_parent: String,
    /// Run containers in a user namespace: container root maps to an unprivileged host user
    ///
    /// Uses this user's ranges in /etc/subuid and /etc/subgid, as dockerd does; default means the user
    /// dockremap. Each range keeps its images, containers and volumes in a separate directory.
    #[arg(
        long,
        env,
        value_name = "default|USER[:GROUP]",
        conflicts_with = "userns_range",
        help_heading = "Engine"
    )]
    pub userns_remap: Option<String>,
    /// Like --userns-remap, but with an explicit range of at least 65536 host UIDs and GIDs
    #[arg(long, env, value_name = "FIRST+COUNT", help_heading = "Engine")]
    pub userns_range: Option<String>,
    /// On SIGTERM, stop the containers and remove the bridge, nftables table and cgroups
    ///
    /// By default containers keep running, and the engine adopts them on its next start.
    #[arg(long, env, help_heading = "Engine")]
    pub stop_containers: bool,
    /// Externally reachable name or address of this host, used to register published ports
    #[arg(
        long,
        env,
        value_name = "HOST",
        value_parser = parse_host,
        help_heading = "Engine"
    )]
    pub advertise_host: Option<String>,
    /// TTL in seconds of a container's registration; the engine renews it after a third of that time
    #[arg(
        long,
        env,
        value_name = "SECONDS",
        default_value_t = 30,
        value_parser = clap::value_parser!(u64).range(1..=86_400),
        help_heading = "Engine"
    )]
    pub ttl: u64,
    /// User for the store of `berth engine --store`, if it has authentication enabled
    #[arg(
        long,
        env,
        hide_env_values = true,
        value_name = "NAME:PASSWORD",
        help_heading = "Engine"
    )]
    pub store_username: Option<String>,
    /// Key prefix under which containers are registered
    #[arg(long, env, value_name = "KEY", default_value = "/services", help_heading = "Engine")]
    pub prefix: String,
    /// Key layouts for registrations, comma-separated: plain, json, skydns, registrator, traefik, v3
    #[arg(
        long,
        env,
        value_name = "LAYOUT[,..]",
        value_parser = layout_value_parser(),
        value_delimiter = ',',
        default_value = "plain",
        hide_possible_values = true,
        help_heading = "Engine"
    )]
    pub registry_layout: Vec<RegistryLayout>,
    /// Loopback address at which programs on this host read Consul's discovery API, such as 127.0.0.1:8500
    #[arg(long, env, value_name = "IP:PORT", value_parser = parse_loopback_address, help_heading = "Engine")]
    pub consul_addr: Option<SocketAddr>,
}

/// That port has no credentials, so it serves only clients whose user the kernel knows.
fn parse_loopback_address(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.parse().ok().filter(|one: &SocketAddr| one.ip().is_loopback());
    address.ok_or("expected a loopback address with a port, such as 127.0.0.1:8500")
}

/// The key layouts available for service registrations, as (flag value, layout, help text).
const REGISTRATION_LAYOUTS: [(&str, RegistryLayout, &str); 6] = [
    ("plain", RegistryLayout::Plain, "PREFIX/NAME/PORT-PROTOCOL with ip:port"),
    (
        "json",
        RegistryLayout::Json,
        "The same with names, tags and attributes, as JSON documents below `PREFIX/_json`",
    ),
    (
        "skydns",
        RegistryLayout::Skydns,
        "Records of SkyDNS and CoreDNS for the domain skydns.local",
    ),
    ("registrator", RegistryLayout::Registrator, "The keys of registrator"),
    (
        "traefik",
        RegistryLayout::Traefik,
        "Backends and frontends of traefik 1, services and routers of traefik 2 and 3",
    ),
    (
        "v3",
        RegistryLayout::V3,
        "PREFIX/NAME/ID-PORT-PROTOCOL with ip:port, in the v3 keyspace",
    ),
];

/// A clap parser for the key layouts of service registrations, which also lists them in help and shell completions.
pub(super) fn layout_value_parser() -> impl TypedValueParser<Value = RegistryLayout> {
    let values = REGISTRATION_LAYOUTS.map(|(name, _, help)| PossibleValue::new(name).help(help));
    PossibleValuesParser::new(values).map(|name| {
        let entry = REGISTRATION_LAYOUTS.iter().find(|(entry, ..)| *entry == name);
        entry.map_or(RegistryLayout::Plain, |(_, layout, _)| *layout)
    })
}

/// A hidden name of `berth serve`, which stored systemd units have.
pub(super) const SERVE_ALIAS: &str = "dev";

/// Run a host in the foreground: a store and an engine.
///
/// For keys: curl -L http://127.0.0.1:2379/v2/keys/message -X PUT -d value=Hello
///
/// For containers: docker -H unix:///run/berth/berth.sock run -d --name web -p 8000:80 IMAGE
///
/// For several hosts, and for stacks: berth cluster init
///
/// The store and the engine log to standard error; BERTH_LOG sets the level (error, warn, info, debug).
/// SIGINT and SIGTERM shut down cleanly, and a restart on the same data resumes from the previous state.
#[derive(Debug, Clone, Args)]
#[command(alias = SERVE_ALIAS)]
pub struct ServeArgs {
    /// TOML config file whose keys are this command's flag names; flags and environment variables override it
    ///
    /// For example: listen-client = ["10.0.0.1:2379"]
    #[arg(long, env, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for all data: store/ and engine/ below it
    #[arg(long, env, value_name = "DIR", default_value = "/var/lib/berth")]
    pub data_dir: PathBuf,
    /// Host label, used by placement constraints in a cluster; may be repeated
    #[arg(long, env, value_name = "NAME=VALUE", value_delimiter = ',')]
    pub label: Vec<String>,
    /// Seconds that a store member may be unreachable before this host takes its place; applies only if this
    /// host is a gateway, which is a host that is not a member
    #[arg(long, env, value_name = "SECONDS", default_value_t = 600)]
    pub replace_member_after: u64,
    /// TCP port of the Docker API for all hosts, such as tcp://0.0.0.0:3376; only with --tlsverify
    #[arg(long, env, value_name = "tcp://HOST:PORT[,..]", value_delimiter = ',')]
    pub listen_cluster: Vec<String>,
    /// Address for Prometheus, without TLS or authentication: metrics of the engine, the store and the cluster
    #[arg(long, env, value_name = "IP:PORT")]
    pub metrics_addr: Option<SocketAddr>,
    #[command(flatten)]
    pub store: StoreFlags,
    #[command(flatten)]
    pub engine: EngineFlags,
    #[command(flatten)]
    pub dns: DnsFlags,
}

/// Run a store without an engine.
///
/// Serves etcd's v2 and v3 APIs. Writes are synced to disk before they are acknowledged. etcd's variables
/// (ETCD_NAME, ETCD_INITIAL_CLUSTER, ..) apply unless overridden by a flag, a BERTH_ variable or the config
/// file.
#[derive(Debug, Clone, Args)]
pub struct StoreArgs {
    /// TOML config file whose keys are this command's flag names; flags and environment variables override it
    ///
    /// For example: listen-client = ["10.0.0.1:2379"]
    #[arg(long, env, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for the data; one store at a time may use it
    #[arg(long, env, value_name = "DIR", default_value = "/var/lib/berth/store")]
    pub data_dir: PathBuf,
    #[command(flatten)]
    pub store: StoreFlags,
    #[command(flatten)]
    pub dns: StoreDnsFlags,
    /// Exit when standard input is closed
    #[arg(long, hide = true)]
    pub until_stdin_ends: bool,
}

/// Run an engine without a store.
///
/// Serves the Docker Engine API and registers running containers in the store given with --store.
#[derive(Debug, Clone, Args)]
pub struct EngineArgs {
    /// TOML config file whose keys are this command's flag names; flags and environment variables override it
    ///
    /// For example: listen-client = ["10.0.0.1:2379"]
    #[arg(long, env, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for images, containers and records; one engine at a time may use it
    #[arg(long, env, value_name = "DIR", default_value = "/var/lib/berth/engine")]
    pub data_dir: PathBuf,
    /// Members of the store to register containers in; without it none are registered
    #[arg(long, env, value_name = "URL[,URL]")]
    pub store: Option<String>,
    /// Offer containers lookups and registration at keys.berth.internal:2379; needs `--store`
    #[arg(long, env)]
    pub container_keys: bool,
    #[command(flatten)]
    pub store_tls: StoreTlsFlags,
    #[command(flatten)]
    pub engine: EngineFlags,
    #[command(flatten)]
    pub dns: DnsFlags,
    /// Exit when standard input is closed
    #[arg(long, hide = true)]
    pub until_stdin_ends: bool,
}

/// Run a feature tour, using its own store and engine in a temporary directory.
///
/// A container is registered, curl finds it, it restarts, and an app follows it. Requests are shown as curl
/// commands that can be pasted into another terminal (best with --keep). Every response is checked; an
/// unexpected one aborts the demo with exit code 1. The demo always cleans up its processes, mounts, network
/// interfaces, firewall tables, cgroups and files.
#[derive(Debug, Clone, Args)]
pub struct DemoArgs {
    /// Show three hosts instead: a Compose project, an update under load, a volume that moves, a lost host
    ///
    /// The hosts are namespaces with a network of their own. Needs iproute2 and util-linux.
    #[arg(long)]
    pub cluster: bool,
    /// Keep the demo's servers and containers running until Ctrl-C
    #[arg(long)]
    pub keep: bool,
    /// TTL in seconds of a container's registration
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 5,
        value_parser = clap::value_parser!(u64).range(1..=600)
    )]
    pub ttl: u64,
    /// Show every request and command, with its whole response
    #[arg(long)]
    pub verbose: bool,
}

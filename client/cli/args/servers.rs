//! Flags of the servers and of the demo.

use std::net::SocketAddr;
use std::path::PathBuf;

use berth_discovery::layout::RegistryLayout;
use berth_engine::AddressPool;
use berth_node::ClientLimits;
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use super::dns::{DnsFlags, StoreDnsFlags};
use super::tls::{ApiTls, StoreTlsFlags, TlsFlags};
use super::v3::V3Flags;

/// Flags of a store.
#[derive(Debug, Clone, Args)]
pub(crate) struct StoreFlags {
    /// The member's name
    #[arg(long, env, default_value = "default", help_heading = "Store")]
    pub(crate) name: String,
    /// Addresses for clients, separated by commas; port 0 takes a free one
    #[arg(
        long,
        alias = "listen-client-urls",
        env,
        value_name = "HOST:PORT[,..]",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379,127.0.0.1:4001",
        help_heading = "Store"
    )]
    pub(crate) listen_client: Vec<String>,
    /// Address for the other members of the cluster
    #[arg(
        long,
        alias = "listen-peer-urls",
        env,
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:2380",
        help_heading = "Store"
    )]
    pub(crate) listen_peer: String,
    /// URLs that clients are told to use; where the store listens unless given
    #[arg(
        long,
        env,
        value_name = "URL[,..]",
        value_delimiter = ',',
        help_heading = "Store"
    )]
    pub(crate) advertise_client_urls: Vec<String>,
    /// URLs that the other members are told to use; where this one listens for them unless given
    #[arg(
        long,
        env,
        value_name = "URL[,..]",
        value_delimiter = ',',
        help_heading = "Store"
    )]
    pub(crate) initial_advertise_peer_urls: Vec<String>,
    /// All members that form the cluster, this one too; without it the member is alone
    ///
    /// It counts at the first start only: a data directory that holds a member goes on as that one.
    #[arg(long, env, value_name = "NAME=URL[,..]", help_heading = "Store")]
    pub(crate) initial_cluster: Option<String>,
    /// Directory in another store where the members that form the cluster find each other, in place of --initial-cluster
    ///
    /// Beforehand: curl URL/_config/size -X PUT -d value=3
    #[arg(long, env, value_name = "URL", help_heading = "Store")]
    pub(crate) discovery: Option<String>,
    /// HTTP proxy for --discovery
    #[arg(long, env, value_name = "HOST:PORT", help_heading = "Store")]
    pub(crate) discovery_proxy: Option<String>,
    /// What to do if the cluster of --discovery is full: exit, or proxy to run as a gateway to it
    #[arg(
        long,
        env,
        value_name = "WHAT",
        default_value = "exit",
        value_parser = ["exit", "proxy"],
        help_heading = "Store"
    )]
    pub(crate) discovery_fallback: String,
    /// Domain whose SRV records name the members that form the cluster, in place of --initial-cluster
    ///
    /// _etcd-server._tcp.DOMAIN and _etcd-server-ssl._tcp.DOMAIN are asked for; this member is known by its address.
    #[arg(long, env, value_name = "DOMAIN", help_heading = "Store")]
    pub(crate) discovery_srv: Option<String>,
    /// The cluster, if the domain has several: _etcd-server-NAME._tcp
    #[arg(long, env, value_name = "NAME", help_heading = "Store")]
    pub(crate) discovery_srv_name: Option<String>,
    /// DNS server for the records; those of /etc/resolv.conf unless given
    #[arg(long, env, value_name = "IP:PORT", help_heading = "Store")]
    pub(crate) dns_server: Option<SocketAddr>,
    /// new: the members named form a cluster now. existing: this one was added to a cluster that is there, and joins it
    #[arg(
        long,
        env,
        value_name = "STATE",
        default_value = "new",
        value_parser = ["new", "existing"],
        help_heading = "Store"
    )]
    pub(crate) initial_cluster_state: String,
    /// Tells apart clusters that are formed at the same URLs; the same for all members
    #[arg(
        long,
        env,
        value_name = "TOKEN",
        default_value = "berth-cluster",
        help_heading = "Store"
    )]
    pub(crate) initial_cluster_token: String,
    /// Leave a cluster whose majority is lost, and go on alone with what is in the data directory
    ///
    /// The member is the first of a new cluster then, to which others can be added; those of the old one can never join it. It is
    /// refused while a majority answers. Once done it is not done again: a flag that was forgotten does no harm.
    #[arg(long, env, help_heading = "Store")]
    pub(crate) force_new_cluster: bool,
    /// Entries of the log between two snapshots
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(1..),
        help_heading = "Store"
    )]
    pub(crate) snapshot_count: u64,
    /// Milliseconds between two heartbeats of a leader
    #[arg(long, env, value_name = "MS", default_value_t = 100, help_heading = "Store")]
    pub(crate) heartbeat_interval: u64,
    /// Milliseconds without a heartbeat until the members elect another leader: at least 5 heartbeats
    #[arg(long, env, value_name = "MS", default_value_t = 1_000, help_heading = "Store")]
    pub(crate) election_timeout: u64,
    /// Connections of all clients; more wait until others end. A low limit of open files lowers it
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = ClientLimits::default().connections,
        value_parser = at_least_one,
        help_heading = "Store"
    )]
    pub(crate) max_connections: usize,
    /// Connections from one address (IPv6: from one /64 network); another one is closed at once
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = ClientLimits::default().connections_per_address,
        value_parser = at_least_one,
        help_heading = "Store"
    )]
    pub(crate) max_connections_per_address: usize,
    /// Open watches of v2; another one is refused with 503
    #[arg(
        long,
        env,
        value_name = "N",
        default_value_t = ClientLimits::default().watches,
        value_parser = at_least_one,
        help_heading = "Store"
    )]
    pub(crate) max_watches: usize,
    /// Memory that the store plans with, such as 2g; without it the limit of its cgroup, or the machine's memory
    #[arg(long, env, value_name = "SIZE", value_parser = parse_memory_budget, help_heading = "Store")]
    pub(crate) memory_budget: Option<u64>,
    #[command(flatten)]
    pub(crate) v3: V3Flags,
    /// Origins whose web pages may read answers, separated by commas; * for all
    #[arg(
        long,
        env,
        value_name = "ORIGIN[,..]",
        default_value = "",
        help_heading = "Store"
    )]
    pub(crate) cors: String,
    /// Hosts that requests without TLS may name; others are refused. All without it, and with *
    #[arg(
        long,
        env,
        value_name = "HOST[,..]",
        value_delimiter = ',',
        help_heading = "Store"
    )]
    pub(crate) host_whitelist: Vec<String>,
    /// Addresses where /metrics and /health are served by themselves; with https:// over the TLS for clients
    #[arg(
        long,
        alias = "listen-metrics-urls",
        env,
        value_name = "HOST:PORT[,..]",
        value_delimiter = ',',
        help_heading = "Store"
    )]
    pub(crate) listen_metrics: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: TlsFlags,
}

/// With less, the largest request would not fit into its share.
fn parse_memory_budget(text: &str) -> Result<u64, &'static str> {
    let bytes = u64::try_from(berth_wire::size::bytes(text)?).ok();
    bytes
        .filter(|bytes| *bytes >= 128 << 20)
        .ok_or("it must be at least 128m")
}

/// A bound of nothing would serve nobody.
fn at_least_one(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) | Err(_) => Err("it must be a number of at least 1".to_owned()),
        Ok(count) => Ok(count),
    }
}

/// Without a scheme or a port: each published port has its own.
fn parse_host(text: &str) -> Result<String, String> {
    let is_address = text.parse::<std::net::IpAddr>().is_ok();
    if !is_address && text.contains([':', '/', ' ']) {
        return Err("it must be a name or an address, without a port".to_owned());
    }
    Ok(text.to_owned())
}

/// Flags of an engine.
#[derive(Debug, Clone, Args)]
pub(crate) struct EngineFlags {
    /// Directory for sockets and files that need not survive a reboot
    #[arg(
        long,
        env,
        value_name = "DIR",
        default_value = "/run/berth",
        help_heading = "Engine"
    )]
    pub(crate) run_dir: PathBuf,
    /// Socket of the Docker Engine API
    #[arg(
        long,
        env,
        value_name = "PATH",
        default_value = "/run/berth/berth.sock",
        help_heading = "Engine"
    )]
    pub(crate) socket: String,
    /// TCP port of the Docker Engine API, such as tcp://0.0.0.0:2376; only with --tlsverify. --host does the same
    #[arg(
        long,
        env,
        value_name = "tcp://HOST:PORT[,..]",
        value_delimiter = ',',
        help_heading = "Engine"
    )]
    pub(crate) listen: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: ApiTls,
    /// Revoked certificates of the API's clients: lists in PEM, or one in DER
    #[arg(long, env = "BERTH_TLS_CRL", value_name = "FILE", help_heading = "Engine")]
    pub(crate) tlscrl: Option<PathBuf>,
    /// Group that may use the socket besides root; docker unless given, if there is such a group
    #[arg(long, env, value_name = "GROUP", help_heading = "Engine")]
    pub(crate) socket_group: Option<String>,
    /// Handle TLS and HTTP of clients in a process without root and without capabilities
    ///
    /// It sees no file and no network of the host, and can make no system calls but those that move bytes between open sockets. The
    /// engine behind it, still root, takes requests of a known form. If that process ends, so does this one; containers run on.
    #[arg(long, env, help_heading = "Engine")]
    pub(crate) privilege_split: bool,
    /// User of that process, by number or name; run nothing else as this user
    #[arg(
        long,
        env,
        value_name = "USER[:GROUP]",
        default_value = "65533:65533",
        requires = "privilege_split",
        help_heading = "Engine"
    )]
    pub(crate) front_user: String,
    /// Name of the network bridge
    #[arg(long, env, default_value = "berth0", help_heading = "Engine")]
    pub(crate) bridge: String,
    /// Addresses of the containers, such as 172.29.0.0/16; unless given, the first start takes a /20 that the host does not use,
    /// and the later ones keep it
    #[arg(long, env, value_name = "CIDR", help_heading = "Engine")]
    pub(crate) subnet: Option<String>,
    /// Block of addresses, and the length of each prefix, for networks that are made without a subnet; may be given several times
    #[arg(
        long,
        env,
        value_name = "base=CIDR,size=LENGTH",
        value_delimiter = ';',
        help_heading = "Engine"
    )]
    pub(crate) default_address_pool: Vec<AddressPool>,
    /// Longest packet of the containers' networks; that of the host's default route unless given
    #[arg(
        long,
        env,
        value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(68..=65535),
        help_heading = "Engine"
    )]
    pub(crate) mtu: Option<u32>,
    /// Mirror of Docker Hub that the engine asks first; may be given several times
    #[arg(long, env, value_name = "URL", value_delimiter = ',', help_heading = "Engine")]
    pub(crate) registry_mirror: Vec<String>,
    /// Registry (HOST, HOST:PORT or a network) to use without verified TLS, as registries on this host always are; may be given
    /// several times
    #[arg(
        long,
        env,
        value_name = "HOST",
        value_delimiter = ',',
        help_heading = "Engine"
    )]
    pub(crate) insecure_registry: Vec<String>,
    /// Name of the nftables table
    #[arg(long, env, default_value = "berth", help_heading = "Engine")]
    pub(crate) table: String,
    /// Name of the cgroup above those of the containers
    #[arg(
        long,
        env,
        value_name = "NAME",
        default_value = "berth",
        help_heading = "Engine"
    )]
    pub(crate) cgroup_parent: String,
    /// Give containers users of their own: root in a container is a user of the host without rights
    ///
    /// The ranges are those of this user in /etc/subuid and /etc/subgid, as dockerd takes them; default stands for the
    /// user dockremap. Images, containers and volumes of each range are apart, in a directory of their own.
    #[arg(
        long,
        env,
        value_name = "default|USER[:GROUP]",
        conflicts_with = "userns_range",
        help_heading = "Engine"
    )]
    pub(crate) userns_remap: Option<String>,
    /// The same with these users and groups of the host, at least 65536, instead of a user's range
    #[arg(long, env, value_name = "FIRST+COUNT", help_heading = "Engine")]
    pub(crate) userns_range: Option<String>,
    /// On SIGTERM stop the containers and take down bridge, table and cgroups
    ///
    /// Without it running containers go on, and the next start of the engine adopts them.
    #[arg(long, env, help_heading = "Engine")]
    pub(crate) stop_containers: bool,
    /// Name or address by which others reach this host: published ports are registered there
    #[arg(
        long,
        env,
        value_name = "HOST",
        value_parser = parse_host,
        help_heading = "Engine"
    )]
    pub(crate) advertise_host: Option<String>,
    /// Seconds that a container's key outlives its engine, which renews it after a third of that time
    #[arg(
        long,
        env,
        value_name = "SECONDS",
        default_value_t = 30,
        value_parser = clap::value_parser!(u64).range(1..=86_400),
        help_heading = "Engine"
    )]
    pub(crate) ttl: u64,
    /// User that registers containers, if the users of the store are switched on
    #[arg(
        long,
        env,
        hide_env_values = true,
        value_name = "NAME:PASSWORD",
        help_heading = "Engine"
    )]
    pub(crate) store_username: Option<String>,
    /// Directory of the store that containers are registered in
    #[arg(
        long,
        env,
        value_name = "KEY",
        default_value = "/services",
        help_heading = "Engine"
    )]
    pub(crate) prefix: String,
    /// How containers are registered, separated by commas: plain, json, skydns, registrator, traefik
    #[arg(
        long,
        env,
        value_name = "LAYOUT[,..]",
        value_parser = layout(),
        value_delimiter = ',',
        default_value = "plain",
        hide_possible_values = true,
        help_heading = "Engine"
    )]
    pub(crate) registry_layout: Vec<RegistryLayout>,
}

/// The words for the layouts.
const LAYOUTS: [(&str, RegistryLayout, &str); 5] = [
    (
        "plain",
        RegistryLayout::Plain,
        "PREFIX/NAME/PORT-PROTOCOL with ip:port",
    ),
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
    (
        "registrator",
        RegistryLayout::Registrator,
        "The keys of registrator",
    ),
    (
        "traefik",
        RegistryLayout::Traefik,
        "Backends and frontends of traefik 1, services and routers of traefik 2 and 3",
    ),
];

/// Reads a layout, and tells the help and completions of all.
pub(super) fn layout() -> impl TypedValueParser<Value = RegistryLayout> {
    let values = LAYOUTS.map(|(name, _, help)| PossibleValue::new(name).help(help));
    PossibleValuesParser::new(values).map(|name| {
        let entry = LAYOUTS.iter().find(|(entry, ..)| *entry == name);
        entry.map_or(RegistryLayout::Plain, |(_, layout, _)| *layout)
    })
}

/// Run a store and an engine in the foreground.
///
/// For keys: curl -L http://127.0.0.1:2379/v2/keys/message -X PUT -d value=Hello
///
/// For containers: docker -H unix:///run/berth/berth.sock run -d --name web -p 8000:80 IMAGE
///
/// Both write one log to standard error; BERTH_LOG sets its level (error, warn, info, debug). SIGINT and SIGTERM end
/// it cleanly, and a second start on the same data goes on where it was.
#[derive(Debug, Clone, Args)]
pub(crate) struct DevArgs {
    /// TOML file with flags of this command by their names; flags and variables count before it
    ///
    /// For example: listen-client = ["10.0.0.1:2379"]
    #[arg(long, env, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Directory for all data: store/ and engine/ below it
    #[arg(long, env, value_name = "DIR", default_value = "/var/lib/berth")]
    pub(crate) data_dir: PathBuf,
    /// A label of this host, for the constraints of containers in a cluster; may be given several times
    #[arg(long, env, value_name = "NAME=VALUE", value_delimiter = ',')]
    pub(crate) label: Vec<String>,
    /// Seconds that a host with a member of the store may be silent before this one, as a gateway, takes its place
    #[arg(long, env, value_name = "SECONDS", default_value_t = 600)]
    pub(crate) replace_member_after: u64,
    #[command(flatten)]
    pub(crate) store: StoreFlags,
    #[command(flatten)]
    pub(crate) engine: EngineFlags,
    #[command(flatten)]
    pub(crate) dns: DnsFlags,
}

/// Run a store alone.
///
/// It answers etcd's v2 keys API. A write is on the disk before it is answered. etcd's variables (ETCD_NAME, ETCD_INITIAL_CLUSTER, ..)
/// count where neither a flag, nor a variable of ours, nor the settings file says otherwise.
#[derive(Debug, Clone, Args)]
pub(crate) struct StoreArgs {
    /// TOML file with flags of this command by their names; flags and variables count before it
    ///
    /// For example: listen-client = ["10.0.0.1:2379"]
    #[arg(long, env, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Directory for the data; one store at a time may use it
    #[arg(long, env, value_name = "DIR", default_value = "/var/lib/berth/store")]
    pub(crate) data_dir: PathBuf,
    #[command(flatten)]
    pub(crate) store: StoreFlags,
    #[command(flatten)]
    pub(crate) dns: StoreDnsFlags,
    /// End when standard input does
    #[arg(long, hide = true)]
    pub(crate) until_stdin_ends: bool,
}

/// Run an engine alone.
///
/// It answers the Docker Engine API and registers running containers in the store given with --store.
#[derive(Debug, Clone, Args)]
pub(crate) struct EngineArgs {
    /// TOML file with flags of this command by their names; flags and variables count before it
    ///
    /// For example: listen-client = ["10.0.0.1:2379"]
    #[arg(long, env, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Directory for images, containers and records; one engine at a time may use it
    #[arg(long, env, value_name = "DIR", default_value = "/var/lib/berth/engine")]
    pub(crate) data_dir: PathBuf,
    /// Members of the store to register containers in; without it none are registered
    #[arg(long, env, value_name = "URL[,URL]")]
    pub(crate) store: Option<String>,
    #[command(flatten)]
    pub(crate) store_tls: StoreTlsFlags,
    #[command(flatten)]
    pub(crate) engine: EngineFlags,
    #[command(flatten)]
    pub(crate) dns: DnsFlags,
    /// End when standard input does
    #[arg(long, hide = true)]
    pub(crate) until_stdin_ends: bool,
}

/// See everything once, on a store and an engine of its own in a temporary directory.
///
/// Every request is shown as a curl command line that can be pasted into another terminal (best with --keep). Every
/// answer is checked; a wrong one ends the demo with exit code 1. Nothing stays behind in any case: no process,
/// mount, network interface, firewall table, cgroup or file.
#[derive(Debug, Clone, Args)]
pub(crate) struct DemoArgs {
    /// Leave everything up until Ctrl-C
    #[arg(long)]
    pub(crate) keep: bool,
    /// Seconds that a container's key lives without its engine
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 5,
        value_parser = clap::value_parser!(u64).range(1..=600)
    )]
    pub(crate) ttl: u64,
}

//! Flags of `berth backup`, `berth restore` and `berth proxy`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::servers::default_listen_client;
use super::tls::GatewayTlsFlags;

/// Save the store's keys to a file; for volumes, see `berth volume backup`
///
/// The file has no volumes and no images. To back up a whole cluster, use `berth cluster set --backup-to`.
///
/// Writes a consistent snapshot of one member: all keys, including hidden ones, with their indexes and TTLs,
/// and the watch history. The file is verified after download, synced to disk before it is renamed into
/// place, and never overwrites another file. It contains every write acknowledged before the backup started.
#[derive(Debug, Clone, Args)]
pub struct BackupArgs {
    /// Backup file to create
    pub file: PathBuf,
    /// Save the state of one member without a quorum; the last writes may be missing
    #[arg(long)]
    pub stale: bool,
}

/// Create a store from a backup or an etcd snapshot; for volumes, see `berth volume restore`
///
/// The member gets new IDs, so members of the old cluster can never join it. For a multi-member cluster, run
/// this once per member with the same file and member list, and start all members with that list:
///
/// berth restore FILE --data-dir DIR --name a --initial-cluster a=http://HOST:2380,b=..,c=..
///
/// berth store --data-dir DIR --name a --listen-peer HOST:2380 --initial-cluster a=http://HOST:2380,b=..,c=..
#[derive(Debug, Clone, Args)]
pub struct RestoreArgs {
    /// File written by `berth backup` or `etcdctl snapshot save`
    pub file: PathBuf,
    /// Data directory to create; must be empty or not exist
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The member's name
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub name: String,
    /// All members restored from this file, including this one; defaults to a single-member cluster
    #[arg(long, value_name = "NAME=URL[,..]")]
    pub initial_cluster: Option<String>,
    /// Distinguishes clusters restored from the same file to the same URLs; must be the same on all members
    #[arg(long, value_name = "TOKEN", default_value = "berth-cluster")]
    pub initial_cluster_token: String,
    /// Accept an etcd database without a trailing checksum, such as a copy of member/snap/db
    #[arg(long)]
    pub skip_hash_check: bool,
    /// Add this to the v3 revision, so that it exceeds any that clients have seen; must be the same on all members
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub bump_revision: u64,
    /// Compact at the bumped revision, so that v3 watches end and clients read again; required with --bump-revision
    #[arg(long)]
    pub mark_compacted: bool,
    /// A member's DATA/cluster directory, which holds the key that decrypts the backup's host and container
    /// records; defaults to the sibling of the DATA/store being restored
    #[arg(long, value_name = "DIR")]
    pub cluster_dir: Option<PathBuf>,
}

/// Run a proxy in front of a store
///
/// The proxy stores no keys and forwards requests and watches to a reachable member. It tracks membership
/// changes. Specify the members with --endpoints, --initial-cluster, --discovery or --discovery-srv.
#[derive(Debug, Clone, Args)]
pub struct ProxyArgs {
    /// Client listen addresses, comma-separated; port 0 picks a free port
    #[arg(
        long,
        visible_alias = "listen-client-urls",
        env,
        value_name = "HOST:PORT[,..]",
        value_delimiter = ',',
        default_value = default_listen_client()
    )]
    pub listen_client: Vec<String>,
    /// Names and peer URLs of the store members to forward to, instead of --endpoints
    #[arg(long, env, value_name = "NAME=URL[,..]")]
    pub initial_cluster: Option<String>,
    /// Domain whose SRV records (_etcd-client._tcp, _etcd-server._tcp) list the members, instead of --endpoints
    #[arg(long, env, value_name = "DOMAIN")]
    pub discovery_srv: Option<String>,
    /// Discovery URL (a directory in another store) that the cluster was bootstrapped with, instead of --endpoints
    #[arg(long, env, value_name = "URL")]
    pub discovery: Option<String>,
    /// HTTP proxy for --discovery
    #[arg(long, env, value_name = "HOST:PORT")]
    pub discovery_proxy: Option<String>,
    /// Cluster name, if the domain has several clusters: _etcd-client-NAME._tcp
    #[arg(long, env, value_name = "NAME")]
    pub discovery_srv_name: Option<String>,
    /// DNS server for the SRV lookup; defaults to those in /etc/resolv.conf
    #[arg(long, env, value_name = "IP:PORT")]
    pub dns_server: Option<SocketAddr>,
    /// Allow only GET requests
    #[arg(long, env = "BERTH_PROXY_READ_ONLY")]
    pub read_only: bool,
    /// Milliseconds until a failed member is tried again
    #[arg(
        long,
        alias = "proxy-failure-wait",
        env = "BERTH_PROXY_FAILURE_WAIT",
        value_name = "MS",
        default_value_t = 5_000
    )]
    pub failure_wait: u64,
    /// Member list refresh interval, in milliseconds
    #[arg(
        long,
        alias = "proxy-refresh-interval",
        env = "BERTH_PROXY_REFRESH_INTERVAL",
        value_name = "MS",
        default_value_t = 30_000
    )]
    pub refresh_interval: u64,
    /// Host header values that non-TLS requests may have; * allows all. Unset, loopback may use only addresses and this
    /// machine's names
    #[arg(long, env = "BERTH_HOST_WHITELIST", value_name = "HOST[,..]", value_delimiter = ',')]
    pub host_whitelist: Vec<String>,
    /// Timeout for connecting to a member, in milliseconds
    #[arg(
        long,
        alias = "proxy-dial-timeout",
        env = "BERTH_PROXY_DIAL_TIMEOUT",
        value_name = "MS",
        default_value_t = 1_000
    )]
    pub dial_timeout: u64,
    /// Timeout for sending a request to a member, in milliseconds; 0: no limit
    #[arg(
        long,
        alias = "proxy-write-timeout",
        env = "BERTH_PROXY_WRITE_TIMEOUT",
        value_name = "MS",
        default_value_t = 5_000
    )]
    pub write_timeout: u64,
    /// Timeout for the start of a member's response, in milliseconds; 0: no limit, which watches need
    #[arg(
        long,
        alias = "proxy-read-timeout",
        env = "BERTH_PROXY_READ_TIMEOUT",
        value_name = "MS",
        default_value_t = 0
    )]
    pub read_timeout: u64,
    #[command(flatten)]
    pub tls: GatewayTlsFlags,
}

//! Flags of backup and restore, and of the gateway.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::tls::GatewayTlsFlags;

/// Take a backup of a live store
///
/// One consistent image of one member: keys, hidden ones too, with their indexes and times to live, and the history for watches.
/// The file is checked on arrival, is on the disk before it gets its name, and never replaces another one. It has every write that
/// was acknowledged before the backup began.
#[derive(Debug, Clone, Args)]
pub(crate) struct BackupArgs {
    /// The file to make
    pub(crate) file: PathBuf,
    /// Save the state of one member without a quorum; the last writes may be missing
    #[arg(long)]
    pub(crate) stale: bool,
}

/// Make the data directory of a new cluster from a backup or a snapshot of etcd
///
/// The member has new ids, so that members of the old cluster can never join it. For a cluster of several run it once
/// for each member, from the same file and with the same list, and start all of them with that list:
///
/// berth restore FILE --data-dir DIR --name a --initial-cluster a=http://HOST:2380,b=..,c=..
///
/// berth store --data-dir DIR --name a --listen-peer HOST:2380 --initial-cluster a=http://HOST:2380,b=..,c=..
#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// What `berth backup` or `etcdctl snapshot save` wrote
    pub(crate) file: PathBuf,
    /// The directory to make; it must not be there yet, or be empty
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// The member's name
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) name: String,
    /// All members that are restored from this file, this one too; without it the member is alone
    #[arg(long, value_name = "NAME=URL[,..]")]
    pub(crate) initial_cluster: Option<String>,
    /// Tells apart clusters that are restored from the same file to the same URLs; the same for all members
    #[arg(long, value_name = "TOKEN", default_value = "berth-cluster")]
    pub(crate) initial_cluster_token: String,
    /// Take a database of etcd that has no checksum at its end, such as a copy of member/snap/db
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
    /// A member's DATA/cluster, whose key decrypts the records of hosts and containers; the one beside DATA/store unless given
    #[arg(long, value_name = "DIR")]
    pub(crate) cluster_dir: Option<PathBuf>,
}

/// Run a gateway to a store
///
/// It stores no keys and forwards requests and watches to a member that answers. It follows changes of the membership. Members are
/// named with --endpoints, --initial-cluster, --discovery or --discovery-srv.
#[derive(Debug, Clone, Args)]
pub(crate) struct ProxyArgs {
    /// Addresses for clients, separated by commas; port 0 takes a free one
    #[arg(
        long,
        visible_alias = "listen-client-urls",
        env,
        value_name = "HOST:PORT[,..]",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379,127.0.0.1:4001"
    )]
    pub(crate) listen_client: Vec<String>,
    /// Members by the addresses that they have for each other, in place of --endpoints
    #[arg(long, env, value_name = "NAME=URL[,..]")]
    pub(crate) initial_cluster: Option<String>,
    /// Domain whose SRV records (_etcd-client._tcp, _etcd-server._tcp) name the members, in place of --endpoints
    #[arg(long, env, value_name = "DOMAIN")]
    pub(crate) discovery_srv: Option<String>,
    /// Directory in another store where the members that form the cluster find each other, in place of --endpoints
    #[arg(long, env, value_name = "URL")]
    pub(crate) discovery: Option<String>,
    /// HTTP proxy for --discovery
    #[arg(long, env, value_name = "HOST:PORT")]
    pub(crate) discovery_proxy: Option<String>,
    /// The cluster, if the domain has several: _etcd-client-NAME._tcp
    #[arg(long, env, value_name = "NAME")]
    pub(crate) discovery_srv_name: Option<String>,
    /// DNS server for the records; those of /etc/resolv.conf unless given
    #[arg(long, env, value_name = "IP:PORT")]
    pub(crate) dns_server: Option<SocketAddr>,
    /// Let only GET through
    #[arg(long, env = "BERTH_PROXY_READ_ONLY")]
    pub(crate) read_only: bool,
    /// Milliseconds until a failed member is tried again
    #[arg(
        long,
        alias = "proxy-failure-wait",
        env = "BERTH_PROXY_FAILURE_WAIT",
        value_name = "MS",
        default_value_t = 5_000
    )]
    pub(crate) failure_wait: u64,
    /// Milliseconds between two requests for the list of members
    #[arg(
        long,
        alias = "proxy-refresh-interval",
        env = "BERTH_PROXY_REFRESH_INTERVAL",
        value_name = "MS",
        default_value_t = 30_000
    )]
    pub(crate) refresh_interval: u64,
    /// Milliseconds for a connection to a member
    #[arg(
        long,
        alias = "proxy-dial-timeout",
        env = "BERTH_PROXY_DIAL_TIMEOUT",
        value_name = "MS",
        default_value_t = 1_000
    )]
    pub(crate) dial_timeout: u64,
    /// Milliseconds for a request to reach a member; 0: no limit
    #[arg(
        long,
        alias = "proxy-write-timeout",
        env = "BERTH_PROXY_WRITE_TIMEOUT",
        value_name = "MS",
        default_value_t = 5_000
    )]
    pub(crate) write_timeout: u64,
    /// Milliseconds until a member's answer begins; 0: no limit, which watches need
    #[arg(
        long,
        alias = "proxy-read-timeout",
        env = "BERTH_PROXY_READ_TIMEOUT",
        value_name = "MS",
        default_value_t = 0
    )]
    pub(crate) read_timeout: u64,
    #[command(flatten)]
    pub(crate) tls: GatewayTlsFlags,
}

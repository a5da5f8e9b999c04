//! Node configuration.

use crate::budget::MemoryShares;
use crate::error::BootstrapError;
use crate::member_health::Health;
use crate::tls::NodeTls;
use crate::token_expiry::TokenLifetime;
use berth_access::{LocalUsers, WebPages};
use berth_dns_protocol::SrvDiscovery;
use berth_wire::grants::Projects;
use berth_wire::problems::ProblemList;
use berth_wire::prometheus::Page;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::watch;

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The member's name in `/v2/members` and `/v2/stats/self`.
    pub name: String,
    /// Directory for the WAL, snapshots and member identity; created if missing. Only one process may use it at a time.
    pub data_dir: PathBuf,
    /// Plaintext client listen addresses. Port 0 picks a free port; see [`crate::Node::client_addrs`].
    pub client_listen: Vec<SocketAddr>,
    /// Peer listen addresses. A multi-member cluster requires at least one.
    pub peer_listen: Vec<SocketAddr>,
    /// Client URLs published in `/v2/members` and `/v2/machines`. Defaults to the listen addresses if empty.
    pub advertise_client_urls: Vec<String>,
    /// Peer URLs published in the member list. Defaults to the listen address if empty.
    pub advertise_peer_urls: Vec<String>,
    /// The initial members; `None` for a single-member cluster. Used on first start only.
    pub initial_cluster: Option<InitialCluster>,
    /// Discovery URL: a directory in another store where the initial members register. Used on first start only.
    pub discovery: Option<String>,
    /// DNS SRV discovery settings, the cluster token, and whether the cluster already exists. Used on first start only.
    pub discovery_srv: Option<(SrvDiscovery, String, bool)>,
    /// HTTP proxy for `discovery` requests, as `HOST:PORT` or `http://HOST:PORT`.
    pub discovery_proxy: Option<String>,
    /// Turns the member in the data directory into a new single-member cluster, keeping its data; see
    /// [`crate::Node::start`].
    pub force_new_cluster: bool,
    /// Entries applied between two snapshots.
    pub snapshot_count: u64,
    /// Leader heartbeat interval; at least 1 ms.
    pub heartbeat: Duration,
    /// Minimum time without a heartbeat before an election starts.
    pub election_timeout: Duration,
    /// Allowed CORS origins: `SCHEME://HOST[:PORT]`, or `*` for all. If empty, no CORS headers are sent.
    pub cors: Vec<String>,
    /// Allowed `Host` header values for plaintext requests, or `*` for all. If empty, loopback may use those that no
    /// other site can have, and other machines any.
    pub host_whitelist: Vec<String>,
    /// Set if the store holds a host's containers' keys, which its ordinary users then do not get.
    pub local_users: Option<Arc<LocalUsers>>,
    /// Addresses that serve only `/metrics` and the probes; `true` enables TLS with the client-facing settings.
    pub metrics_listen: Vec<(SocketAddr, bool)>,
    /// Adds the latency histogram of each v3 method to `/metrics`.
    pub extensive_metrics: bool,
    /// Whether this member serves the v2 API. It stores and replicates v2 keys either way.
    pub enable_v2: bool,
    /// Whether this member serves v3 as JSON too.
    pub enable_grpc_gateway: bool,
    /// How long this member accepts a v3 auth token.
    pub token_lifetime: TokenLifetime,
    /// Client resource limits.
    pub clients: ClientLimits,
    /// Retention policy for v3 history.
    pub auto_compaction: AutoCompaction,
    /// TLS certificates and listeners.
    pub tls: NodeTls,
    /// Callback for `PUT /config/local/log`; `None` rejects the request.
    pub set_log_level: Option<LogLevelCallback>,
    /// Callback that adds other metrics of this process to `/metrics`.
    pub extra_metrics: Option<fn(&mut Page)>,
    /// Set if this member is part of a cluster of container hosts.
    pub hosts: Option<HostsSettings>,
    /// Serves the web UI's requests about hosts, if this process also runs an engine.
    pub pages: Option<Arc<dyn HostInfoHandler>>,
    /// Lists the problems of a member without `pages`. The flag says whether the client may see secrets.
    pub own_problems: Option<fn(Health, bool) -> ProblemList>,
}

/// Settings of a member that is part of a cluster of container hosts.
#[derive(Clone, Debug)]
pub struct HostsSettings {
    /// Keys that authenticate a host through the `Berth-Hosts-Key` header. Only hosts may access
    /// `/_berth/cluster`, and they may change the membership regardless of the store's auth settings.
    pub keys: watch::Receiver<AcceptedHostKeys>,
    /// The file with the CA's private keys. The first key encrypts the cluster's records in backups.
    pub ca_keys: PathBuf,
    /// Promotes new members to voters only if the voter count ends up odd, since two voters are less
    /// available than one. Can be disabled at runtime.
    pub odd_voters: Arc<AtomicBool>,
}

/// The shared secrets that authenticate hosts. Several are valid during CA rotation.
#[derive(Clone, Default)]
pub struct AcceptedHostKeys {
    /// The secret keys that container hosts may currently authenticate with.
    pub accepted: Vec<String>,
    /// Number of credential revocations so far. Each one closes all host and peer connections.
    pub revocations: u64,
}

impl std::fmt::Debug for AcceptedHostKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HostsKeys")
    }
}

/// A future that yields the content type and body of a `/berth/hosts/` response, or `None` for an unknown path.
pub type HostInfoFuture<'a> = Pin<Box<dyn Future<Output = Option<(&'static str, Vec<u8>)>> + Send + 'a>>;

/// Provides host information to the web UI.
pub trait HostInfoHandler: std::fmt::Debug + Send + Sync {
    /// Handles a path under `/berth/hosts/`. Reading container logs requires `may_see_secrets`. With `projects`, the
    /// caller sees no others.
    fn respond<'a>(
        &'a self,
        path: &'a str,
        may_see_secrets: bool,
        projects: Option<&'a Projects>,
    ) -> HostInfoFuture<'a>;
}

impl NodeConfig {
    /// A single-member config with default timeouts and limits, and no listeners.
    #[must_use]
    pub fn new(name: &str, data_dir: &Path) -> NodeConfig {
        NodeConfig {
            name: name.to_owned(),
            data_dir: data_dir.to_owned(),
            client_listen: Vec::new(),
            peer_listen: Vec::new(),
            advertise_client_urls: Vec::new(),
            advertise_peer_urls: Vec::new(),
            initial_cluster: None,
            discovery: None,
            discovery_srv: None,
            discovery_proxy: None,
            force_new_cluster: false,
            snapshot_count: 10_000,
            heartbeat: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            cors: Vec::new(),
            host_whitelist: Vec::new(),
            local_users: None,
            metrics_listen: Vec::new(),
            extensive_metrics: false,
            enable_v2: true,
            enable_grpc_gateway: true,
            token_lifetime: TokenLifetime::Unlimited,
            clients: ClientLimits::default(),
            auto_compaction: AutoCompaction::Adaptive,
            tls: NodeTls::default(),
            set_log_level: None,
            extra_metrics: None,
            hosts: None,
            pages: None,
            own_problems: None,
        }
    }

    /// The sites and host names that the client port accepts.
    #[must_use]
    pub fn web_pages(&self) -> WebPages {
        WebPages::new(&self.cors, &self.host_whitelist, &self.advertise_client_urls)
    }
}

/// Client resource limits, across all ports unless noted otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientLimits {
    /// The bytes of memory that the member divides among its keys, its log and its clients.
    pub memory: u64,
    /// Maximum connections; further ones wait in the listen backlog. A low open file limit reduces it.
    pub connections: usize,
    /// Maximum connections per IP address (per /64 for IPv6); further ones are closed immediately.
    pub connections_per_address: usize,
    /// Maximum watches; further ones get a 503. Each uses a connection plus a few hundred bytes.
    pub watches: usize,
    /// Limits of the v3 API.
    pub v3: V3Limits,
}

impl Default for ClientLimits {
    /// The defaults allow ten thousand watchers behind one IP address, without letting one address take all
    /// connection slots.
    fn default() -> ClientLimits {
        let memory = crate::budget::memory_limit();
        ClientLimits {
            memory,
            connections: 20_000,
            connections_per_address: 16_000,
            watches: 20_000,
            v3: V3Limits::for_memory(memory),
        }
    }
}

impl ClientLimits {
    pub(crate) fn memory_shares(&self) -> MemoryShares {
        MemoryShares::new(self.memory, self.v3.quota_bytes)
    }
}

/// Limits of the v3 API. They are checked by the member that receives a request, so they may differ between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct V3Limits {
    /// Storage quota for keys, history and leases. Above it, puts and lease grants are rejected.
    pub quota_bytes: u64,
    /// Maximum write request size; at most [`V3Limits::MAX_REQUEST_BYTES`].
    pub request_bytes: usize,
    /// Maximum operations per transaction.
    pub txn_ops: usize,
    /// Interval of progress notifications for idle watches that requested them. Must be nonzero.
    pub progress_interval: Duration,
}

impl V3Limits {
    /// The largest v3 request that fits in one Raft log entry, leaving space for the caller's user name.
    pub const MAX_REQUEST_BYTES: usize = berth_replica::MAX_ENTRY_BYTES - (1 << 10);

    /// etcd's defaults, with the quota capped at a quarter of `memory` because the keyspace is held in memory.
    #[must_use]
    pub fn for_memory(memory: u64) -> V3Limits {
        V3Limits {
            quota_bytes: (memory / 4).min(2 << 30),
            request_bytes: 3 << 19,
            txn_ops: 128,
            progress_interval: Duration::from_secs(600),
        }
    }
}

/// How much v3 history is retained if no client compacts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Retain one hour of history, five minutes once the history uses half the storage quota, and less if the
    /// quota is exhausted.
    Adaptive,
    /// Retain history for this duration.
    Periodic(Duration),
    /// Retain this many revisions.
    Revisions(u64),
    /// Never compact automatically.
    Never,
}

/// The initial cluster configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// All members, including this one.
    pub members: Vec<InitialMember>,
    /// Distinguishes clusters bootstrapped with the same URLs.
    pub token: String,
    /// Whether this member joins an existing cluster.
    pub existing: bool,
}

/// A member listed in `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// The member's name.
    pub name: String,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
}

impl InitialCluster {
    /// Parses `NAME=URL[,NAME=URL..]`. Repeating a name gives that member several URLs.
    ///
    /// # Errors
    /// Fails if an entry is not of the form `NAME=URL`.
    pub fn parse(text: &str) -> Result<Vec<InitialMember>, BootstrapError> {
        let mut members: Vec<InitialMember> = Vec::new();
        for part in text.split(',') {
            let split = part.trim().split_once('=');
            let (name, url) = split
                .filter(|(name, url)| !name.is_empty() && !url.is_empty())
                .ok_or_else(|| BootstrapError::InvalidEntry { part: part.to_owned() })?;
            let url = url.to_owned();
            match members.iter_mut().find(|member| member.name == name) {
                Some(member) => member.peer_urls.push(url),
                None => members.push(InitialMember {
                    name: name.to_owned(),
                    peer_urls: vec![url],
                }),
            }
        }
        Ok(members)
    }
}

/// A log level accepted by `/config/local/log`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// etcd's `CRITICAL` and `ERROR` levels.
    Error,
    /// etcd's `WARNING` level.
    Warn,
    /// etcd's `NOTICE` and `INFO` levels.
    Info,
    /// etcd's `DEBUG` level.
    Debug,
    /// etcd's `TRACE` level.
    Trace,
}

/// Callback that changes the process's log level. The logger is owned by the code that starts the node.
#[derive(Clone)]
pub struct LogLevelCallback(Arc<dyn Fn(LogLevel) -> bool + Send + Sync>);

impl LogLevelCallback {
    /// Wraps a callback that sets the log level and returns whether it succeeded.
    pub fn new(set: impl Fn(LogLevel) -> bool + Send + Sync + 'static) -> LogLevelCallback {
        LogLevelCallback(Arc::new(set))
    }

    pub(crate) fn set(&self, level: LogLevel) -> bool {
        (self.0)(level)
    }
}

impl std::fmt::Debug for LogLevelCallback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SetLogLevel")
    }
}

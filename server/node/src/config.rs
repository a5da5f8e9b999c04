//! What a node is started with.

use crate::budget::Shares;
use crate::error::BootstrapError;
use crate::tls::NodeTls;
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
    /// Where log, snapshots and identity are kept; made if it is missing. One process at a time may use it.
    pub data_dir: PathBuf,
    /// Where clients are served without TLS; port 0 takes a free one, see [`crate::Node::client_addrs`].
    pub client_listen: Vec<SocketAddr>,
    /// Where other members are served. A member of a cluster of several needs an address.
    pub peer_listen: Vec<SocketAddr>,
    /// The URLs that members and machines lists tell clients; if empty, the addresses that are listened on.
    pub advertise_client_urls: Vec<String>,
    /// The URLs that the members list tells other members; if empty, the address that is listened on.
    pub advertise_peer_urls: Vec<String>,
    /// The members that form the cluster; `None`: this one alone. It counts at the first start only.
    pub initial_cluster: Option<InitialCluster>,
    /// A directory in another store where the members that form the cluster find each other. It counts at the first start only.
    pub discovery: Option<String>,
    /// A domain whose SRV records name the members, the token of the cluster, and whether it is there already. It counts at the
    /// first start only.
    pub discovery_srv: Option<(SrvDiscovery, String, bool)>,
    /// An HTTP proxy, `HOST:PORT` or `http://HOST:PORT`, by which the directory of `discovery` is asked.
    pub discovery_proxy: Option<String>,
    /// The member in the data directory leaves its cluster and goes on alone, as a new one, with all that it has; see
    /// [`crate::Node::start`].
    pub force_new_cluster: bool,
    /// Entries applied between two snapshots.
    pub snapshot_count: u64,
    /// Time between two heartbeats of a leader; at least a millisecond.
    pub heartbeat: Duration,
    /// The shortest time without a heartbeat after which another leader is looked for.
    pub election_timeout: Duration,
    /// Origins whose pages may read answers: `SCHEME://HOST[:PORT]`, or `*` for all. Empty sends no headers of CORS.
    pub cors: Vec<String>,
    /// The hosts that requests without TLS may name; empty, or with `*` among them: all. A page of another site whose name was
    /// made to lead here names that.
    pub host_whitelist: Vec<String>,
    /// Where `/metrics` and `/health` are served, and nothing else; with `true` over the TLS of clients.
    pub metrics_listen: Vec<(SocketAddr, bool)>,
    /// What clients may hold open.
    pub clients: ClientLimits,
    /// How much of its history v3 keeps.
    pub auto_compaction: AutoCompaction,
    /// Certificates, and what is served with them.
    pub tls: NodeTls,
    /// What `PUT /config/local/log` does; `None` refuses it.
    pub set_log_level: Option<SetLogLevel>,
    /// Tells more of this process on the page of metrics.
    pub extra_metrics: Option<fn(&mut Page)>,
    /// What the hosts of a cluster share with this member.
    pub hosts: Option<HostsSettings>,
}

/// Settings of a member whose cluster belongs to hosts that run containers together.
#[derive(Clone, Debug)]
pub struct HostsSettings {
    /// Requests with one of these in the header `Berth-Hosts-Key` come from a host. Only these may use the keys below
    /// `/_berth/cluster`, and they may change the members whatever the users of the store are.
    pub keys: watch::Receiver<HostsKeys>,
    /// The file with the authority's private keys. The first one encrypts the cluster's records in backups.
    pub ca_keys: PathBuf,
    /// Members that are added get votes only as long as that makes the number of voters odd: two voters are weaker than one. It
    /// can be switched off while the member runs.
    pub odd_voters: Arc<AtomicBool>,
    /// Answers what the page for people asks about hosts.
    pub pages: Arc<dyn HostPages>,
}

/// The secrets by which hosts are known. There are several while the cluster's authority is being replaced.
#[derive(Clone, Default)]
pub struct HostsKeys {
    /// Those that are valid.
    pub accepted: Vec<String>,
    /// How often credentials were revoked. Each time, the connections of all hosts and members are closed.
    pub revocations: u64,
}

impl std::fmt::Debug for HostsKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HostsKeys")
    }
}

/// A document or a text, with its type; `None` if there is none.
pub type HostPage<'a> = Pin<Box<dyn Future<Output = Option<(&'static str, Vec<u8>)>> + Send + 'a>>;

/// What the page for people shows of hosts.
pub trait HostPages: std::fmt::Debug + Send + Sync {
    /// Answers for what follows `/berth/hosts/`. Who may not see secrets may not read the logs of containers.
    fn respond<'a>(&'a self, path: &'a str, may_see_secrets: bool) -> HostPage<'a>;
}

impl NodeConfig {
    /// A member alone, with the usual times and limits, that nobody can reach yet.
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
            metrics_listen: Vec::new(),
            clients: ClientLimits::default(),
            auto_compaction: AutoCompaction::Adaptive,
            tls: NodeTls::default(),
            set_log_level: None,
            extra_metrics: None,
            hosts: None,
        }
    }
}

/// What clients may hold open, of all ports together where nothing else is said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientLimits {
    /// The bytes of memory that the member divides among its keys, its log and its clients.
    pub memory: u64,
    /// Connections; more wait in the kernel's queue until others end. A low limit of open files lowers it.
    pub connections: usize,
    /// Connections from one address (of IPv6, one /64 network); another one is closed at once.
    pub connections_per_address: usize,
    /// Watches; another one is refused with 503. Each costs a connection, and some hundred bytes beside.
    pub watches: usize,
    /// Those of the v3 API.
    pub v3: V3Limits,
}

impl Default for ClientLimits {
    /// Enough for ten thousand watchers behind one address, and no address can take all the places.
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
    pub(crate) fn shares(&self) -> Shares {
        Shares::new(self.memory, self.v3.quota_bytes)
    }
}

/// The limits of the v3 API. A member looks at them when it takes a request, so members may differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct V3Limits {
    /// Bytes of keys, history and leases above which puts and grants are refused.
    pub quota_bytes: u64,
    /// Bytes of a write; at most [`V3Limits::MAX_REQUEST_BYTES`].
    pub request_bytes: usize,
    /// Operations in a transaction.
    pub txn_ops: usize,
    /// How often a quiet watch that asked for it is told the revision; not zero.
    pub progress_interval: Duration,
}

impl V3Limits {
    /// What fits into an entry of the log, beside the name of a user.
    pub const MAX_REQUEST_BYTES: usize = berth_replica::MAX_ENTRY_BYTES - (1 << 10);

    /// Those of etcd. The keyspace is in memory, so the quota is no more than a quarter of that.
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

/// How much of its history v3 keeps when no client compacts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// An hour; five minutes when the history takes half of the quota, and less when there is no other room.
    Adaptive,
    /// So much time.
    Periodic(Duration),
    /// So many revisions.
    Revisions(u64),
    /// All of it.
    Never,
}

/// A domain whose records name the members, and who is asked for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvDiscovery {
    /// The domain.
    pub domain: String,
    /// Tells several clusters of a domain apart: `_etcd-server-NAME._tcp` in place of `_etcd-server._tcp`.
    pub service_name: Option<String>,
    /// The server that is asked; `None`: those of `/etc/resolv.conf`.
    pub dns_server: Option<SocketAddr>,
}

/// The members that form a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// All of them, the one being started too.
    pub members: Vec<InitialMember>,
    /// Tells clusters apart that are formed at the same URLs.
    pub token: String,
    /// The cluster is there already, and this member joins it.
    pub existing: bool,
}

/// A member that forms a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// Its name.
    pub name: String,
    /// Where the others reach it.
    pub peer_urls: Vec<String>,
}

impl InitialCluster {
    /// Reads `NAME=URL[,NAME=URL..]`; a name that stands there several times has several URLs.
    ///
    /// # Errors
    /// When a part is not of this form.
    pub fn parse(text: &str) -> Result<Vec<InitialMember>, BootstrapError> {
        let mut members: Vec<InitialMember> = Vec::new();
        for part in text.split(',') {
            let split = part.trim().split_once('=');
            let (name, url) = split
                .filter(|(name, url)| !name.is_empty() && !url.is_empty())
                .ok_or_else(|| BootstrapError::InvalidEntry {
                    part: part.to_owned(),
                })?;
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

/// A level of the log, as `/config/local/log` has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// `CRITICAL` and `ERROR`.
    Error,
    /// `WARNING`.
    Warn,
    /// `NOTICE` and `INFO`.
    Info,
    /// `DEBUG`.
    Debug,
    /// `TRACE`.
    Trace,
}

/// Changes the level of the process' log, which belongs to whoever starts the node.
#[derive(Clone)]
pub struct SetLogLevel(Arc<dyn Fn(LogLevel) -> bool + Send + Sync>);

impl SetLogLevel {
    /// A way to change it; what it gives is whether it worked.
    pub fn new(set: impl Fn(LogLevel) -> bool + Send + Sync + 'static) -> SetLogLevel {
        SetLogLevel(Arc::new(set))
    }

    pub(crate) fn set(&self, level: LogLevel) -> bool {
        (self.0)(level)
    }
}

impl std::fmt::Debug for SetLogLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SetLogLevel")
    }
}

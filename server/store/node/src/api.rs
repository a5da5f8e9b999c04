//! State, HTTP bodies, errors and authentication shared by the v2 and v3 APIs, the other HTTP endpoints and the proxy.

pub(crate) mod auth;
pub(crate) mod body;

mod catch_up;
pub(crate) mod client_urls;
pub(crate) mod error;
pub(crate) mod feed_body;
pub(crate) mod hosts_key;
pub(crate) mod member_urls;
pub(crate) mod watch_body;

use crate::backup::MAX_CONCURRENT_BACKUPS;
use crate::budget::{MEMORY_WAIT_TIMEOUT, Permit, Pool};
use crate::config::{HostInfoHandler, LogLevelCallback, NodeConfig};
use crate::handle::{AdmissionError, Handle};
use crate::member_health::Health;
use crate::token_expiry::TokenExpiry;
use berth_access::{LocalUsers, WebPages};
use berth_replica::Role;
use berth_tls::CertificateExpiry;
use berth_wire::clock::{Timestamp, at_millisecond};
use berth_wire::problems::ProblemList;
use berth_wire::prometheus::Page;
use body::Body;
use hosts_key::HostKeyAuthenticator;
use http::{HeaderName, HeaderValue};
use hyper::Response;
use std::sync::Arc;
use tokio::sync::Semaphore;

pub(crate) const X_ETCD_CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(crate) const X_ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");

/// Maximum concurrent large listings. Each may use a full CPU and as much memory as the whole keyspace.
const MAX_LONG_LISTINGS: usize = 1;

const MAX_CONCURRENT_REPLAYS: usize = 8;

/// State shared by the HTTP handlers.
#[derive(Debug)]
pub(crate) struct AppState {
    pub(crate) handle: Handle,
    pub(crate) catch_up: catch_up::CatchUp,
    pub(crate) name: String,
    pub(crate) member_id: String,
    pub(crate) cluster_id: HeaderValue,
    pub(crate) started: Timestamp,
    pub(crate) web_pages: WebPages,
    pub(crate) local_users: Option<Arc<LocalUsers>>,
    pub(crate) set_log_level: Option<LogLevelCallback>,
    pub(crate) extra_metrics: Option<fn(&mut Page)>,
    pub(crate) extensive_metrics: bool,
    pub(crate) enable_v2: bool,
    pub(crate) enable_grpc_gateway: bool,
    pub(crate) token_expiry: TokenExpiry,
    /// Whether the operator has chosen the client URLs of member lists.
    pub(crate) advertises_client_urls: bool,
    pub(crate) passwords: auth::Passwords,
    /// Limits concurrent backup downloads.
    pub(crate) backups: Arc<Semaphore>,
    /// Limits concurrent directory listings that are too large to render inline.
    pub(crate) long_listings: Arc<Semaphore>,
    /// Serializes transactions that occupy the event loop for milliseconds, so that other writes can run between them.
    pub(crate) costly_txns: Pool,
    /// Limits the v2 streams that replay history in one batch, so that writes do not queue behind thousands.
    pub(crate) replays: Pool,
    /// Serializes `/metrics`, which needs no login, so that it occupies one thread at most.
    pub(crate) scrapes: Pool,
    pub(crate) data_dir: std::path::PathBuf,
    /// Serializes changes to users and roles.
    pub(crate) auth_changes: Pool,
    /// Certificate expiry of each TLS port.
    pub(crate) certificates: Vec<CertificateExpiry>,
    /// The key that authenticates container hosts, if the cluster has any.
    pub(crate) hosts_key: Option<HostKeyAuthenticator>,
    pub(crate) ca_keys: Option<std::path::PathBuf>,
    pub(crate) host_pages: Option<Arc<dyn HostInfoHandler>>,
    pub(crate) own_problems: Option<fn(Health, bool) -> ProblemList>,
}

/// Takes one slot of a pool, or fails as overloaded after [`MEMORY_WAIT_TIMEOUT`].
pub(crate) async fn wait_for_slot(pool: &Pool) -> Result<Permit, AdmissionError> {
    let permit = tokio::time::timeout(MEMORY_WAIT_TIMEOUT, pool.take(1)).await;
    permit.map_err(|_| AdmissionError::Overloaded)
}

impl AppState {
    /// Builds the state. `has_cluster_records` says whether the store holds the records of a container cluster.
    pub(crate) fn new(handle: Handle, config: &NodeConfig, has_cluster_records: bool, is_restart: bool) -> AppState {
        let cluster_id = format!("{:x}", handle.identity.cluster);
        let joins = config.initial_cluster.as_ref().is_some_and(|initial| initial.existing);

        let certificates = [("clients", &config.tls.client), ("members", &config.tls.peer)]
            .into_iter()
            // On a cluster host, do not monitor the peer certificate's expiry, because it is renewed automatically.
            .filter(|(port, _)| *port == "clients" || config.hosts.is_none())
            .filter_map(|(port, tls)| Some(CertificateExpiry::watch(port, tls.cert.as_deref()?)))
            .collect();
        let hosts_key = match &config.hosts {
            Some(hosts) => Some(HostKeyAuthenticator(hosts.keys.clone())),
            None if has_cluster_records => Some(HostKeyAuthenticator::reject_all()),
            None => None,
        };

        AppState {
            catch_up: catch_up::CatchUp::new(joins && !is_restart, config.data_dir.clone()),
            name: config.name.clone(),
            member_id: format!("{:x}", handle.identity.member),
            // Hexadecimal digits are always a valid header value, so the fallback is never used.
            cluster_id: HeaderValue::from_str(&cluster_id).unwrap_or(HeaderValue::from_static("0")),
            web_pages: config.web_pages(),
            local_users: config.local_users.clone(),
            set_log_level: config.set_log_level.clone(),
            extra_metrics: config.extra_metrics,
            started: at_millisecond(crate::clock::unix_time_ms()),
            extensive_metrics: config.extensive_metrics,
            enable_v2: config.enable_v2,
            enable_grpc_gateway: config.enable_grpc_gateway,
            token_expiry: TokenExpiry::new(config.token_lifetime),
            advertises_client_urls: !config.advertise_client_urls.is_empty(),
            passwords: auth::Passwords::new(),
            backups: Arc::new(Semaphore::new(MAX_CONCURRENT_BACKUPS)),
            long_listings: Arc::new(Semaphore::new(MAX_LONG_LISTINGS)),
            costly_txns: Pool::new(1),
            replays: Pool::new(MAX_CONCURRENT_REPLAYS),
            scrapes: Pool::new(1),
            data_dir: config.data_dir.clone(),
            auth_changes: Pool::new(1),
            certificates,
            hosts_key,
            ca_keys: config.hosts.as_ref().map(|hosts| hosts.ca_keys.clone()),
            host_pages: config.pages.clone(),
            own_problems: config.own_problems,
            handle,
        }
    }

    /// Whether `--enable-v2=false` turns off this path, which must be decoded and clean.
    pub(crate) fn is_disabled_path(&self, path: &[u8]) -> bool {
        let v2 = ["/v2/", "/mod/v2/", "/berth/transaction", "/berth/feed"];
        !self.enable_v2 && v2.iter().any(|prefix| path.starts_with(prefix.as_bytes()))
    }
}

/// An HTTP response of the client API.
pub(crate) type ApiResponse = Response<Body>;

/// etcd's name for a Raft role.
pub(crate) fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "StateLeader",
        Role::Follower => "StateFollower",
        Role::Candidate => "StateCandidate",
        Role::PreCandidate => "StatePreCandidate",
    }
}

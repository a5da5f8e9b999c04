//! Node startup and shutdown.

use crate::api::AppState;
use crate::bootstrap;
use crate::clients::{self, ServerHandle};
use crate::clock::Clock;
use crate::config::NodeConfig;
use crate::disk::Disk;
use crate::error::NodeError;
use crate::event_loop::{self, EventLoopConfig, RunningEventLoop};
use crate::handle::Handle;
use crate::host_access::{HostAccess, cluster_directory, list_hosts};
use crate::listen::{BoundListener, listen};
use crate::member_health::Health;
use crate::peers::{self, PeerServerHandle};
use crate::requests::stage;
use crate::tls_setup;
use crate::v3;
use berth_access::StoreConnector;
use berth_futures::boxed;
use berth_replica::Input;
use berth_store::Key;
use berth_wire::cluster::HostDocument;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// How long shutdown waits for in-flight requests before closing their connections.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter drain timeout for a member that was removed from the cluster. Its requests that need a quorum can
/// never complete, and its host's liveness lease could expire during a longer wait.
const REMOVED_MEMBER_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// How long shutdown waits for the final writes and any snapshot in progress. Exceeding it indicates a hung disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout and poll interval for the leadership transfer on shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What a member knows without a quorum.
#[derive(Debug)]
pub struct LocalState {
    /// The member's Raft ID.
    pub id: u64,
    /// The Raft cluster ID.
    pub cluster: u64,
    /// The term of the last log entry.
    pub last_term: u64,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The names of the voters.
    pub voters: Vec<String>,
    /// The records of the cluster's hosts.
    pub hosts: Vec<HostDocument>,
}

/// A running store. Dropping it stops the node without waiting.
#[derive(Debug)]
pub struct Node {
    handle: Handle,
    app: Arc<AppState>,
    data_dir: std::path::PathBuf,
    stopped: Option<oneshot::Receiver<()>>,
    clients: ServerHandle,
    metrics: Option<ServerHandle>,
    peers: Option<PeerServerHandle>,
    _tasks: JoinSet<()>,
    client_addrs: Vec<SocketAddr>,
    client_urls: Vec<String>,
    peer_addr: Option<SocketAddr>,
}

impl Node {
    /// Whether the data directory's member is marked as removed from its cluster, and so cannot start again.
    #[must_use]
    pub fn was_removed(data_dir: &std::path::Path) -> bool {
        crate::disk::Disk::is_marked_removed(data_dir)
    }

    /// Whether a data directory holds a member. If not, starting creates a new, empty member.
    #[must_use]
    pub fn exists(data_dir: &std::path::Path) -> bool {
        crate::disk::Disk::has_member(data_dir)
    }

    /// Starts a node and returns once it is serving clients. Must be called in a Tokio runtime.
    ///
    /// With `force_new_cluster`, the member first becomes a single-member cluster. So that a leftover flag
    /// cannot evict members, this fails while a quorum is reachable, or if the flag was applied before and
    /// the cluster has grown since.
    ///
    /// # Errors
    /// Fails if an address is in use, the data directory is locked or corrupt, or a thread cannot be spawned.
    pub async fn start(mut config: NodeConfig) -> Result<Node, NodeError> {
        let clock = Clock::new();
        let tls = tls_setup::load(&config)?;
        if config.force_new_cluster {
            bootstrap::force_new_cluster(&config, tls.peers.as_ref()).await?;
        }
        bootstrap::discover_initial_cluster(&mut config).await?;
        let new_member = bootstrap::prepare_member(&config, tls.peers.as_ref()).await?;

        let listeners = listen("--listen-client", &config.client_listen, &config.tls.client_listen)?;
        let metrics_listeners = listen_for_metrics(&config.metrics_listen)?;
        let peer_listeners = match config.peer_listen.as_slice() {
            [] => Vec::new(),
            addresses => listen("--listen-peer", addresses, &[])?,
        };
        let client_addrs = listeners.iter().filter_map(BoundListener::address).collect();
        let client_urls: Vec<String> = listeners.iter().filter_map(BoundListener::url).collect();
        let peer_addr = peer_listeners.iter().find_map(BoundListener::address);

        // Check this before the event loop creates the member.
        let is_restart = Disk::has_member(&config.data_dir);
        let RunningEventLoop { handle, stopped } = event_loop::start(EventLoopConfig {
            data_dir: config.data_dir.clone(),
            limits: bootstrap::replica_limits(&config),
            clients: config.clients,
            clock,
            new_member,
            local_member: bootstrap::local_member_attributes(&config, &client_urls, peer_addr),
            tls: tls.peers.clone(),
            runtime: tokio::runtime::Handle::current(),
            odd_voters: config.hosts.as_ref().map(|hosts| Arc::clone(&hosts.odd_voters)),
        })
        .await?;

        let state = handle.snapshot().await.map_err(|_| NodeError::EventLoopExited)?.store;
        let has_cluster_keys = state.is_in_tree_or_history(&cluster_directory());
        let app = Arc::new(AppState::new(handle.clone(), &config, has_cluster_keys, is_restart));
        let access = config.hosts.as_ref().map(|hosts| HostAccess {
            shared: Arc::clone(&handle.shared),
            keys: hosts.keys.clone(),
        });

        let mut tasks = JoinSet::from_iter(access.clone().map(HostAccess::close_revoked_clients));
        let starting = Arc::clone(&app);
        tasks.spawn(boxed(async move { starting.catch_up.run(&starting.handle).await }));
        tasks.spawn(boxed(v3::run_auto_compaction(handle.clone(), config.auto_compaction)));

        let metrics = metrics_listeners.map(|listeners| clients::serve_metrics(listeners, tls.clients.as_ref(), &app));
        let peer_tls = tls.peers.filter(|_| config.tls.peer_listen);
        let (cluster, users) = (Arc::clone(&handle.cluster), config.local_users.clone());
        let has_peer_port = !peer_listeners.is_empty();
        let peers = has_peer_port.then(|| peers::serve(peer_listeners, peer_tls, cluster, access, users));

        // Probe before serving clients, who could otherwise read stale values.
        if is_restart {
            handle
                .cluster
                .probe_for_foreign_cluster(config.initial_cluster.as_ref())
                .await;
        }
        let clients = clients::serve_clients(listeners, tls.clients.as_ref(), Arc::clone(&app));

        Ok(Node {
            _tasks: tasks,
            app,
            handle,
            data_dir: config.data_dir.clone(),
            stopped: Some(stopped),
            clients,
            metrics,
            peers,
            client_addrs,
            client_urls,
            peer_addr,
        })
    }

    /// Turns a stopped member into a single-member cluster, which keeps serving if the old one regains its quorum.
    ///
    /// # Errors
    /// Fails while a quorum is reachable, or if the data directory holds no member or cannot be written.
    pub async fn supersede_cluster(config: &NodeConfig) -> Result<(), NodeError> {
        let tls = tls_setup::load(config)?;
        bootstrap::become_sole_member(config, tls.peers.as_ref(), bootstrap::Order::Command).await
    }

    /// This member's own state, which may be stale.
    #[must_use]
    pub fn local_state(&self) -> LocalState {
        let state = self.handle.latest_state();
        let membership = self.handle.cluster.membership();
        let voters = self
            .handle
            .cluster
            .members()
            .into_iter()
            .filter(|member| membership.is_voter(member.id));
        LocalState {
            id: self.handle.identity.member,
            cluster: self.handle.identity.cluster,
            last_term: state.status.last_term,
            last_index: state.status.last,
            voters: voters.map(|member| member.name).collect(),
            hosts: list_hosts(&state.view),
        }
    }

    /// This member's own value of a v2 key, which may be stale.
    #[must_use]
    pub fn local_value(&self, key: &str) -> Option<String> {
        let state = self.handle.latest_state();
        let value = state.view.get(&Key::parse(key).ok()?, false).ok()?.value?;
        Some(String::from_utf8_lossy(&value).into_owned())
    }

    /// The addresses that clients are served on.
    #[must_use]
    pub fn client_addrs(&self) -> &[SocketAddr] {
        &self.client_addrs
    }

    /// The URLs of the client listeners.
    #[must_use]
    pub fn client_urls(&self) -> &[String] {
        &self.client_urls
    }

    /// The path to this member within its process. It refuses connections once the member stops.
    #[must_use]
    pub fn connector(&self) -> Arc<dyn StoreConnector> {
        self.clients.connector()
    }

    /// The text of `/metrics`.
    pub fn metrics(&self) -> impl Future<Output = String> + use<> {
        crate::pages::metrics::collect(Arc::clone(&self.app))
    }

    /// This member's health, as far as it knows that without asking another. A member counts as unreachable after
    /// `min_silence`.
    #[must_use]
    pub fn health(&self, min_silence: Duration) -> Health {
        crate::pages::health::observe(&self.app, min_silence)
    }

    /// The v2 nodes whose name starts with `_`, parents first. No client can list them.
    #[must_use]
    pub fn hidden_keys(&self) -> Vec<String> {
        let state = self.handle.latest_state();
        let keys = state.view.hidden_keys();
        keys.map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned())
            .collect()
    }

    /// The v2 keys that an engine or `berth register` keeps alive with its lease. No response shows a key's lease.
    #[must_use]
    pub fn registered_keys(&self) -> Vec<String> {
        let Ok(leases) = berth_store::Key::parse(crate::backup::SERVICE_LEASES_DIR) else {
            return Vec::new();
        };
        let state = self.handle.latest_state();
        let keys = state.view.keys_leased_below(&leases);
        keys.map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned())
            .collect()
    }

    /// The first bound peer address.
    #[must_use]
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        self.peer_addr
    }

    /// Shuts down gracefully: stops accepting connections, closes watches, finishes in-flight requests,
    /// flushes the WAL and releases the data directory. Usually takes milliseconds, at most about half a
    /// minute.
    pub async fn shutdown(mut self) {
        self.transfer_leadership().await;
        self.clients.drain();
        self.handle.advance_shutdown(stage::CLOSING_WATCHES);
        let limit = if Self::was_removed(&self.data_dir) {
            REMOVED_MEMBER_DRAIN_TIMEOUT
        } else {
            DRAIN_TIMEOUT
        };
        if tokio::time::timeout(limit, self.clients.stopped()).await.is_err() {
            tracing::warn!("drain timed out; closing the remaining connections");
            self.clients.abort();
            self.clients.stopped().await;
        }
        if let Some(mut metrics) = self.metrics.take() {
            metrics.abort();
            metrics.stopped().await;
        }
        if let Some(mut peers) = self.peers.take() {
            peers.abort();
            peers.stopped().await;
        }
        self.handle.advance_shutdown(stage::STOPPING);
        if let Some(stopped) = self.stopped.take()
            && tokio::time::timeout(STOP_TIMEOUT, stopped).await.is_err()
        {
            tracing::error!("timed out waiting for the final writes");
        }
    }
}

impl Node {
    /// Transfers leadership before shutdown, so that writes need not wait for an election timeout.
    async fn transfer_leadership(&self) {
        let leads = || {
            let status = self.handle.latest_state().status;
            status.leader == status.id && !status.sole_voter
        };
        if !leads() {
            return;
        }
        let transfer = Input::TransferLeader { to: None };
        self.handle.cluster.inbox.push(transfer, None);
        let transferred = async {
            while leads() {
                tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await.is_err() {
            tracing::warn!("no member took over the leadership");
        }
    }
}

fn listen_for_metrics(addresses: &[(SocketAddr, bool)]) -> Result<Option<Vec<BoundListener>>, NodeError> {
    if addresses.is_empty() {
        return Ok(None);
    }

    let addresses_with = |uses_tls: bool| -> Vec<SocketAddr> {
        let matching = addresses.iter().filter(|(_, secure)| *secure == uses_tls);
        matching.map(|(address, _)| *address).collect()
    };
    let plain = addresses_with(false);
    let secure = addresses_with(true);
    listen("--listen-metrics", &plain, &secure).map(Some)
}

impl Drop for Node {
    fn drop(&mut self) {
        self.clients.abort();
        if let Some(metrics) = &self.metrics {
            metrics.abort();
        }
        if let Some(peers) = &self.peers {
            peers.abort();
        }
        self.handle.advance_shutdown(stage::STOPPING);
    }
}

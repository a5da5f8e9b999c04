//! Starting and ending a node.

use crate::bootstrap;
use crate::clients::{self, Serving};
use crate::clock::Clock;
use crate::config::NodeConfig;
use crate::disk::Disk;
use crate::error::NodeError;
use crate::event_loop::{self, Setup, Started};
use crate::handle::Handle;
use crate::host_access::{HostAccess, cluster_directory};
use crate::listen::{BoundListener, listen};
use crate::peers::{self, PeerServing};
use crate::requests::stage;
use crate::tls_setup;
use crate::v2::App;
use crate::v3;
use berth_replica::Input;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Time for answering what is in flight at the end; connections that are not done by then are cut.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// The same for a removed member. What waits for the cluster gets no response, and its host's lease may be running out.
const REMOVED_DRAIN_TIME: Duration = Duration::from_millis(500);

/// Time for the last writes and for the end of a snapshot that is being saved. Whoever waits longer has a disk that hangs.
const STOP_TIME: Duration = Duration::from_secs(30);

/// Time for another member to take over the leadership, and how often it is looked at.
const HAND_OVER_TIME: Duration = Duration::from_secs(2);
const HAND_OVER_LOOK: Duration = Duration::from_millis(10);

/// A running store. Dropping it ends it without waiting.
#[derive(Debug)]
pub struct Node {
    handle: Handle,
    data_dir: std::path::PathBuf,
    ended: Option<oneshot::Receiver<()>>,
    clients: Serving,
    figures: Option<Serving>,
    peers: Option<PeerServing>,
    _tasks: JoinSet<()>,
    client_addrs: Vec<SocketAddr>,
    client_urls: Vec<String>,
    peer_addr: Option<SocketAddr>,
}

impl Node {
    /// Whether the member of a data directory has heard that its cluster has removed it. It does not start again.
    #[must_use]
    pub fn was_removed(data_dir: &std::path::Path) -> bool {
        crate::disk::Disk::holds_removed(data_dir)
    }

    /// Whether a data directory holds a member. In any other one a new, empty member starts.
    #[must_use]
    pub fn exists(data_dir: &std::path::Path) -> bool {
        crate::disk::Disk::holds_member(data_dir)
    }

    /// Starts a node; when it returns, clients are served. It must run in a Tokio runtime.
    ///
    /// With `force_new_cluster` the member leaves its cluster first. That is refused while a majority of it answers, or when
    /// it was done before and the cluster has grown again: a flag that was forgotten throws nobody out.
    ///
    /// # Errors
    /// When an address is in use, when the data directory is in use or damaged, or when threads cannot be made.
    pub async fn start(mut config: NodeConfig) -> Result<Node, NodeError> {
        let clock = Clock::new();
        let loaded = tls_setup::load(&config)?;
        if config.force_new_cluster {
            bootstrap::force(&config, loaded.peers.as_ref()).await?;
        }
        bootstrap::discover(&mut config).await?;
        let new_member = bootstrap::begin(&config, loaded.peers.as_ref()).await?;
        let listeners = listen(
            "--listen-client",
            &config.client_listen,
            &config.tls.client_listen,
        )?;
        let figure_listeners = listen_for_metrics(&config.metrics_listen)?;
        let peer_listeners = match config.peer_listen.as_slice() {
            [] => Vec::new(),
            addresses => listen("--listen-peer", addresses, &[])?,
        };
        let client_addrs = listeners.iter().filter_map(BoundListener::address).collect();
        let client_urls: Vec<String> = listeners.iter().filter_map(BoundListener::url).collect();
        let peer_addr = peer_listeners.iter().find_map(BoundListener::address);
        let has_past = Disk::holds_member(&config.data_dir);
        let Started { handle, ended } = event_loop::start(Setup {
            data_dir: config.data_dir.clone(),
            limits: bootstrap::limits(&config),
            clients: config.clients,
            clock,
            new_member,
            own: bootstrap::own_member(&config, &client_urls, peer_addr),
            tls: loaded.peers.clone(),
            runtime: tokio::runtime::Handle::current(),
            odd_voters: config.hosts.as_ref().map(|hosts| Arc::clone(&hosts.odd_voters)),
        })
        .await?;
        let state = handle.snapshot().await.map_err(|_| NodeError::Ended)?.store;
        let has_cluster_keys = state.has_traces_of(&cluster_directory());
        let app = Arc::new(App::new(handle.clone(), &config, has_cluster_keys));
        let access = config.hosts.as_ref().map(|hosts| HostAccess {
            shared: Arc::clone(&handle.shared),
            keys: hosts.keys.clone(),
        });
        let mut tasks: JoinSet<()> = access
            .clone()
            .map(HostAccess::close_revoked_clients)
            .into_iter()
            .collect();
        tasks.spawn(v3::compact_by_itself(handle.clone(), config.auto_compaction));
        let figures = figure_listeners
            .map(|listeners| clients::serve_figures(listeners, loaded.clients.as_ref(), &app));
        let peer_tls = loaded.peers.filter(|_| config.tls.peer_listen);
        let peers = (!peer_listeners.is_empty())
            .then(|| peers::serve(peer_listeners, peer_tls, Arc::clone(&handle.cluster), access));
        if has_past {
            handle.cluster.look_around(config.initial_cluster.as_ref()).await;
        }
        let clients = clients::serve_clients(listeners, loaded.clients.as_ref(), app);
        Ok(Node {
            _tasks: tasks,
            handle,
            data_dir: config.data_dir.clone(),
            ended: Some(ended),
            clients,
            figures,
            peers,
            client_addrs,
            client_urls,
            peer_addr,
        })
    }

    /// The addresses that clients are served on.
    #[must_use]
    pub fn client_addrs(&self) -> &[SocketAddr] {
        &self.client_addrs
    }

    /// The URLs that lead to them.
    #[must_use]
    pub fn client_urls(&self) -> &[String] {
        &self.client_urls
    }

    /// The first address that was bound for other members.
    #[must_use]
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        self.peer_addr
    }

    /// Ends in order: no new connections, watches end, what is in flight is answered, the log is written to its end and
    /// the data directory is free. Takes at most half a minute, as a rule milliseconds.
    pub async fn shutdown(mut self) {
        self.hand_over().await;
        self.clients.drain();
        self.handle.advance(stage::ENDING_WATCHES);
        let limit = if Self::was_removed(&self.data_dir) {
            REMOVED_DRAIN_TIME
        } else {
            DRAIN_TIME
        };
        if tokio::time::timeout(limit, self.clients.ended()).await.is_err() {
            tracing::warn!("cutting connections that did not end");
            self.clients.cut();
            self.clients.ended().await;
        }
        if let Some(mut figures) = self.figures.take() {
            figures.cut();
            figures.ended().await;
        }
        if let Some(mut peers) = self.peers.take() {
            peers.cut();
            peers.ended().await;
        }
        self.handle.advance(stage::STOPPING);
        if let Some(ended) = self.ended.take()
            && tokio::time::timeout(STOP_TIME, ended).await.is_err()
        {
            tracing::error!("the last writes did not end in time");
        }
    }
}

impl Node {
    /// A leader that ends lets another one lead first, so that writes go on without an election's wait.
    async fn hand_over(&self) {
        let leads = || {
            let status = self.handle.published().status;
            status.leader == status.id && !status.alone
        };
        if !leads() {
            return;
        }
        let transfer = Input::TransferLeader { to: None };
        self.handle.cluster.inbox.push(transfer, None);
        let over = async {
            while leads() {
                tokio::time::sleep(HAND_OVER_LOOK).await;
            }
        };
        if tokio::time::timeout(HAND_OVER_TIME, over).await.is_err() {
            tracing::warn!("no member took over the leadership");
        }
    }
}

fn listen_for_metrics(addresses: &[(SocketAddr, bool)]) -> Result<Option<Vec<BoundListener>>, NodeError> {
    let of = |secure| addresses.iter().filter(move |(_, over_tls)| *over_tls == secure);
    let [plain, secure] = [false, true].map(|kind| of(kind).map(|(at, _)| *at).collect::<Vec<_>>());
    (!addresses.is_empty())
        .then(|| listen("--listen-metrics", &plain, &secure))
        .transpose()
}

impl Drop for Node {
    fn drop(&mut self) {
        self.clients.cut();
        if let Some(figures) = &self.figures {
            figures.cut();
        }
        if let Some(peers) = &self.peers {
            peers.cut();
        }
        self.handle.advance(stage::STOPPING);
    }
}

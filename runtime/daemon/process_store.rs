//! The in-process store of `berth serve`: a standalone member, a cluster member, or none if the host only
//! proxies to other members. The role can change while the engine, DNS and clients keep running, because the
//! client addresses stay the same.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex as StdMutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use anyhow::{Context, bail};
use berth_access::{Connecting, LocalUsers, StoreConnector, WebPages};
use berth_cluster::{
    ClusterError, ClusterFuture, ClusterRegistration, DaemonControl, LocalMember, MemberHealth, MemberSettings,
    MemberState, RelayHandle, StoreBackup, StoreClientControl, StoreControl, StoreFiles, StoreRole, StoreRoleControl,
};
use berth_node::{
    AcceptedHostKeys, GatewayPort, HostInfoHandler, HostsSettings, InitialCluster, Node, NodeConfig, NodeError,
    OpenedBackup, TlsProtocol, TlsSettings,
};
use berth_services::announce::KeysAtShutdown;
use berth_wire::access::ClientInfo;
use tokio::net::UnixListener;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, RwLock, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::announcer_manager::AnnouncerManager;
use crate::config;
use crate::container_keys;
use crate::hosts::alone::member_health;
use crate::inodes;
use crate::self_signed::generate_self_signed;
use crate::settings::StoreSettings;
use crate::store_directories::StoreDirectories;
use crate::store_route::StoreRoute;
use crate::version::{COMMIT, VERSION};

/// Timeout for starting a member, which may first have to be admitted by the others.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// A member counts as unreachable after this long. By then a host that is down has lost its lease, also after an
/// election, and so is one problem instead of two in a row.
const MIN_MEMBER_SILENCE: Duration = Duration::from_secs(15);

/// How long a gateway retries an address that a stopped listener may still hold, and how often.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);
const BIND_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the store inside this process and reconfigures it when the host joins or leaves a cluster.
#[derive(Debug)]
pub(crate) struct InProcessStore {
    settings: StoreSettings,
    directories: StoreDirectories,
    node: RwLock<Option<Node>>,
    gateway: Mutex<Option<GatewayPort>>,
    route: StoreRoute,
    /// Set if this host should run a store member but its data directory is missing; see
    /// [`LocalMember::is_data_missing`].
    is_data_missing: AtomicBool,
    /// The store's client listen addresses from its first start; reused when it changes role (such as gateway
    /// to member), so that clients keep working.
    addresses: StdMutex<Vec<SocketAddr>>,
    announcer: OnceLock<Arc<AnnouncerManager>>,
    /// Path of the Unix socket for the cluster-wide Docker API, and the Unix group that may use it.
    socket: (PathBuf, Option<String>),
    local_users: Arc<LocalUsers>,
    pages: Arc<dyn HostInfoHandler>,
    hosts_keys: watch::Sender<AcceptedHostKeys>,
}

impl InProcessStore {
    pub(crate) fn new(
        settings: StoreSettings,
        socket: (PathBuf, Option<String>),
        local_users: Arc<LocalUsers>,
        pages: Arc<dyn HostInfoHandler>,
    ) -> Self {
        Self {
            directories: StoreDirectories::new(settings.data_dir.clone()),
            settings,
            node: RwLock::default(),
            gateway: Mutex::default(),
            route: StoreRoute::default(),
            is_data_missing: AtomicBool::new(false),
            addresses: StdMutex::default(),
            announcer: OnceLock::new(),
            socket,
            local_users,
            pages,
            hosts_keys: watch::Sender::default(),
        }
    }

    /// Sets the manager of the service registration task, which publishes containers in the store under this
    /// host's address.
    pub(crate) fn set_announcer(&self, announcer: &Arc<AnnouncerManager>) {
        drop(self.announcer.set(Arc::clone(announcer)));
    }

    /// Starts the store at process startup.
    pub(crate) async fn start(&self, role: StoreRole) -> anyhow::Result<()> {
        self.adopt_recovered_store(&role)?;

        let is_member = matches!(role, StoreRole::Member(_));
        // Do not start a store member that was removed from the cluster. The host's next check of its store
        // starts a proxy instead.
        let is_replaced = is_member && self.was_removed();
        // Do not start a member whose data is missing: an empty store would acknowledge writes that never
        // reach the cluster.
        let is_missing = is_member && !Node::exists(&self.settings.data_dir);
        self.is_data_missing.store(is_missing, Ordering::Relaxed);
        if is_missing {
            tracing::error!(
                directory = %self.settings.data_dir.display(),
                "the data of this host's member is missing, so it passes requests on to the other members. If they \
                 have no majority, run on one of them: `berth cluster restore-quorum`. Or stop berth, and put the \
                 directory back or restore a backup. Only if none of these exists, delete the key to the cluster's \
                 backups and secrets: `berth leave --force`"
            );
        }
        let config = self.config(role)?.filter(|_| !is_replaced && !is_missing);

        // Remember the client listen addresses, so that a proxy can use them if this host runs no store member.
        let plain = self.standalone_config()?.client_listen;
        let plain_count = plain.len();
        *self.addresses.lock().unwrap_or_else(PoisonError::into_inner) = plain;
        let Some(config) = config else { return Ok(()) };

        let node = start_store_member(config).await?;
        *self.addresses.lock().unwrap_or_else(PoisonError::into_inner) =
            node.client_addrs().iter().copied().take(plain_count).collect();
        let is_isolated = false;
        self.route.set_member(node.connector(), is_isolated);
        *self.node.write().await = Some(node);
        Ok(())
    }

    fn adopt_recovered_store(&self, role: &StoreRole) -> anyhow::Result<()> {
        if let StoreRole::Member(settings) = role
            && settings.recovered_store.exists()
        {
            self.directories.adopt(&settings.recovered_store)?;
        }
        Ok(())
    }

    /// The client addresses without TLS.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Stops the gateway's client port, if there is one. With a `relay`, opens a new one that forwards the store's
    /// clients through it.
    async fn set_relay(&self, relay: Option<RelayHandle>) -> anyhow::Result<()> {
        let mut gateway = self.gateway.lock().await;
        self.route.set_relay(None);
        if let Some(port) = gateway.take() {
            port.stop().await;
        }
        let Some(relay) = relay else { return Ok(()) };

        let mut config = self.standalone_config()?;
        config.client_listen = self.addresses();
        generate_self_signed(&config)?;

        let deadline = Instant::now() + BIND_TIMEOUT;
        while gateway.is_none() {
            let (relay, holds) = (relay.clone(), self.route.holds.clone());
            let started = GatewayPort::start(&config, move |stream, client| {
                let (relay, holds) = (relay.clone(), holds.clone());
                async move {
                    // The client waits until nothing holds connections back: each hold is a receiver of this channel.
                    holds.closed().await;
                    relay.forward(stream, client).await;
                }
            });
            match started {
                Err(NodeError::Listen { .. }) if Instant::now() < deadline => sleep(BIND_INTERVAL).await,
                started => *gateway = Some(started?),
            }
        }
        self.route.set_relay(Some(Arc::new(relay)));
        Ok(())
    }

    pub(crate) async fn stop(&self) {
        *self.gateway.lock().await = None;
        if let Some(node) = self.node.write().await.take() {
            node.shutdown().await;
        }
    }

    /// The member's configuration outside a cluster.
    pub(crate) fn standalone_config(&self) -> anyhow::Result<NodeConfig> {
        Ok(NodeConfig {
            local_users: Some(Arc::clone(&self.local_users)),
            ..self.settings.node.build()?
        })
    }

    /// The store member's configuration for this role; `None` if the host only runs a proxy.
    fn config(&self, role: StoreRole) -> anyhow::Result<Option<NodeConfig>> {
        let mut config = self.standalone_config()?;
        config.pages = Some(Arc::clone(&self.pages));
        match role {
            StoreRole::Stopped | StoreRole::Removed => return Ok(None),
            StoreRole::Standalone | StoreRole::Restored => {}
            StoreRole::Member(settings) | StoreRole::SoleMember(settings) => {
                configure_member(&mut config, settings, self)?
            }
        }
        Ok(Some(config))
    }

    fn check_role_change(&self) -> anyhow::Result<()> {
        if self.settings.has_given_members {
            bail!(
                "the store of this host belongs to a cluster that its flags name (--initial-cluster, --discovery): hosts join with \
                 a store of their own"
            );
        }
        Ok(())
    }

    /// Stops the running store, prepares its data directory for `role`, and starts a store if that role has one.
    async fn set_role(&self, role: StoreRole) -> anyhow::Result<()> {
        let mut node = self.node.write().await;
        self.check_role_change()?;
        if let Some(node) = node.take() {
            node.shutdown().await;
            if matches!(role, StoreRole::Stopped) {
                self.release_reserved_space().await;
            }
        }
        self.is_data_missing.store(false, Ordering::Relaxed);

        self.adopt_recovered_store(&role)?;
        let is_new_member = matches!(&role, StoreRole::Member(settings) if settings.initial_cluster.is_some());
        if is_new_member {
            self.directories.save_pre_join_data()?;
        } else if matches!(role, StoreRole::Restored | StoreRole::Removed) {
            self.directories.restore()?;
        }

        let supersedes = matches!(role, StoreRole::SoleMember(_));
        if let Some(mut config) = self.config(role)? {
            if supersedes {
                Node::supersede_cluster(&config).await?;
            }
            config.client_listen = self.addresses();
            let started = timeout(START_TIMEOUT, start_store_member(config)).await;
            let started = started.context("the store did not start in time").flatten();
            if is_new_member && started.is_err() {
                self.directories.undo_save()?;
            }
            let is_isolated = false;
            self.route.set_member(node.insert(started?).connector(), is_isolated);
        }
        Ok(())
    }

    /// A gateway keeps the store that it had before it joined, but writes nothing to it. A failure only costs space.
    async fn release_reserved_space(&self) {
        let Ok(config) = self.standalone_config() else { return };
        let release = move || berth_node::release_reserved_space(&config.data_dir);
        if let Ok(Err(error)) = berth_futures::spawn_blocking(release).await {
            tracing::debug!(%error, "the stopped store keeps its reserved space");
        }
    }

    async fn isolate_from_clients(&self) -> anyhow::Result<()> {
        let mut node = self.node.write().await;
        self.check_role_change()?;
        if let Some(node) = node.take() {
            node.shutdown().await;
        }
        let mut config = self.standalone_config()?;
        for address in config.client_listen.iter_mut().chain(&mut config.tls.client_listen) {
            address.set_port(0);
        }
        let started = timeout(START_TIMEOUT, Node::start(config)).await;
        let started = node.insert(started.context("the store did not start in time")??);
        self.route.set_member(started.connector(), true);
        Ok(())
    }
}

/// Configures a cluster member that authenticates to other hosts with mutual TLS.
fn configure_member(config: &mut NodeConfig, settings: MemberSettings, store: &InProcessStore) -> anyhow::Result<()> {
    let MemberSettings {
        name,
        port,
        url,
        initial_cluster,
        identity,
        recovered_store: _,
        ca_file,
        certificate_name,
        ca_keys_file,
        odd_voters,
    } = settings;

    let wildcard: IpAddr = if config::has_ipv6() {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    config.name = name;
    config.peer_listen = vec![SocketAddr::new(wildcard, port)];
    config.advertise_peer_urls = vec![url];

    config.tls.peer_listen = true;
    config.tls.peer = TlsSettings {
        cert: Some(identity.clone()),
        key: Some(identity),
        trusted_ca: Some(ca_file),
        protocol: TlsProtocol::new("", "TLS1.3", "")?,
        skip_san_verification: true,
        peer_server_name: Some(certificate_name),
        ..TlsSettings::default()
    };

    config.initial_cluster = match initial_cluster {
        Some(list) => Some(InitialCluster {
            members: InitialCluster::parse(&list)?,
            token: "berth-cluster".to_owned(),
            existing: true,
        }),
        None => None,
    };
    config.hosts = Some(HostsSettings {
        keys: store.hosts_keys.subscribe(),
        ca_keys: ca_keys_file,
        odd_voters,
    });
    Ok(())
}

async fn start_store_member(config: NodeConfig) -> anyhow::Result<Node> {
    inodes::register_written_dir(&config.data_dir);
    generate_self_signed(&config)?;
    let data_dir = config.data_dir.clone();
    let node = container_keys::start_node(config).await?;
    let addresses: Vec<String> = node.client_addrs().iter().map(ToString::to_string).collect();
    tracing::info!(
        client = %addresses.join(","), data = %data_dir.display(), version = %VERSION, commit = %COMMIT,
        "store ready"
    );
    Ok(node)
}

fn to_cluster_error(error: anyhow::Error) -> ClusterError {
    ClusterError::unavailable(crate::serve::startup_message(&error))
}

impl StoreConnector for InProcessStore {
    fn connect(&self, client: ClientInfo) -> Connecting<'_> {
        self.route.connect(client)
    }

    fn blocked_for(&self) -> Duration {
        self.route
            .member()
            .map_or(Duration::ZERO, |member| member.blocked_for())
    }

    fn close_own_watches(&self) {
        if let Some(member) = self.route.member() {
            member.close_own_watches();
        }
    }
}

impl StoreControl for InProcessStore {}

impl StoreRoleControl for InProcessStore {
    fn set_role(&self, to: StoreRole) -> ClusterFuture<'_, ()> {
        // Starting the store blocks this thread, so use `block_in_place` to keep other tasks running.
        let exchanged = tokio::task::block_in_place(|| Handle::current().block_on(self.set_role(to)));
        Box::pin(std::future::ready(exchanged.map_err(to_cluster_error)))
    }

    fn resume_role(&self, role: StoreRole) -> ClusterFuture<'_, ()> {
        let started = tokio::task::block_in_place(|| Handle::current().block_on(self.start(role)));
        Box::pin(std::future::ready(started.map_err(to_cluster_error)))
    }

    fn check_role_change(&self) -> Result<(), ClusterError> {
        self.check_role_change().map_err(to_cluster_error)
    }
}

impl StoreClientControl for InProcessStore {
    fn set_relay(&self, relay: Option<RelayHandle>) -> ClusterFuture<'_, ()> {
        Box::pin(async move { self.set_relay(relay).await.map_err(to_cluster_error) })
    }

    fn set_bypass(&self, relay: Weak<dyn StoreConnector>) {
        self.route.set_bypass(relay);
    }

    fn web_pages(&self) -> Result<WebPages, ClusterError> {
        Ok(self.standalone_config().map_err(to_cluster_error)?.web_pages())
    }

    fn set_accepted_secrets(&self, accepted: Vec<String>, revokes: bool) {
        self.hosts_keys.send_modify(|keys| {
            keys.accepted = accepted;
            keys.revocations += u64::from(revokes);
        });
    }

    fn isolate_from_clients(&self) -> ClusterFuture<'_, ()> {
        let restarted = tokio::task::block_in_place(|| Handle::current().block_on(self.isolate_from_clients()));
        Box::pin(std::future::ready(restarted.map_err(to_cluster_error)))
    }

    fn hold_clients(&self) -> Box<dyn Send> {
        Box::new(self.route.holds.subscribe())
    }
}

impl StoreFiles for InProcessStore {
    fn archive_member_data(&self) -> Result<(), ClusterError> {
        self.directories.archive_member_data().map_err(to_cluster_error)
    }

    fn archive_pre_join_data(&self) -> Result<(), ClusterError> {
        self.directories.archive_pre_join_data().map_err(to_cluster_error)
    }

    fn has_pre_join_data(&self) -> bool {
        self.directories.has_pre_join_data()
    }

    fn take_archived_dirs(&self) -> Vec<PathBuf> {
        self.directories.take_archived_dirs()
    }

    fn open_backup(&self, file: &Path, ca_keys: &Path) -> Result<StoreBackup, ClusterError> {
        let opened = tokio::task::block_in_place(|| OpenedBackup::open(file, ca_keys));
        let opened = opened.map_err(|error| to_cluster_error(error.into()))?;
        Ok(StoreBackup {
            documents: opened.cluster_records(),
            has_authentication: opened.has_authentication(),
            create_member: Box::new(move |dir, name, writes| {
                let created = tokio::task::block_in_place(|| opened.create_member(dir, name, writes));
                created.map_err(|error| to_cluster_error(error.into()))
            }),
        })
    }
}

impl LocalMember for InProcessStore {
    fn was_removed(&self) -> bool {
        Node::was_removed(&self.settings.data_dir)
    }

    fn is_data_missing(&self) -> bool {
        self.is_data_missing.load(Ordering::Relaxed)
    }

    fn hidden_keys(&self) -> ClusterFuture<'_, Vec<String>> {
        Box::pin(async {
            Ok(self
                .node
                .read()
                .await
                .as_ref()
                .map(Node::hidden_keys)
                .unwrap_or_default())
        })
    }

    fn registered_keys(&self) -> ClusterFuture<'_, Vec<String>> {
        Box::pin(async {
            let node = self.node.read().await;
            Ok(node.as_ref().map(Node::registered_keys).unwrap_or_default())
        })
    }

    fn member_state(&self) -> Option<MemberState> {
        let guard = self.node.try_read().ok()?;
        let node = guard.as_ref()?;
        let state = node.local_state();
        Some(MemberState {
            id: state.id,
            cluster: state.cluster,
            last_term: state.last_term,
            last_index: state.last_index,
            voters: state.voters,
            hosts: state.hosts,
            recovery: node.local_value(&berth_cluster::quorum_recovery_key()),
        })
    }

    fn health(&self) -> Option<MemberHealth> {
        let health = self.node.try_read().ok()?.as_ref()?.health(MIN_MEMBER_SILENCE);
        Some(member_health(health))
    }

    fn metrics(&self) -> Option<ClusterFuture<'_, String>> {
        // The write lock is held only while the member starts or stops.
        let text = self.node.try_read().ok()?.as_ref()?.metrics();
        Some(Box::pin(async { Ok(text.await) }))
    }
}

impl DaemonControl for InProcessStore {
    fn set_registration_mode(&self, advertised: Option<ClusterRegistration>) -> ClusterFuture<'_, ()> {
        Box::pin(async move {
            match self.announcer.get() {
                Some(announcer) => announcer
                    .set_registration_mode(advertised)
                    .await
                    .map_err(to_cluster_error),
                None => Ok(()),
            }
        })
    }

    fn pause_registration(&self, unregisters: bool) -> ClusterFuture<'_, ()> {
        let keys = if unregisters {
            KeysAtShutdown::Delete
        } else {
            KeysAtShutdown::Keep
        };
        Box::pin(async move {
            if let Some(announcer) = self.announcer.get() {
                announcer.stop(keys).await;
            }
            Ok(())
        })
    }

    fn open_socket(&self) -> ClusterFuture<'_, UnixListener> {
        let (path, group) = &self.socket;
        Box::pin(async move {
            let opened = berth_docker_api::bind_socket(path, group.as_deref()).await;
            opened.map_err(|error| to_cluster_error(error.into()))
        })
    }
}

//! This daemon's cluster membership: creating, joining and leaving a cluster, and the tasks that run while it
//! is joined.
//!
//! ```text
//!   no cluster ──► up ──────────────► member ──► leave ──► no cluster
//!        └───────► join ──► gateway ──►┘ ▲
//!                              └─────────┘  when the cluster wants one more member (see `roles`)
//! ```
//!
//! Membership changes are serialized. The host file on disk, which marks the host as joined, is written last
//! and removed first, so a crash leaves it either joined or not, and the command can be retried.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::time::Duration;

use berth_access::StoreConnector;
use berth_access_port::AccessPort;
use berth_cluster_model::budget::MEMORY_BUDGET_ATTRIBUTE;
use berth_cluster_model::{DEFAULT_PEER_PORT, PEER_PORT_ATTRIBUTE, WrongClocks, keys};
use berth_futures::boxed;
use berth_sdk::EtcdClient;
use berth_services::announce::Fencing;
use berth_wire::cluster::HOSTS_KEY;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::log_options::LogOptions;
use berth_wire::task_commands::ContainerCommand;
use http::HeaderName;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::agent::fencing::KillDeadlines;
use crate::agent::{self, AgentState};
use crate::error::ClusterError;
use crate::https::{HttpsAgent, LocalProxy};
use crate::identity::local_host::{ClusterDir, LocalHostConfig};
use crate::identity::{HostAttributes, Identity, former_ids};
use crate::local_engine::{EngineSlot, LocalEngine};
use crate::membership::faults::report_faults;
use crate::membership::heartbeat::Heartbeat;
use crate::membership::host_status::report_status;
use crate::membership::monitor::Monitor;
use crate::membership::peer_server::PeerServer;
use crate::membership::roles::{ClusterRegistration, FailedPromotion, StoreControl};
use crate::membership::rotation::{Rotation, encode_secret_header};
use crate::membership::store_flags::{self, ClientPorts};
use crate::network::NetworkAgent;
use crate::network::local::LocalNetwork;
use crate::remedies;
use crate::router::Router;
use crate::router::variants::BaseImage;
use crate::secrets::{SecretKeys, TaskFiles};
use crate::state::ClusterStore;
use crate::state::recovery::Epoch;
use crate::transport::engines::{Engines, keep_connections_warm};
use crate::transport::outbound::Outbound;
use crate::transport::relay::{Relay, Upstreams};
use crate::transport::tls::PeerTransport;

mod access;
mod addresses;
pub(crate) mod alerts;
mod all_hosts;
mod ca_rotation;
mod clocks;
mod crowd;
mod data;
mod duplicate;
pub(crate) mod history;
mod init_join;
mod join_checks;
mod kept_services;
mod leave;
mod local_keys;
pub(crate) mod log_search;
mod maintenance;
mod member;
mod network;
mod ownership;
mod peer_check;
pub(crate) mod problems;
mod project_names;
mod project_socket;
mod reach;
mod recover;
mod renewal;
pub(crate) mod restore_quorum;
mod silence;
mod superseded;
mod usage;

pub use duplicate::is_cloned_host;
pub use member::startup_store_role;
pub use ownership::Ownership;
pub use peer_check::check_running_peers;

/// Daemon settings that the cluster needs.
#[derive(Debug, Clone)]
pub struct ClusterSettings {
    /// The daemon's data directory. Cluster files are in a subdirectory.
    pub data_dir: PathBuf,
    /// The absolute path of the engine's run directory. The secrets and configs of tasks are in a tmpfs below it.
    pub run_dir: PathBuf,
    /// Path of the local engine socket.
    pub engine: PathBuf,
    /// Berth's version.
    pub version: String,
    /// The name of this machine.
    pub host_name: String,
    /// The directory in the store where containers are registered.
    pub services: String,
    /// The kind of clients that the addresses of `--listen-client` serve.
    pub client_ports: ClientPorts,
    /// The port of `--listen-peer`, unless that is 0. A host keeps the port with which it has joined.
    pub peer_port: Option<u16>,
    /// The value of `--memory-budget` or its default, in bytes.
    pub memory_budget: u64,
    /// Host labels given at daemon startup.
    pub labels: BTreeMap<String, String>,
    /// Built-in host attributes that placement constraints can match.
    pub facts: BTreeMap<String, String>,
    /// The engine's bridge interface, whose address is never advertised to other hosts.
    pub bridge: String,
    /// How long a store member may be down before a non-member host (gateway) is promoted to replace it.
    pub replace_member_after: Duration,
    /// The address of the metrics listener, which is published for Prometheus.
    pub metrics_address: Option<SocketAddr>,
    /// How to run the HTTPS proxy.
    pub https: crate::HttpsConfig,
}

impl ClusterSettings {
    /// The Raft peer port that this host would use after its next init or join.
    fn new_peer_port(&self) -> u16 {
        self.peer_port.unwrap_or(DEFAULT_PEER_PORT)
    }

    /// The attributes of this host's record, apart from its features.
    fn attributes(&self, own: &LocalHostConfig) -> BTreeMap<String, String> {
        let mut attributes = self.facts.clone();
        attributes.extend(store_flags::attributes(&self.services, self.client_ports));
        attributes.insert(PEER_PORT_ATTRIBUTE.to_owned(), own.peer_port.to_string());
        attributes.insert(MEMORY_BUDGET_ATTRIBUTE.to_owned(), self.memory_budget.to_string());
        let former = former_ids::read(&self.data_dir, own);
        attributes.extend(former.map(|ids| (berth_cluster_model::FORMER_IDS_ATTRIBUTE.to_owned(), ids)));
        attributes
    }
}

/// The components of a host that has joined a cluster. Each task gets only those that it uses.
#[derive(Debug)]
pub(crate) struct JoinedHost {
    /// This host's last attempt to be promoted from gateway (store proxy) to Raft member, if it failed.
    promotion: watch::Sender<Option<FailedPromotion>>,
    /// The restored quorum that this host has changed to, until its view shows that.
    awaited_epoch: watch::Sender<Option<Epoch>>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) store: Arc<ClusterStore>,
    pub(crate) transport: Arc<PeerTransport>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) outbound: Arc<Outbound>,
    pub(crate) heartbeat: Arc<Heartbeat>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) network: Arc<NetworkAgent>,
    pub(crate) https: Arc<HttpsAgent>,
    pub(crate) secret_keys: Arc<SecretKeys>,
    /// The result of the last comparison of clocks.
    wrong_clocks: watch::Sender<WrongClocks>,
    cached_hosts: reach::ProbeCache,
    /// Apart, so that no command waits behind probes that take turns.
    cached_hosts_of_background: reach::ProbeCache,
    pub(crate) access: watch::Sender<access::AccessStatus>,
    pub(crate) agent: Arc<AgentState>,
    pub(crate) router: Arc<Router>,
    /// Applies the steps of a CA rotation on this host.
    rotation: Arc<Rotation>,
    /// The members to which this host's relay can forward.
    upstreams: Arc<Upstreams>,
}

impl JoinedHost {
    fn registration_settings(&self) -> ClusterRegistration {
        ClusterRegistration {
            address: self.identity.local_config().address,
            store: self.store.client.clone(),
            fencing: Fencing {
                lease_pointer_key: keys::document_key("registrations", &self.identity.id),
                fences: self.agent.records.watch_fencing_conditions(),
                registered: self.agent.registered.clone(),
                self_registered: self.agent.self_registered.clone(),
                running: self.agent.running.clone(),
            },
        }
    }
}

/// Tasks and listeners that stop when the host leaves the cluster.
#[derive(Debug)]
struct ClusterTasks {
    joined: Arc<JoinedHost>,
    _tasks: JoinSet<()>,
    /// Tasks that write to the store on this host's behalf.
    agents: JoinSet<()>,
    relay: Option<Relay>,
    /// Notifies the peer server and the bypass of whether this host runs a member.
    is_member: watch::Sender<bool>,
}

/// Manages this daemon's cluster membership, if any.
///
/// The engine knows no typed IDs, so the methods that it calls take a container's full ID as text.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) settings: ClusterSettings,
    pub(crate) dir: ClusterDir,
    pub(crate) store_control: Arc<dyn StoreControl>,
    /// The path to the store, through this host's member or its relay.
    pub(crate) connector: Arc<dyn StoreConnector>,
    /// A client on that path, with unrestricted access.
    pub(crate) store: EtcdClient,
    /// Serializes membership changes.
    change_lock: tokio::sync::Mutex<()>,
    running: Mutex<Option<ClusterTasks>>,
    /// Whether the store keeps the number of Raft voters odd. See [`crate::MemberSettings::odd_voters`].
    odd_voters: Arc<AtomicBool>,
    deadlines: watch::Sender<KillDeadlines>,
    local_network: Arc<LocalNetwork>,
    proxy: LocalProxy,
    pub(crate) engine_slot: EngineSlot,
    docker_access_port: watch::Sender<Option<AccessPort>>,
    pub(crate) recovery_step: watch::Sender<recover::RecoveryStep>,
    /// Notified when a clone takes the place of its original.
    copy_kept: watch::Sender<()>,
    pub(crate) problems: problems::Problems,
    pub(crate) history: history::History,
    usage: usage::Usage,
    /// The loops that run with or without a cluster.
    observers: Mutex<JoinSet<()>>,
    this: Weak<Cluster>,
}

impl Cluster {
    /// Creates the manager in the unjoined state. `store` is an [`in_process_client`](crate::in_process_client).
    #[must_use]
    pub fn new(
        settings: ClusterSettings,
        store_control: Arc<dyn StoreControl>,
        store: EtcdClient,
        odd_voters: Arc<AtomicBool>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            dir: ClusterDir::in_data_dir(&settings.data_dir),
            proxy: LocalProxy::new(&settings.https),
            history: history::History::new(&settings),
            usage: usage::Usage::new(&settings),
            problems: problems::Problems::default(),
            observers: Mutex::default(),
            settings,
            connector: Arc::clone(&store_control) as _,
            store_control,
            store,
            change_lock: tokio::sync::Mutex::default(),
            running: Mutex::default(),
            odd_voters,
            deadlines: watch::Sender::default(),
            local_network: Arc::default(),
            engine_slot: EngineSlot::default(),
            docker_access_port: watch::Sender::default(),
            recovery_step: watch::Sender::default(),
            copy_kept: watch::Sender::default(),
            this: this.clone(),
        })
    }

    /// Stops all cluster tasks without leaving the cluster.
    pub fn stop(&self) {
        *self.lock_tasks() = None;
        self.lock_observers().abort_all();
        // The engine holds the cluster, so neither would ever be dropped.
        self.engine_slot.set(None);
    }

    /// Connects the engine, once it has started.
    pub async fn set_local_engine(&self, engine: Arc<dyn LocalEngine>) {
        self.engine_slot.set(Some(engine));
        self.start_observers();
        self.discard_unfinished_recovery();
        // The daemon may have crashed while it left a cluster.
        self.abandon_moves_if_standalone().await;
        if self.joined().is_none() {
            self.proxy.remove(&self.dir).await;
        }
    }

    fn start_observers(&self) {
        let mut observers = JoinSet::new();
        observers.spawn(boxed(problems::run(self.this.clone())));
        observers.spawn(boxed(history::run(self.this.clone())));
        observers.spawn(boxed(usage::record(self.this.clone())));
        *self.lock_observers() = observers;
    }

    fn lock_observers(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.observers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Outside a cluster, nothing else would ever remove the marks of volume moves, or the mirrors of backups.
    async fn abandon_moves_if_standalone(&self) {
        if self.joined().is_none()
            && let Some(engine) = self.engine_slot.get()
        {
            agent::backups::saver::remove_mirrors(Arc::clone(&engine));
            agent::volumes::abandon_moves(engine).await;
        }
    }

    /// Stops reporting container changes before the engine shuts down. If the containers keep running,
    /// extends the lease so that nothing fails over during an upgrade.
    pub async fn on_engine_shutdown(&self, keeps_containers: bool) {
        self.problems.stop();
        self.save_usage().await;
        self.save_history().await;
        let Some(joined) = self.joined() else { return };
        if keeps_containers {
            self.stop_agents().await;
            if !joined.identity.is_cloned_host() {
                joined.heartbeat.extend_lease().await;
            }
            return;
        }

        let will_clients_move = joined.network.announce_shutdown().await;
        if will_clients_move {
            agent::tasks::drain::drain_all(&joined.agent).await;
        }

        self.stop_agents().await;
        joined.agent.record_shutdown().await;
        self.proxy.stop().await;

        // Only now, so that a task which its hook ends is not reported as finished.
        agent::tasks::hooks::pre_stop_all(&joined.agent).await;
        if let Err(error) = crate::secrets::detach_task_files(&self.settings.run_dir) {
            tracing::warn!(%error, "cannot unmount the secrets of tasks");
        }
    }

    /// Settings for registering this host's containers in the cluster's store for service discovery. `None`
    /// outside a cluster.
    #[must_use]
    pub fn registration_settings(&self) -> Option<ClusterRegistration> {
        let joined = self.joined().filter(|joined| !joined.identity.is_cloned_host());
        joined.map(|joined| joined.registration_settings())
    }

    /// Whether a container that stopped because its host or engine went down should start again with the
    /// engine, regardless of its restart policy.
    #[must_use]
    pub fn should_resume(&self, id: &str, was_interrupted: bool, has_policy: bool) -> bool {
        self.joined().is_some_and(|joined| {
            joined
                .agent
                .should_resume(&ContainerId::new(id), was_interrupted, has_policy)
        })
    }

    /// Whether this local container is managed by the cluster.
    #[must_use]
    pub fn is_cluster_scheduled(&self, id: &str) -> bool {
        self.joined()
            .is_some_and(|joined| joined.agent.records.get(&ContainerId::new(id)).is_some())
    }

    /// Whether a container is moving between hosts, waiting to start, or has the log of a stopped service.
    #[must_use]
    pub fn is_protected_from_prune(&self, id: &str) -> bool {
        let Some(joined) = self.joined() else { return false };
        let id = ContainerId::new(id);
        joined.agent.is_moving_or_starting(&id) || joined.agent.has_owned_log(&id)
    }

    /// Whether this container is being stopped in order to move to another host.
    #[must_use]
    pub fn is_stopping_for_move(&self, id: &str) -> bool {
        self.joined()
            .is_some_and(|joined| joined.agent.is_stopping_for_move(&ContainerId::new(id)))
    }

    /// Called before a client sends a running container a signal that asks it to exit.
    pub fn note_exit_signal(&self, id: &str) {
        if let Some(joined) = self.joined() {
            joined.agent.note_exit_signal(&ContainerId::new(id));
        }
    }

    /// Called before a client's command changes a container of this host.
    ///
    /// # Errors
    /// If the container is a task that cannot take the command.
    pub fn admit_command(&self, id: &str, command: ContainerCommand, is_running: bool) -> Result<(), ClusterError> {
        let Some(joined) = self.joined() else { return Ok(()) };
        joined.agent.admit_command(&ContainerId::new(id), command, is_running)
    }

    /// The cluster's default log options, as this host has last seen them; `None` outside a cluster.
    #[must_use]
    pub fn log_options(&self) -> Option<LogOptions> {
        let view = self.joined()?.store.snapshot();
        let options = if view.is_synced {
            view.log_options.as_deref().cloned()
        } else {
            crate::agent::last_known::LastKnown::read(&self.dir).map(|known| known.log_options)
        };
        Some(options.unwrap_or_default())
    }

    /// Called when an admitted restart has succeeded or failed.
    pub fn finish_restart(&self, id: &str) {
        if let Some(joined) = self.joined() {
            joined.agent.finish_restart(&ContainerId::new(id));
        }
    }

    /// Notifies this host's cluster agent that a container's settings or state changed.
    pub fn on_container_changed(&self, id: &str) {
        if let Some(joined) = self.joined() {
            joined.agent.events.mark_container_changed(&ContainerId::new(id));
        }
    }

    /// Removes the secrets and configs of a container that has stayed behind after a leave. The agent removes those of
    /// its own containers, which it may also create again.
    pub fn on_container_removed(&self, id: &str) {
        if self.is_cluster_scheduled(id) || self.is_task(id) {
            return;
        }
        if let Err(error) = crate::secrets::remove_container_files(&self.settings.run_dir, id) {
            tracing::warn!(container = id, %error, "cannot remove a container's secrets and configs");
        }
    }

    /// Called once the engine has started a container that `delay_start` held back, or has decided not to start it.
    pub fn on_start_decided(&self, id: &str) {
        if let Some(joined) = self.joined() {
            joined.agent.on_start_decided(&ContainerId::new(id));
        }
    }

    /// The time, measured from boot, at which a container must be killed unless this host renews its lease.
    /// Applies to containers that must never run on two hosts at once.
    #[must_use]
    pub fn fencing_deadline(&self, id: &str) -> Option<Duration> {
        self.joined()?.agent.container_kill_deadline(&ContainerId::new(id))
    }

    /// Subscribes to the kill deadlines of containers that must never run on two hosts at once. They are
    /// extended on each lease renewal; the map is empty after the host leaves the cluster.
    #[must_use]
    pub fn watch_fencing_deadlines(&self) -> watch::Receiver<BTreeMap<String, Duration>> {
        self.deadlines.subscribe()
    }

    /// Resumes cluster membership after a daemon restart, either normally or as a [clone of another
    /// host](is_cloned_host). The caller must already have started the local store in the role saved for this
    /// host.
    ///
    /// # Errors
    /// Fails if a port is in use or a file is missing.
    pub async fn resume(&self, own: LocalHostConfig, is_duplicate: bool) -> Result<(), ClusterError> {
        let _guard = self.change_lock.lock().await;
        if self.settings.new_peer_port() != own.peer_port {
            tracing::warn!(
                port = own.peer_port,
                "this host keeps its peer port. For another --listen-peer: {}",
                remedies::leave_and_join().text()
            );
        }
        if is_duplicate {
            return self.start(own, None).await;
        }
        self.resume_as_original(own).await
    }

    /// Starts the tasks of a host that is no clone, once it follows any quorum that was restored while it was off. The
    /// caller holds `change_lock`.
    async fn resume_as_original(&self, mut own: LocalHostConfig) -> Result<(), ClusterError> {
        self.follow_at_start(&mut own).await?;
        let listener = bind_cluster_port(&own).await?;
        self.start(own, Some(listener)).await
    }

    fn lock_tasks(&self) -> MutexGuard<'_, Option<ClusterTasks>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn joined(&self) -> Option<Arc<JoinedHost>> {
        self.lock_tasks().as_ref().map(|running| Arc::clone(&running.joined))
    }

    /// The cluster's store, or this host's own while it is in no cluster.
    pub(crate) fn current_store(&self) -> EtcdClient {
        self.joined()
            .map_or_else(|| self.store.clone(), |joined| joined.store.client.clone())
    }

    /// Resolves an image name across the cluster, preferably to an image of this host's architecture, and copies
    /// that to this host. `None` if no host has it.
    ///
    /// # Errors
    /// Fails if the image cannot be copied.
    pub async fn fetch_image(&self, name: &str) -> Result<Option<BaseImage>, ClusterError> {
        match self.joined() {
            Some(joined) => joined.router.fetch_image(name).await,
            None => Ok(None),
        }
    }

    /// The host's id; none without a cluster.
    #[must_use]
    pub fn host_id(&self) -> Option<HostId> {
        self.joined().map(|joined| joined.identity.id.clone())
    }

    /// Starts the loops that write to the store on this host's behalf. Dropping the result stops them.
    fn start_agents(&self, joined: &Arc<JoinedHost>) -> JoinSet<()> {
        let mut agents = JoinSet::new();
        // A clone runs from a copy of another host's disk. It shares that host's ID, so it must never write.
        if joined.identity.is_cloned_host() {
            return agents;
        }

        // The host's lease, and its reports about itself.
        agents.spawn(boxed(Arc::clone(&joined.heartbeat).run()));
        let registrations = Arc::clone(&self.problems.registrations);
        agents.spawn(boxed(Arc::clone(&joined.heartbeat).confirm_quorum_to(registrations)));
        agents.spawn(boxed(agent::events::watch_engine_events(Arc::clone(&joined.agent))));
        agents.spawn(boxed(report_status(
            joined.heartbeat.client.clone(),
            Arc::clone(&joined.agent),
            Arc::clone(&joined.monitor),
        )));
        agents.spawn(boxed(
            Arc::clone(&joined.monitor).track_moves(joined.heartbeat.renewed.subscribe()),
        ));
        agents.spawn(boxed(report_faults(
            Arc::clone(&joined.agent),
            Arc::clone(&self.store_control),
            joined.promotion.subscribe(),
            joined.wrong_clocks.subscribe(),
        )));
        agents.spawn(boxed(clocks::watch(Arc::clone(joined))));

        // The containers, tasks and volumes that are placed here, and their backups.
        agents.spawn(boxed(agent::run(Arc::clone(&joined.agent))));
        agents.spawn(boxed(agent::tasks::run(
            Arc::clone(&joined.agent),
            Arc::clone(&joined.network),
        )));
        agents.spawn(boxed(agent::volumes::restorer::run(Arc::clone(&joined.agent))));
        agents.spawn(boxed(agent::volumes::run(Arc::clone(&joined.agent))));
        agents.spawn(boxed(agent::slot_volumes::forget_unconfirmed(Arc::clone(
            &joined.agent,
        ))));
        agents.spawn(boxed(agent::old_images::run(Arc::clone(&joined.agent))));
        agents.spawn(boxed(agent::backups::repository::maintain(Arc::clone(&joined.agent))));
        agents.spawn(boxed(agent::backups::saver::run(Arc::clone(&joined.agent))));
        agents.spawn(boxed(agent::last_known::run(Arc::clone(&joined.agent))));
        agents.spawn(boxed(agent::service_events::run(Arc::clone(&joined.agent))));

        // Any host can take over the scheduling (ADR 19).
        agents.spawn(boxed(crate::schedule::run(
            Arc::clone(&joined.identity),
            Arc::clone(&joined.store),
        )));
        agents.spawn(boxed(alerts::run(self.this.clone(), Arc::clone(joined))));
        agents.spawn(boxed(history::follow(self.this.clone(), Arc::clone(joined))));

        agents.spawn(boxed(crate::membership::announce_member::run(
            Arc::clone(&joined.identity),
            Arc::clone(&joined.store),
            joined.transport.background(),
        )));

        // The cluster network and the HTTPS proxy.
        let agent_state = Arc::clone(&joined.agent);
        let is_view_current = move || agent_state.current_view().is_some();
        agents.spawn(boxed(
            Arc::clone(&joined.network).run(is_view_current, joined.transport.background()),
        ));
        agents.spawn(boxed(agent::tasks::endpoints::expire_held_addresses(Arc::clone(
            &joined.agent,
        ))));
        agents.spawn(boxed(Arc::clone(&joined.https).run()));

        // The host's own membership.
        agents.spawn(boxed(network::watch_removal(Arc::clone(joined))));
        agents.spawn(boxed(silence::log_causes(Arc::clone(joined))));
        agents.spawn(boxed(superseded::run(self.this.clone(), Arc::clone(joined))));
        agents.spawn(boxed(maintenance::run(self.this.clone(), Arc::clone(joined))));

        agents
    }

    async fn stop_agents(&self) {
        let agents = self
            .lock_tasks()
            .as_mut()
            .map(|running| std::mem::take(&mut running.agents));
        agents.unwrap_or_default().shutdown().await;
    }

    /// Starts all cluster tasks for the host with the configuration `own`, and so makes [`Self::joined`] return it.
    ///
    /// Without a `listener` for peers, the host starts as a clone: it runs from a copy of another host's disk, and only
    /// watches the cluster state.
    async fn start(&self, own: LocalHostConfig, listener: Option<TcpListener>) -> Result<(), ClusterError> {
        let transport = Arc::new(PeerTransport::open(self.dir.clone())?);
        let closes_connections = false;
        self.store_control
            .set_accepted_secrets(own.accepted_keys(), closes_connections);
        let secret_header = Arc::new(RwLock::new(encode_secret_header(&own.key)?));
        let upstreams = Arc::new(Upstreams::new(
            Arc::clone(&transport),
            own.peers.clone(),
            Arc::clone(&secret_header),
            self.store_control.web_pages()?,
        )?);

        // A host without a running store member reaches the store through a relay to the members. That includes a
        // host whose member was not started because its data is missing.
        let has_member = own.is_member && !self.store_control.is_data_missing();
        let is_clone = listener.is_none();
        let (relay, client) = if is_clone {
            duplicate::start_private_relay(&own, &upstreams)
        } else if has_member {
            (None, self.store.clone())
        } else {
            (Some(self.open_relay(&upstreams).await?), self.store.clone())
        };
        let client = client.with_shared_header(HeaderName::from_static(HOSTS_KEY), secret_header);

        let (store, watch_task) = ClusterStore::new(client);
        let is_member = watch::Sender::new(has_member);
        let joined = Arc::new(self.build_joined_host(own, store, transport, upstreams)?);
        let socket = self.store_control.open_socket().await?;

        let mut tasks = JoinSet::new();
        tasks.spawn(boxed(watch_task));
        match listener {
            Some(listener) => {
                let server = PeerServer {
                    agent: Arc::clone(&joined.agent),
                    identity: Arc::clone(&joined.identity),
                    store: Arc::clone(&joined.store),
                    transport: Arc::clone(&joined.transport),
                    upstreams: Arc::clone(&joined.upstreams),
                    rotation: Arc::clone(&joined.rotation),
                    engine: self.settings.engine.clone(),
                    is_member: is_member.subscribe(),
                    connector: Arc::clone(&self.connector),
                };
                tasks.spawn(boxed(Arc::new(server).serve(listener)));
                tasks.spawn(boxed(self.serve_access_ports(&joined)));
                tasks.spawn(boxed(crate::membership::bypass::run(
                    Arc::clone(&self.store_control),
                    Arc::clone(&joined.upstreams),
                    is_member.subscribe(),
                )));
            }
            None => joined.identity.mark_as_cloned_host(),
        }
        tasks.spawn(boxed(keep_connections_warm(Arc::clone(&joined.engines))));
        tasks.spawn(boxed(Arc::clone(&joined.router).serve(socket)));

        // Under the lock, so that the next list is the cluster's.
        let mut running = self.lock_tasks();
        self.problems.void();
        let agents = self.start_agents(&joined);
        *running = Some(ClusterTasks {
            joined,
            _tasks: tasks,
            agents,
            relay,
            is_member,
        });
        Ok(())
    }

    fn host_attributes(&self, own: &LocalHostConfig) -> HostAttributes {
        HostAttributes {
            version: self.settings.version.clone(),
            labels: self.settings.labels.clone(),
            facts: self.settings.attributes(own),
        }
    }

    fn build_network(
        &self,
        agent: &AgentState,
        keys: &Arc<SecretKeys>,
        outbound: &Arc<Outbound>,
    ) -> (Arc<NetworkAgent>, Arc<HttpsAgent>) {
        let network = Arc::new(NetworkAgent::new(
            Arc::clone(&agent.identity),
            Arc::clone(&agent.store),
            Arc::clone(&self.local_network),
            agent.tasks.endpoints.subscribe(),
        ));
        let https = Arc::new(HttpsAgent::new(
            Arc::clone(&agent.identity),
            Arc::clone(&agent.store),
            Arc::clone(keys),
            Arc::clone(&network),
            Arc::clone(outbound),
            self.proxy.clone(),
        ));
        (network, https)
    }

    /// Creates the components of a joined host and connects them, without starting their loops.
    fn build_joined_host(
        &self,
        own: LocalHostConfig,
        store: ClusterStore,
        transport: Arc<PeerTransport>,
        upstreams: Arc<Upstreams>,
    ) -> Result<JoinedHost, ClusterError> {
        if let Err(error) = former_ids::note_start(&self.settings.data_dir, &own) {
            tracing::warn!(reason = %error, "cannot save the host's ID for a later join");
        }

        let attributes = self.host_attributes(&own);
        let identity = Arc::new(Identity::new(own, self.dir.clone(), attributes)?);
        let store = Arc::new(store);
        let engines = Arc::new(Engines::new(
            &identity.id,
            self.settings.engine.clone(),
            Arc::clone(&transport),
            store.view.clone(),
        ));
        let secret_keys = Arc::new(SecretKeys::new(
            Arc::clone(&identity),
            Arc::clone(&store),
            Arc::clone(&transport),
        ));

        let agent = Arc::new(AgentState::new(
            Arc::clone(&identity),
            Arc::clone(&store),
            Arc::clone(&engines),
            self.engine_slot.clone(),
            self.deadlines.clone(),
            TaskFiles::new(
                &self.settings.run_dir,
                Arc::clone(&secret_keys),
                self.engine_slot.clone(),
            ),
        )?);
        let outbound = Arc::new(Outbound::new(&identity.id, Arc::clone(&transport), store.view.clone()));
        let (network, https) = self.build_network(&agent, &secret_keys, &outbound);
        let heartbeat = Arc::new(Heartbeat::new(Arc::clone(&agent), Arc::clone(&upstreams)));

        Ok(JoinedHost {
            rotation: Arc::new(Rotation {
                identity: Arc::clone(&identity),
                store: Arc::clone(&store),
                transport: Arc::clone(&transport),
                store_control: Arc::clone(&self.store_control),
                header: Arc::clone(&upstreams.hosts_key),
                revoked: watch::Sender::default(),
            }),
            promotion: watch::Sender::new(None),
            awaited_epoch: watch::Sender::new(None),
            monitor: Arc::new(Monitor::new(
                Arc::clone(&agent),
                self.settings.data_dir.clone(),
                self.settings.services.clone(),
                self.settings.metrics_address,
            )),
            wrong_clocks: watch::Sender::default(),
            cached_hosts: reach::ProbeCache::default(),
            cached_hosts_of_background: reach::ProbeCache::default(),
            access: watch::Sender::default(),
            router: Arc::new(Router::new(Arc::clone(&agent), Arc::clone(&network))),
            network,
            https,
            identity,
            store,
            transport,
            engines,
            outbound,
            heartbeat,
            secret_keys,
            agent,
            upstreams,
        })
    }
}

/// Binds the cluster port that other hosts connect to.
async fn bind_cluster_port(own: &LocalHostConfig) -> Result<TcpListener, ClusterError> {
    let address = own.listen;
    crate::transport::relay::bind(address).await.map_err(|error| {
        ClusterError::internal(
            &format!("listening for other hosts on {address} (--listen-addr names another address)"),
            &error,
        )
    })
}

//! Engine startup and shutdown.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::thread::JoinHandle;

use berth_exec::{AdoptedContainer, BridgeConfig, HostConfig, KeeperEvent, Launcher};
use berth_futures::boxed;
use berth_images::{ImageError, ImageStore, UnpackThrottle};
use berth_plan::{HostFeatures, IdMap};
use berth_registry::Registries;
use berth_wire::network::EngineNetwork;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::host::actions::cluster_network::ClusterHost;
use crate::host::actions::{self, Actions, InitProgram, PortAllocator, SharedHostState};
use crate::host::claims::EngineDirectoryLocks;
use crate::host::directories::Directories;
use crate::host::dns::{ContainerAddresses, Resolvers};
use crate::host::freezes::Freezes;
use crate::host::keys_sockets::KeysSockets;
use crate::host::logs::KeptLogs;
use crate::host::memory_kills::MemoryKills;
use crate::host::meter::Meter;
use crate::host::reconcile;
use crate::host::relays::PortProxies;
use crate::host::rootfs_locks::RootfsLocks;
use crate::host::roots::RootfsMounts;
use crate::host::service_links::ServiceLinks;
use crate::host::start_priority::StartTracker;
use crate::host::users;
use crate::host::volumes::Volumes;
use crate::model::config::EngineConfig;
use crate::model::error::EngineError;
use crate::model::execs::Execs;
use crate::model::inputs::{Input, LifecycleOperation};
use crate::model::log_defaults::LogDefaults;
use crate::model::networks::{Network, Networks};
use crate::model::registration::{LastRegistrationWrite, RegistrationAckChannel, Registrations};
use crate::model::subnet::Subnet;
use crate::service::boot;
use crate::service::cluster_network::NetworkHandle;
use crate::service::engine_handle::EngineHandle;
use crate::service::engine_id::load_or_create_id;
use crate::service::event_loop::{DnsState, EventLoop, OverlayState, PendingReplies, RegistrationTracker};
use crate::service::events::Events;
use crate::service::handle::{Handle, INPUT_QUEUE_CAPACITY};
use crate::service::log_rotation;
use crate::service::records::Records;
use crate::service::recover::{RecoveredEngineState, recover};
use crate::service::restore::restore_lost_records;
use crate::service::startup_claims::{ReservedHostResources, containers_dir};

/// The built-in image's name.
const BUILTIN_IMAGE_NAME: &str = "berth/hello:latest";

/// What happens to running containers when the engine stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownMode {
    /// Containers keep running, and the next engine on the same directories adopts them.
    KeepContainers,
    /// Containers are stopped, and the bridge, nftables table and cgroups are removed.
    StopAndTeardown,
}

/// A running engine. Dropping it without [`Engine::shutdown`] leaves containers running, as a crash does.
#[derive(Debug)]
pub struct Engine {
    handle: EngineHandle,
    registrations: watch::Receiver<Registrations>,
    confirmed: Arc<watch::Sender<LastRegistrationWrite>>,
    event_loop: JoinHandle<()>,
    /// Keeps other engines out of this one's directories until it is dropped.
    _directory_locks: Arc<EngineDirectoryLocks>,
    /// Periodic work, which ends when this is dropped.
    _background: JoinSet<()>,
}

/// The engine's components, as built by the blocking phase of startup.
struct PreparedEngine {
    event_loop: EventLoop,
    actions: Actions,
    host_info: Arc<HostFeatures>,
    events: Arc<Events>,
    registrations: watch::Receiver<Registrations>,
    confirmed: Arc<watch::Sender<LastRegistrationWrite>>,
    to_remove: Vec<String>,
    /// The containers to start because of their restart policy.
    due: Vec<String>,
    claims: Arc<EngineDirectoryLocks>,
    id: String,
}

impl Engine {
    /// Starts an engine: locks its directories and adopts running containers.
    ///
    /// # Errors
    /// If a resource is missing, in use or unreadable. The error names it, and nothing is left running.
    pub async fn start(mut config: EngineConfig) -> Result<Self, EngineError> {
        config.check()?;
        config.data_dir = users::data_dir(&config);

        let (inputs, queue) = mpsc::channel(INPUT_QUEUE_CAPACITY);
        let weak = inputs.downgrade();
        let runtime = tokio::runtime::Handle::current();
        let settings = config.clone();
        let prepared = berth_futures::spawn_blocking(move || {
            let mut prepared = prepare_engine(&settings, runtime, weak)?;
            let is_from_disk = true;
            prepared.event_loop.sync_cluster_network(is_from_disk);
            // Publish the registrations before anything subscribes: an initially empty list would remove the
            // already running containers from service discovery.
            prepared.event_loop.publish_registrations();
            Ok::<_, EngineError>(prepared)
        });
        let prepared = prepared.await.map_err(|_| EngineError::Stopped)??;

        let handle = Handle::new(inputs, Arc::clone(&prepared.host_info));
        let event_loop = prepared.event_loop;
        let event_loop = std::thread::Builder::new()
            .name("engine-loop".to_owned())
            .spawn(move || event_loop.run(queue))
            .map_err(EngineError::Thread)?;

        prepared.actions.delete_leftover_volumes();
        prepared.actions.enable_layer_gc();
        prepared.actions.spawn_deadline_forwarder();
        berth_futures::spawn(force_remove_containers(handle.clone(), prepared.to_remove));
        berth_futures::spawn(boot::start_all(handle.clone(), prepared.due, prepared.actions.clone()));

        let logs_dir = containers_dir(&config);
        let handle = EngineHandle::new(
            handle,
            prepared.actions,
            prepared.events,
            (config.data_dir.into(), prepared.id.into()),
            Registries::new(config.registries),
        );
        berth_futures::spawn(remove_outdated_builtins(handle.clone()));
        let mut background = JoinSet::new();
        background.spawn(boxed(handle.clone().expire_copies()));
        background.spawn(boxed(handle.actions.clone().maintain_memory_kills()));
        background.spawn(boxed(Arc::clone(&handle.actions.shared.kept_logs).maintain()));
        background.spawn(boxed(handle.clone().maintain_log_reserve(logs_dir)));

        Ok(Self {
            handle,
            registrations: prepared.registrations,
            confirmed: prepared.confirmed,
            event_loop,
            _directory_locks: prepared.claims,
            _background: background,
        })
    }

    /// The handle for all engine operations.
    #[must_use]
    pub fn handle(&self) -> &EngineHandle {
        &self.handle
    }

    /// Subscribes to the service discovery registrations of all running and restarting containers that have ports.
    #[must_use]
    pub fn registrations(&self) -> watch::Receiver<Registrations> {
        self.registrations.clone()
    }

    /// A live map from IP address to container.
    #[must_use]
    pub fn container_addresses(&self) -> ContainerAddresses {
        self.handle.actions.shared.resolvers.container_addresses()
    }

    /// The handle through which the cluster applies its network. Its calls fail once the engine has stopped.
    #[must_use]
    pub fn cluster_network(&self) -> Arc<dyn EngineNetwork> {
        Arc::new(NetworkHandle(Arc::downgrade(&self.handle.actions.shared)))
    }

    /// The channel that notifies the engine when its service registrations have been written to the store.
    #[must_use]
    pub fn registration_ack_channel(&self) -> RegistrationAckChannel {
        RegistrationAckChannel(Arc::clone(&self.confirmed))
    }

    /// Stops accepting changes and, depending on `mode`, stops the containers. Clients waiting on them still
    /// see the exits.
    pub async fn close(self, mode: ShutdownMode) -> ClosedEngine {
        let busy = self.handle.handle.begin_shutdown().await.unwrap_or_default();
        if mode == ShutdownMode::StopAndTeardown {
            stop_containers(&self.handle.handle, &busy).await;
        }
        // A host without containers still forwards the clients of ingress ports and HTTPS routes.
        let shared = &self.handle.actions.shared;
        let network = shared.cluster.current().network;
        let has_ingress = network.is_some_and(|network| !network.mesh.is_empty()) || shared.launcher.has_proxy();
        let in_use = !busy.is_empty() || has_ingress || self.handle.running_orphan().await.is_some();
        ClosedEngine {
            teardown: mode == ShutdownMode::StopAndTeardown || !in_use,
            engine: self,
        }
    }

    /// Stops the engine. Without a running container, ingress port or route, everything is torn down in either mode.
    ///
    /// # Errors
    /// If host resources cannot be removed.
    pub async fn shutdown(self, mode: ShutdownMode) -> Result<(), EngineError> {
        self.close(mode).await.finish().await
    }
}

/// An engine that is shutting down and serves only reads.
#[derive(Debug)]
pub struct ClosedEngine {
    engine: Engine,
    teardown: bool,
}

impl ClosedEngine {
    /// Completes the shutdown. If no container is running, all host resources are removed.
    ///
    /// # Errors
    /// If host resources cannot be removed.
    pub async fn finish(self) -> Result<(), EngineError> {
        let Engine { handle, event_loop, .. } = self.engine;
        if !self.teardown {
            handle.actions.stop_accepting_lookups();
        }
        let containers = handle.handle.list().await.unwrap_or_default();
        handle.handle.halt().await;
        drop(berth_futures::spawn_blocking(move || event_loop.join()).await);
        let result = berth_futures::spawn_blocking(move || handle.actions.shutdown(self.teardown, &containers)).await;
        result.map_err(|_| EngineError::Stopped)?.map_err(EngineError::Host)
    }
}

async fn stop_containers(handle: &Handle, ids: &[String]) {
    let stops = ids.iter().map(|id| async move {
        if let Err(error) = handle
            .apply_lifecycle_operation(
                id,
                LifecycleOperation::Stop {
                    signal: None,
                    grace: None,
                },
            )
            .await
        {
            tracing::warn!(container = id, %error, "container was not stopped");
        }
    });
    futures_util::future::join_all(stops).await;
}

async fn remove_outdated_builtins(handle: EngineHandle) {
    if let Err(error) = handle.images().remove_outdated_builtins().await {
        tracing::warn!(%error, "an outdated built-in image was not removed");
    }
}

async fn force_remove_containers(handle: Handle, ids: Vec<String>) {
    for id in ids {
        let removal = LifecycleOperation::Remove {
            force: true,
            volumes: false,
        };
        if let Err(error) = handle.apply_lifecycle_operation(&id, removal).await {
            tracing::warn!(container = id, %error, "container was not removed");
        }
    }
}

/// Opens the image store and registers the built-in image. Layer unpacking pauses while containers are starting.
fn open_images(config: &EngineConfig, starts: &Arc<StartTracker>) -> Result<ImageStore, ImageError> {
    let pauses: Arc<dyn UnpackThrottle> = Arc::<StartTracker>::clone(starts);
    let images = ImageStore::open(&config.data_dir.join("images"))?.with_throttle(pauses);
    let stub = berth_test_hooks::HOOKS.builtin_program.as_ref();
    images.with_builtin(stub.unwrap_or(&config.executable), BUILTIN_IMAGE_NAME)
}

fn load_apparmor_profile() {
    if let Err(error) = berth_exec::load_default_profile() {
        tracing::warn!(%error, "containers run without an AppArmor profile, or with an older one");
    }
}

/// The blocking phase of startup: claims the host's resources, opens the stores and adopts what the previous engine
/// left.
fn prepare_engine(
    config: &EngineConfig,
    runtime: tokio::runtime::Handle,
    inputs: mpsc::WeakSender<Input>,
) -> Result<PreparedEngine, EngineError> {
    let claimed = ReservedHostResources::acquire(config)?;
    let subnet = claimed.subnet;
    let starts = Arc::new(StartTracker::default());
    let rotation = log_rotation::load_or_decide(&config.data_dir, &containers_dir(config));
    load_apparmor_profile();
    let (host_info, users) = users::probe_host(config)?;

    let mut records = Records::open(&config.data_dir)?;
    let images = open_images(config, &starts).map_err(EngineError::Images)?;
    let volumes = Volumes::open(&config.data_dir.join("volumes"))?
        .with_owner(config.users.map(IdMap::root_host_ids))
        .with_notes(&config.data_dir.join("data-notes.json"))
        .with_gate(config.gate.clone());

    let recorded = records.load_networks()?;
    let cluster = ClusterHost::open(config, &claimed.keeper_dir, &recorded);
    let (launcher, adopted, claims) = open_launcher(config, claimed, &cluster, &recorded, inputs.clone())?;

    let actions = Actions {
        shared: Arc::new(SharedHostState {
            launcher,
            cluster,
            gate: config.gate.clone(),
            with_deadline: std::sync::Mutex::default(),
            images,
            users,
            volumes,
            freezes: Freezes::default(),
            rootfs_locks: RootfsLocks::default(),
            roots: RootfsMounts::default(),
            starts,
            init: InitProgram::new(config.executable.clone(), config.data_dir.join("init")),
            facts: host_info,
            resolvers: Resolvers::new(runtime.clone(), config.names.clone()),
            port_proxies: PortProxies::new(runtime.clone()),
            service_links: ServiceLinks::new(runtime.clone(), config.services.clone()),
            keys: KeysSockets::new(runtime.clone(), inputs.clone(), config.keys.clone()),
            ports: PortAllocator::default(),
            runtime,
            inputs,
            directories: Directories::new(containers_dir(config)),
            bridge: config.bridge.clone(),
            host: subnet.gateway(),
            cgroup_parent: config.cgroup_parent.clone(),
            mtu: config.mtu,
            logs: LogDefaults {
                host: config.log.clone(),
                rotates: rotation.is_on,
            },
            kept_logs: Arc::new(KeptLogs::open(&config.data_dir)),
            memory_kills: MemoryKills::open(&config.data_dir),
            meter: Meter::default(),
            orphans: std::sync::OnceLock::new(),
        }),
    };
    if let Some(warning) = actions.shared.log_warning()
        && rotation.is_new
    {
        tracing::warn!("{}", warning.text());
    }

    let (networks, recovered) = recover_previous_state(config, subnet, &mut records, &recorded, adopted, &actions)?;
    reconcile::spawn(&actions.shared, &claims).map_err(EngineError::Thread)?;
    Ok(assemble_engine(config, actions, records, networks, recovered, claims))
}

/// Builds the event loop and its channels from the recovered state.
fn assemble_engine(
    config: &EngineConfig,
    actions: Actions,
    records: Records,
    networks: Networks,
    recovered: RecoveredEngineState,
    claims: Arc<EngineDirectoryLocks>,
) -> PreparedEngine {
    let events = Arc::new(Events::default());
    let (registrations, published) = watch::channel(Arc::default());
    let confirmed = Arc::new(watch::Sender::new(None));
    let event_loop = EventLoop {
        containers: recovered.containers.into(),
        names: recovered.names,
        execs: Execs::default(),
        networks,
        records,
        actions: actions.clone(),
        events: Arc::clone(&events),
        registrations,
        confirmed: confirmed.subscribe(),
        lifecycle_replies: HashMap::new(),
        pending_replies: PendingReplies::default(),
        last_ticket: 0,
        closed: false,
        dns_state: DnsState::default(),
        overlays: OverlayState::default(),
        registration_tracker: RegistrationTracker::default(),
        records_due: false,
        unsaved_kills: BTreeSet::new(),
    };

    PreparedEngine {
        event_loop,
        host_info: Arc::clone(&actions.shared.facts),
        actions,
        events,
        registrations: published,
        confirmed,
        to_remove: recovered.to_remove,
        due: recovered.due,
        claims,
        id: load_or_create_id(&config.data_dir),
    }
}

/// Restores networks and adopts running containers from the previous engine. The launcher has already
/// restored the networks in `restored`.
fn recover_previous_state(
    config: &EngineConfig,
    subnet: Subnet,
    records: &mut Records,
    restored: &[Network],
    adopted: Vec<AdoptedContainer>,
    actions: &Actions,
) -> Result<(Networks, RecoveredEngineState), EngineError> {
    restore_lost_records(records, &actions.shared.directories, &adopted);
    let recorded = records.load_networks()?;
    for network in recorded.iter().filter(|network| !restored.contains(network)) {
        actions.restore_network(network);
    }
    actions.shared.cluster.restore(&actions.shared, &recorded);
    let default_bridge = Network::default_bridge(subnet, &config.bridge);
    actions.start_bridge_resolver(&default_bridge);
    let mut networks = Networks::new(default_bridge, recorded).with_pools(&config.address_pools);
    let recovered = recover(records, adopted, actions, &mut networks)?;
    // Restore bridges and nftables rules that were removed while no engine was running.
    actions.shared.launcher.repair_networks();
    Ok((networks, recovered))
}

/// Opens the launcher with all networks at once: a table without some of them would drop their traffic.
fn open_launcher(
    config: &EngineConfig,
    claimed: ReservedHostResources,
    cluster: &ClusterHost,
    recorded: &[Network],
    inputs: mpsc::WeakSender<Input>,
) -> Result<(Launcher, Vec<AdoptedContainer>, Arc<EngineDirectoryLocks>), EngineError> {
    let ReservedHostResources {
        claims,
        subnet,
        resources,
        lost_keeper,
        keeper_dir,
        startup_lock,
    } = claimed;

    let host = HostConfig {
        run_dir: keeper_dir,
        executable: config.executable.clone(),
        bridge: BridgeConfig {
            name: config.bridge.clone(),
            address: subnet.gateway(),
            prefix_len: subnet.prefix_len,
            mtu: config.mtu,
        },
        table: config.table.clone(),
        cluster: cluster.initial_rules(),
        networks: recorded
            .iter()
            .map(|network| actions::host_network_config(network, config.mtu))
            .collect(),
        cgroup_parent: config.cgroup_parent.clone(),
    };

    let on_report = move |report: KeeperEvent| {
        let KeeperEvent::Exited { id, exit } = report;
        if let Some(inputs) = inputs.upgrade() {
            // If the event loop's queue is full, this blocks further reports from the keeper,
            // so no exit is lost.
            drop(inputs.blocking_send(Input::Exited {
                id,
                exit: actions::convert_exit_status(&exit),
            }));
        }
    };

    let (launcher, adopted) = Launcher::open(host, lost_keeper, on_report).map_err(EngineError::Host)?;
    claims.record_ownership(&config.data_dir, &resources, &adopted)?;
    // The next engine may start now, since it can see which resources this one has.
    drop(startup_lock);
    Ok((launcher, adopted, Arc::new(claims)))
}

//! The store of `berth serve` and its optional cluster membership.

pub(crate) mod alone;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::{Context, bail};
use berth_access::StoreConnector;
use berth_cluster::{
    Api, BaseImage, ClientPorts, Cluster, ClusterRegistration, ClusterSettings, HttpsConfig, StoreControl, StoreRole,
};
use berth_docker_api::{AccessPortWatch, ApiConfig, ClusterBackend, ClusterRequest, ClusterResponse};
use berth_engine::{
    ClusterHooks, ContainerHooks, DataHooks, Engine, FetchedImage, ImageSource, Owner, Owners, OwnersFuture,
    PruneHooks, SharedImage, StartDecision, StartHooks,
};
use berth_node::{HostInfoFuture, HostInfoHandler, NodeConfig};
use berth_sdk::EtcdClient;
use berth_services::registrations::SharedServiceCache;
use berth_wire::data::{Evidence, Standing};
use berth_wire::grants::Projects;
use berth_wire::log_options::LogOptions;
use berth_wire::message;
use berth_wire::message::{Fragment, Message, MessageError, Remedy};
use berth_wire::network::ClusterNetwork;
use berth_wire::task_commands::ContainerCommand;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::announcer_manager::AnnouncerManager;
use crate::container_keys;
use crate::local_engine::InProcessEngine;
use crate::process_store::InProcessStore;
use crate::project_sockets::ProjectSockets;
use crate::settings::{HostSettings, StoreSettings};
use crate::version::{COMMIT, COMMIT_ATTRIBUTE, VERSION};
use berth_services::announce::{hostname, services_directory};

/// Names the store in errors if it has no address without TLS.
const DEFAULT_CLIENT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 2379);

/// The engine's data directory, within the host's.
pub(crate) const ENGINE_DIRECTORY: &str = "engine";

/// A host's store, either standalone or part of a cluster.
#[derive(Debug)]
pub(crate) struct HostStore {
    process_store: Arc<InProcessStore>,
    cluster: Arc<Cluster>,
    pub(crate) project_sockets: Arc<ProjectSockets>,
    /// A client with unrestricted access, which bypasses the client port on members and gateways alike.
    pub(crate) client: EtcdClient,
}

impl HostStore {
    /// Starts the store in the role (standalone, cluster member or proxy) that this host had when it last ran.
    pub(crate) async fn start(host: &HostSettings, store: StoreSettings, api: &ApiConfig) -> anyhow::Result<Self> {
        reject_store_directory(&host.data_dir, &store.data_dir)?;
        let metrics = bind_metrics(host.metrics_address).await?;

        // Nothing has been written so far, so after this error the release that ran before still starts.
        let host_config = berth_cluster::read_host_config(&host.data_dir)?;
        if let Some(config) = &host_config {
            let network_peers = || berth_engine::saved_network_peers(&host.data_dir.join(ENGINE_DIRECTORY));
            berth_cluster::check_running_peers(&host.data_dir, config, network_peers).await?;
        }

        let odd_voters = Arc::new(AtomicBool::new(true));
        let is_duplicate = match &host_config {
            Some(config) => berth_cluster::is_cloned_host(&host.data_dir, config).await,
            None => false,
        };
        let role = match &host_config {
            None => StoreRole::Standalone,
            Some(_) if is_duplicate => StoreRole::Stopped,
            Some(config) => berth_cluster::startup_store_role(&host.data_dir, config, &odd_voters),
        };

        let socket = (
            api.socket.with_file_name(berth_wire::cluster::SOCKET),
            api.socket_group.clone(),
        );
        let pages = Arc::new(ClusterWebUiPages::default());
        let host_pages = Arc::clone(&pages) as Arc<dyn HostInfoHandler>;
        let local_users = container_keys::local_users(api)?;
        let process_store = Arc::new(InProcessStore::new(store, socket, local_users, host_pages));
        process_store.start(role).await?;

        let address = process_store
            .addresses()
            .first()
            .copied()
            .unwrap_or(DEFAULT_CLIENT_ADDRESS);
        let client = berth_cluster::in_process_client(Arc::clone(&process_store) as _, address);

        let settings = cluster_settings(host, &process_store.standalone_config()?, api, metrics.as_ref()).await?;
        let store = Arc::clone(&process_store) as Arc<dyn StoreControl>;
        let cluster = Cluster::new(settings, store, client.clone(), odd_voters);
        // The store had to start first, so its web UI gets the cluster only now.
        drop(pages.0.set(Arc::downgrade(&cluster)));
        if let Some(config) = host_config {
            cluster.resume(config, is_duplicate).await?;
        }
        if let Some(listener) = metrics {
            berth_futures::spawn(Arc::clone(&cluster).serve_metrics(listener));
        }

        Ok(Self {
            process_store,
            project_sockets: Arc::new(ProjectSockets::new(Arc::clone(&cluster), api)),
            cluster,
            client,
        })
    }

    /// The sites and host names that the store's port accepts.
    pub(crate) fn web_pages(&self) -> anyhow::Result<berth_access::WebPages> {
        Ok(self.process_store.standalone_config()?.web_pages())
    }

    /// The path to the store for other callers.
    pub(crate) fn connector(&self) -> Arc<dyn StoreConnector> {
        Arc::clone(&self.process_store) as _
    }

    /// See [`Cluster::wait_for_routes`].
    pub(crate) fn wait_for_routes(&self) -> impl Future<Output = ()> + use<> {
        self.cluster.wait_for_routes()
    }

    /// The handler for Docker's cluster API endpoints.
    pub(crate) fn cluster_api_backend(&self) -> Arc<dyn ClusterBackend> {
        Arc::new(ClusterApi {
            cluster: Arc::clone(&self.cluster),
            api: Api::new(Arc::clone(&self.cluster)),
        })
    }

    /// Settings for registering this host's containers in the cluster's service discovery; `None` on a standalone host.
    pub(crate) fn registration_settings(&self) -> Option<ClusterRegistration> {
        self.cluster.registration_settings()
    }

    /// The engine hook that delays starting containers which may have been rescheduled to another host while
    /// the engine was down.
    pub(crate) fn container_start_gate(&self) -> Arc<dyn ClusterHooks> {
        Arc::new(ClusterStartGate {
            cluster: Arc::clone(&self.cluster),
            project_sockets: Arc::clone(&self.project_sockets),
        })
    }

    /// The engine's access to overlays and their addresses.
    pub(crate) fn cluster_network(&self) -> Arc<dyn ClusterNetwork> {
        Arc::clone(&self.cluster) as _
    }

    /// Lets the cluster configure the network of the started engine and move its volumes.
    pub(crate) async fn connect_engine(&self, engine: &Engine) {
        self.cluster.set_engine_network(engine.cluster_network());
        let local = InProcessEngine(engine.handle().clone());
        self.cluster.set_local_engine(Arc::new(local)).await;
    }

    /// See [`Cluster::set_registrations`].
    pub(crate) fn set_registrations(&self, cache: SharedServiceCache) {
        self.cluster.set_registrations(cache);
    }

    /// Notifies the cluster that the engine is about to shut down.
    pub(crate) async fn on_engine_shutdown(&self, keeps_containers: bool) {
        self.cluster.on_engine_shutdown(keeps_containers).await;
    }

    /// Sets the manager of the service registration task, which publishes containers in the store under this
    /// host's address.
    pub(crate) fn set_announcer(&self, announcer: &Arc<AnnouncerManager>) {
        self.process_store.set_announcer(announcer);
    }

    pub(crate) async fn stop(&self) {
        self.project_sockets.close().await;
        self.cluster.stop();
        self.process_store.stop().await;
    }
}

async fn cluster_settings(
    host: &HostSettings,
    store: &NodeConfig,
    api: &ApiConfig,
    metrics: Option<&TcpListener>,
) -> anyhow::Result<ClusterSettings> {
    let tls = &store.tls;
    let mut attributes = berth_docker_api::host_constraint_attributes().await;
    attributes.insert(COMMIT_ATTRIBUTE.to_owned(), COMMIT.to_owned());
    let run_dir = std::path::absolute(&host.run_dir).context("--run-dir")?;

    Ok(ClusterSettings {
        https: HttpsConfig {
            bridge: host.bridge.clone(),
            run_dir: run_dir.join("keeper"),
            // The installed file may already be the next version, whose proxy this daemon could not configure.
            executable: PathBuf::from("/proc/self/exe"),
            cgroup_parent: host.cgroup_parent.clone(),
        },
        data_dir: host.data_dir.clone(),
        run_dir,
        engine: api.socket.clone(),
        version: VERSION.to_owned(),
        host_name: hostname(),
        services: services_directory(&host.prefix),
        client_ports: ClientPorts::new(
            &store.client_listen,
            &tls.client_listen,
            tls.client.trusted_ca.is_some(),
        ),
        peer_port: store
            .peer_listen
            .iter()
            .map(std::net::SocketAddr::port)
            .find(|port| *port != 0),
        memory_budget: store.clients.memory,
        labels: host.labels.clone(),
        facts: attributes,
        bridge: host.bridge.clone(),
        replace_member_after: host.replace_member_after,
        metrics_address: metrics.map(TcpListener::local_addr).transpose()?,
    })
}

fn reject_store_directory(data_dir: &Path, store_dir: &Path) -> anyhow::Result<()> {
    if data_dir.join("member").exists() && !store_dir.exists() {
        let start = Remedy::new("berth store --data-dir").arg(data_dir.to_string_lossy());
        let data_dir = data_dir.display();
        let store_dir = store_dir.display();
        bail!(MessageError(message!(
            "{data_dir} is the data directory of a standalone store. Move what is in it to {store_dir}, or start that \
             store: {}",
            start
        )));
    }
    Ok(())
}

async fn bind_metrics(address: Option<SocketAddr>) -> anyhow::Result<Option<TcpListener>> {
    let Some(address) = address else {
        return Ok(None);
    };
    let listener = TcpListener::bind(address).await;
    listener.map(Some).with_context(|| format!("--metrics-addr {address}"))
}

/// Supplies information about this host and its cluster to the store's web UI, once the cluster is initialized.
#[derive(Debug, Default)]
struct ClusterWebUiPages(OnceLock<Weak<Cluster>>);

impl HostInfoHandler for ClusterWebUiPages {
    fn respond<'a>(
        &'a self,
        path: &'a str,
        may_see_secrets: bool,
        projects: Option<&'a Projects>,
    ) -> HostInfoFuture<'a> {
        let cluster = self.0.get().and_then(Weak::upgrade);
        Box::pin(async move { cluster?.web_ui_data(path, may_see_secrets, projects).await })
    }
}

/// Passes the engine's hooks on to the cluster's methods of the same names.
#[derive(Debug)]
struct ClusterStartGate {
    cluster: Arc<Cluster>,
    project_sockets: Arc<ProjectSockets>,
}

impl ClusterHooks for ClusterStartGate {}

impl StartHooks for ClusterStartGate {
    fn delay_start(&self, id: &str) -> Option<StartDecision> {
        // `docker update` may have given a task a restart policy, but its successor may have its volumes by now.
        if self.cluster.is_task(id) {
            return Some(Box::pin(std::future::ready(false)));
        }
        self.cluster
            .delay_start(id)
            .map(|verdict| Box::pin(verdict) as StartDecision)
    }

    fn should_resume(&self, id: &str, was_interrupted: bool, has_policy: bool) -> bool {
        self.cluster.should_resume(id, was_interrupted, has_policy)
    }

    fn on_start_decided(&self, id: &str) {
        self.cluster.on_start_decided(id);
    }

    fn is_stopping_for_move(&self, id: &str) -> bool {
        self.cluster.is_stopping_for_move(id)
    }

    fn fencing_deadline(&self, id: &str) -> Option<Duration> {
        self.cluster.fencing_deadline(id)
    }

    fn watch_fencing_deadlines(&self) -> watch::Receiver<BTreeMap<String, Duration>> {
        self.cluster.watch_fencing_deadlines()
    }
}

impl ContainerHooks for ClusterStartGate {
    fn is_cluster_scheduled(&self, id: &str) -> bool {
        self.cluster.is_cluster_scheduled(id)
    }

    fn is_task(&self, id: &str) -> bool {
        self.cluster.is_task(id)
    }

    fn has_lost_registered_siblings(&self, id: &str) -> bool {
        self.cluster.has_lost_registered_siblings(id)
    }

    fn is_kept_for_logs(&self, id: &str) -> bool {
        self.cluster.is_kept_for_logs(id)
    }

    fn on_container_changed(&self, id: &str) {
        self.cluster.on_container_changed(id);
    }

    fn on_container_removed(&self, id: &str) {
        self.cluster.on_container_removed(id);
    }

    fn project_socket(&self, id: &str, labels: &BTreeMap<String, String>, source: &Path) -> Option<PathBuf> {
        tokio::runtime::Handle::current().block_on(self.project_sockets.project_socket(id, labels, source))
    }

    fn log_options(&self) -> Option<LogOptions> {
        self.cluster.log_options()
    }
}

impl PruneHooks for ClusterStartGate {
    fn is_protected_from_prune(&self, id: &str) -> bool {
        self.cluster.is_protected_from_prune(id)
    }

    fn owners(&self, confirms: bool) -> Option<OwnersFuture> {
        let cluster = Arc::clone(&self.cluster);
        Some(Box::pin(async move {
            let ownership = cluster.owners(confirms).await;
            Box::new(move |resource: &str| {
                if let Some(veto) = ownership.protection(resource) {
                    return Some(Owner::Protected(veto));
                }
                match ownership.owned.describe_owner(resource) {
                    Some(service) => Some(Owner::Service(service)),
                    None if ownership.is_incomplete => Some(Owner::Unknown),
                    None => ownership.is_retained(resource).then_some(Owner::FormerCluster),
                }
            }) as Owners
        }))
    }

    fn is_for_placed_container(&self, image: &str) -> bool {
        self.cluster.is_for_placed_container(image)
    }
}

impl DataHooks for ClusterStartGate {
    fn volume_veto(&self, name: &str, is_explicit: bool) -> Option<Message> {
        self.cluster.volume_veto(name, is_explicit)
    }

    fn project_veto(&self, project: &str, volume: &str, is_writable: bool) -> Option<Message> {
        self.cluster.project_veto(project, volume, is_writable)
    }

    fn wait_for_peer(&self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(self.cluster.wait_for_peer())
    }

    fn standing(&self) -> Standing {
        self.cluster.standing()
    }

    fn evidence(&self, id: &str, source: &str, copy: &str) -> Option<Evidence> {
        self.cluster.evidence(id, source, copy)
    }

    fn is_one_shot(&self, id: &str, has_failed: bool) -> bool {
        self.cluster.is_one_shot(id, has_failed)
    }

    fn on_volume_removed(&self, name: &str) {
        self.cluster.on_volume_removed(name);
    }
}

/// Passes the Docker API's calls on to the cluster's methods of the same names.
#[derive(Debug)]
struct ClusterApi {
    cluster: Arc<Cluster>,
    api: Api,
}

impl ClusterBackend for ClusterApi {
    fn handle(&self, path: &[&str], request: ClusterRequest) -> ClusterResponse {
        let api = self.api.clone();
        let path: Vec<String> = path.iter().map(|segment| (*segment).to_owned()).collect();
        // Run in a separate task so that a client disconnect cannot cancel a join or leave halfway.
        let task = berth_futures::spawn(async move { api.handle(&path, request).await });
        Box::pin(async move { task.await.ok()? })
    }

    fn note_exit_signal(&self, id: &str) {
        self.cluster.note_exit_signal(id);
    }

    fn admit_command(&self, id: &str, command: ContainerCommand, is_running: bool) -> Result<(), Message> {
        self.cluster
            .admit_command(id, command, is_running)
            .map_err(|error| error.to_message())
    }

    fn finish_restart(&self, id: &str) {
        self.cluster.finish_restart(id);
    }

    fn swarm_info(&self) -> Option<serde_json::Value> {
        self.cluster.swarm_info()
    }

    fn image_source(&self) -> Arc<dyn ImageSource> {
        Arc::new(ClusterImageSource(Arc::clone(&self.cluster)))
    }

    fn host_id(&self) -> Option<String> {
        self.cluster.host_id().map(|id| id.to_string())
    }

    fn docker_access_port(&self) -> AccessPortWatch {
        self.cluster.docker_access_port()
    }
}

#[derive(Debug)]
struct ClusterImageSource(Arc<Cluster>);

impl ImageSource for ClusterImageSource {
    fn fetch_image<'a>(&'a self, name: &'a str) -> FetchedImage<'a> {
        Box::pin(async move {
            let found = self.0.fetch_image(name).await.map_err(|error| error.to_message())?;
            Ok(found.map(|found| match found {
                BaseImage::Here { id } => SharedImage::Here { id },
                BaseImage::Foreign { id } => SharedImage::Foreign { id },
            }))
        })
    }
}

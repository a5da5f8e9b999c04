//! Server entry points: start the store, engine and service registration, and shut them down in the right order.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use berth_docker_api::{ApiConfig, Daemon};
use berth_engine::{ClusterStartControl, EngineConfig, RemoteServices, ShutdownMode};
use berth_keys_socket::KeysServer;
use berth_node::{BootstrapError, Node, NodeConfig, NodeError, Proxy, ProxyConfig};
use berth_sdk::EtcdClient;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::AsyncReadExt;
use tokio::task::JoinHandle;

use crate::args::{AmbassadorArgs, EngineArgs, EngineFlags, GlobalFlags, ProxyArgs, ServeArgs, StoreArgs};
use crate::daemon::ambassador;
use crate::daemon::announcer_manager::AnnouncerManager;
use crate::daemon::config::{self, FlagStyle};
use crate::daemon::container_keys::{EngineRoutes, EngineStore};
use crate::daemon::discovery_adapters::local_containers;
use crate::daemon::dns::{self, DnsServer};
use crate::daemon::hosts::HostStore;
use crate::daemon::inodes;
use crate::daemon::links::StoreLinkResolver;
use crate::daemon::log;
use crate::daemon::proxy;
use crate::daemon::systemd;
use crate::daemon::tls;
use crate::exit::INTERRUPTED;
use crate::terminal::StopSignals;
use crate::version::{COMMIT, VERSION};
use berth_discovery::announce::KeysAtShutdown;

/// Runs `berth serve`: a store, and an engine that registers its containers in that store.
pub(crate) async fn run_store_and_engine(global: &GlobalFlags, args: ServeArgs) -> anyhow::Result<()> {
    let mut shutdown = init_logging_and_shutdown(false)?;
    require_root()?;
    if args.store.discovery_fallback != "exit" {
        bail!(
            "--discovery-fallback {}: only with berth store",
            args.store.discovery_fallback
        );
    }
    let dns = dns::listen(&args.dns, true).await?;
    let flags = &args.engine;
    let api = config::build_api_config(global, flags, &args.listen_cluster)?;
    let host = shutdown.exit_on_signal_during(HostStore::start(&args, &api)).await?;
    let dns = dns.serve(Some(host.client.clone()), &flags.prefix, true)?;
    let api = ApiConfig {
        hosts: Some(host.cluster_api_backend()),
        ..api
    };
    let data_dir = args.data_dir.join("engine");
    let store = Some(EngineStore {
        client: host.client.clone(),
        host: Some(&host),
        has_keys_sockets: true,
    });
    let engine = match start_engine(
        &mut shutdown,
        api,
        flags,
        &data_dir,
        store,
        &dns,
        Some(host.container_start_gate()),
    )
    .await
    {
        Ok(engine) => engine,
        Err(error) => {
            shutdown.defer_shutdown_during(host.stop()).await;
            return Err(error);
        }
    };
    if let Some(announcer) = &engine.announcer {
        host.set_announcer(announcer);
    }
    systemd::notify_ready();
    let run_result = engine.wait_for_shutdown(&mut shutdown).await;
    let stopping = async {
        let stops = should_stop_containers(flags).await?;
        host.on_engine_shutdown(!stops).await;
        engine.stop(stops).await
    };
    let stop_result = shutdown.defer_shutdown_during(stopping).await;
    drop(dns);
    shutdown.defer_shutdown_during(host.stop()).await;
    stop_result.and(run_result)
}

/// Runs `berth store`, the key-value store server.
pub(crate) async fn run_store(args: StoreArgs) -> anyhow::Result<()> {
    let mut shutdown = init_logging_and_shutdown(args.until_stdin_ends)?;
    let config = config::build_node_config(&args.store, &args.data_dir, FlagStyle::Berth)?;
    let may_forward = args.store.discovery_fallback == "proxy" && config.discovery.is_some();
    let dns = dns::listen(&args.dns.listen, !may_forward).await?;
    if may_forward && !dns.is_empty() {
        bail!("--listen-dns: cannot be combined with --discovery-fallback proxy");
    }
    let gateway = may_forward.then(|| proxy::fallback_config(&config)).transpose()?;
    // A data directory that was last used by a proxy starts as a proxy again, not as a member.
    let was_gateway = proxy::state_file(&args.data_dir).exists() && !args.data_dir.join("member").exists();
    let node = match gateway {
        Some(gateway) if was_gateway => return run_gateway(shutdown, gateway).await,
        gateway => match (start_node(&mut shutdown, config).await, gateway) {
            (Err(error), Some(gateway)) if is_discovery_full(&error) => {
                tracing::warn!("{error:#}: continuing as a gateway to it (--discovery-fallback proxy)");
                return run_gateway(shutdown, gateway).await;
            }
            (started, _) => started?,
        },
    };
    let dns = if dns.is_empty() {
        None
    } else {
        let address = node.client_addrs().first().context("the store has no address")?;
        let store = berth_cluster::in_process_client(node.connector(), *address);
        Some(dns.serve(Some(store), &args.dns.prefix, false)?)
    };
    systemd::notify_ready();
    shutdown.requested().await;
    drop(dns);
    shutdown.defer_shutdown_during(node.shutdown()).await;
    Ok(())
}

/// Runs `berth engine`, the container daemon.
pub(crate) async fn run_engine(global: &GlobalFlags, args: EngineArgs) -> anyhow::Result<()> {
    let mut shutdown = init_logging_and_shutdown(args.until_stdin_ends)?;
    require_root()?;
    // An explicit `--endpoints` is accepted in place of `--store`.
    let named = Some(global.endpoints.as_str()).filter(|_| global.endpoints_typed);
    let store = args.store.as_deref().or(named).map(EtcdClient::from_list).transpose();
    let store_tls = tls::store_client_tls(&args.store_tls)?;
    let user = args.engine.store_username.as_deref();
    let store = store
        .context("--store")?
        .map(|store| config::with_credentials(store.with_tls(store_tls), user));
    let dns = dns::listen(&args.dns, store.is_some()).await?;
    if store.is_none() && !dns.is_empty() {
        bail!("--listen-dns: it needs --store");
    }
    if store.is_none() && args.container_keys {
        bail!("--container-keys: it needs --store");
    }
    let dns = dns.serve(store.clone(), &args.engine.prefix, true)?;
    if store.is_none() {
        tracing::warn!("no --store is given: containers are not registered");
    }
    let api = config::build_api_config(global, &args.engine, &[])?;
    let store = store.map(|client| EngineStore {
        client,
        host: None,
        has_keys_sockets: args.container_keys,
    });
    let gate = super::cleanup::cleanup_only_start_gate(&args);
    let engine = start_engine(&mut shutdown, api, &args.engine, &args.data_dir, store, &dns, gate).await?;
    systemd::notify_ready();
    let run_result = engine.wait_for_shutdown(&mut shutdown).await;
    let stopping = async { engine.stop(should_stop_containers(&args.engine).await?).await };
    shutdown.defer_shutdown_during(stopping).await.and(run_result)
}

fn init_logging_and_shutdown(until_stdin_ends: bool) -> anyhow::Result<ShutdownListener> {
    log::init_stderr();
    ShutdownListener::new(until_stdin_ends)
}

/// Runs a store member until shutdown. Logging must already be initialized.
pub(crate) fn run_member_blocking(config: NodeConfig) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut shutdown = ShutdownListener::new(false)?;
        let node = start_node(&mut shutdown, config).await.map_err(with_etcd_flag_names)?;
        systemd::notify_ready();
        shutdown.requested().await;
        shutdown.defer_shutdown_during(node.shutdown()).await;
        Ok(())
    })
}

/// Runs `berth proxy`, which forwards client requests to store members.
pub(crate) async fn run_proxy(global: &GlobalFlags, args: &ProxyArgs) -> anyhow::Result<()> {
    let shutdown = init_logging_and_shutdown(false)?;
    run_gateway(shutdown, proxy::config_from_args(global, args)?).await
}

/// Runs `berth ambassador`, which forwards connections to service instances.
pub(crate) async fn run_ambassador(store: EtcdClient, args: &AmbassadorArgs) -> anyhow::Result<()> {
    let mut shutdown = init_logging_and_shutdown(false)?;
    let ambassador = ambassador::start(store, args).await?;
    systemd::notify_ready();
    shutdown.requested().await;
    shutdown.defer_shutdown_during(ambassador.shutdown()).await;
    Ok(())
}

/// Runs a store proxy until shutdown. Logging must already be initialized.
pub(crate) fn run_gateway_blocking(config: ProxyConfig) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        run_gateway(ShutdownListener::new(false)?, config)
            .await
            .map_err(with_etcd_flag_names)
    })
}

/// Rewrites a startup error to use etcd's flag names.
fn with_etcd_flag_names(error: anyhow::Error) -> anyhow::Error {
    match error.downcast::<NodeError>() {
        Ok(error) => error.with_etcd_flag_names().into(),
        Err(error) => error,
    }
}

async fn run_gateway(mut shutdown: ShutdownListener, config: ProxyConfig) -> anyhow::Result<()> {
    let gateway = shutdown.exit_on_signal_during(Proxy::start(config)).await?;
    let addresses: Vec<String> = gateway.addrs().iter().map(ToString::to_string).collect();
    tracing::info!(client = %addresses.join(","), version = %VERSION, commit = %COMMIT, "gateway ready");
    systemd::notify_ready();
    shutdown.requested().await;
    shutdown.defer_shutdown_during(gateway.shutdown()).await;
    Ok(())
}

/// Raises the open-file limit. Each watcher, client and container uses a descriptor, so the default of 1024 is too low.
fn raise_file_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        if soft < hard {
            setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
        } else {
            Ok(())
        }
    });
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the open-file limit");
    }
}

fn require_root() -> anyhow::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("the engine creates namespaces, mounts and networks: run it as root");
    }
    Ok(())
}

/// Whether startup failed because the `--discovery` cluster is already full.
pub(crate) fn is_discovery_full(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(NodeError::Bootstrap(BootstrapError::DiscoveryFull { .. }))
    )
}

async fn start_node(shutdown: &mut ShutdownListener, config: NodeConfig) -> anyhow::Result<Node> {
    inodes::register_written_dir(&config.data_dir);
    tls::generate_self_signed(&config)?;
    let data_dir = config.data_dir.clone();
    let node = shutdown.exit_on_signal_during(Node::start(config)).await?;
    let addresses: Vec<String> = node.client_addrs().iter().map(ToString::to_string).collect();
    tracing::info!(
        client = %addresses.join(","), data = %data_dir.display(), version = %VERSION, commit = %COMMIT,
        "store ready"
    );
    Ok(node)
}

/// A running engine and the task that registers its containers in the store.
struct RunningEngine {
    daemon: Daemon,
    announcer: Option<Arc<AnnouncerManager>>,
    keys: Option<Arc<KeysServer>>,
}

/// Starts an engine and registers its containers in a store, either in-process (possibly clustered) or external.
async fn start_engine(
    shutdown: &mut ShutdownListener,
    api: ApiConfig,
    flags: &EngineFlags,
    data_dir: &Path,
    store: Option<EngineStore<'_>>,
    dns: &DnsServer,
    gate: Option<Arc<dyn ClusterStartControl>>,
) -> anyhow::Result<RunningEngine> {
    inodes::register_written_dir(data_dir);
    let links = store
        .as_ref()
        .map(|store| StoreLinkResolver::new(store.client.clone(), &flags.prefix, dns.services()));
    let keys = store.as_ref().and_then(|store| store.keys_server(links.as_ref()?));
    let service_cache = links.as_ref().map(|links| links.services().clone());
    let services = links.map(|links| Arc::new(links) as Arc<dyn RemoteServices>);
    let host = store.as_ref().and_then(|store| store.host);
    let cluster = host.and_then(HostStore::registration_settings);
    let config = EngineConfig {
        gate,
        keys: keys.clone().map(|keys| keys as _),
        cluster_network: host.map(HostStore::cluster_network),
        names: dns.name_resolver(),
        services,
        ..config::build_engine_config(flags, data_dir)?
    };
    let (socket, data_dir) = (api.socket.clone(), config.data_dir.clone());
    let daemon = shutdown.defer_shutdown_during(Daemon::start(api, config)).await?;
    if let Some(host) = host {
        host.connect_engine(daemon.engine()).await;
    }
    dns::allow_containers(dns, daemon.engine().handle());
    if let Some(service_cache) = service_cache {
        service_cache.set_local_containers(local_containers(daemon.engine()));
    }
    let announcer = match store {
        None => None,
        Some(store) => {
            match AnnouncerManager::start(&daemon, &data_dir, flags, store.client, cluster, keys.clone()).await {
                Ok(announcer) => Some(announcer),
                Err(error) => {
                    shutdown
                        .defer_shutdown_during(daemon.shutdown(ShutdownMode::KeepContainers))
                        .await?;
                    return Err(error);
                }
            }
        }
    };
    if let Some(keys) = &keys {
        let routes = EngineRoutes(daemon.engine().container_addresses());
        keys.start(routes, host.map(HostStore::wait_for_routes));
    }
    if !daemon.tcp_addrs().is_empty() {
        let addresses: Vec<String> = daemon.tcp_addrs().iter().map(ToString::to_string).collect();
        tracing::info!(tcp = %addresses.join(","), "engine listens, for clients with certificates");
    }
    let projects = host.map(|host| Arc::clone(&host.project_sockets));
    tokio::spawn(super::mounted_sockets::remount(socket.clone(), projects));
    tracing::info!(
        socket = %socket.display(), data = %data_dir.display(), version = %VERSION, commit = %COMMIT,
        "engine ready"
    );
    Ok(RunningEngine {
        daemon,
        announcer,
        keys,
    })
}

/// Whether to stop the containers when the engine shuts down.
async fn should_stop_containers(flags: &EngineFlags) -> anyhow::Result<bool> {
    Ok(flags.stop_containers || tokio::task::spawn_blocking(systemd::is_host_shutting_down).await?)
}

impl RunningEngine {
    /// Waits for a shutdown request, or fails if the API front-end process exits.
    async fn wait_for_shutdown(&self, shutdown: &mut ShutdownListener) -> anyhow::Result<()> {
        tokio::select! {
            () = shutdown.requested() => Ok(()),
            () = self.daemon.front_exited() => Err(anyhow::anyhow!("the API front-end process has exited")),
        }
    }

    /// Shuts down the engine. If `stops` is set, containers are removed from service discovery, so that they
    /// get no more traffic, and then stopped. Otherwise they keep running, and the next engine process renews
    /// their registrations.
    async fn stop(self, stops: bool) -> anyhow::Result<()> {
        let (mode, keys_at_shutdown) = if stops {
            (ShutdownMode::StopAndTeardown, KeysAtShutdown::Delete)
        } else {
            (ShutdownMode::KeepContainers, KeysAtShutdown::Keep)
        };
        if let Some(keys) = &self.keys {
            keys.stop().await;
        }
        if let Some(announcer) = self.announcer {
            announcer.stop(keys_at_shutdown).await;
        }
        self.daemon.shutdown(mode).await.context("stopping the engine")
    }
}

/// Tracks shutdown requests, from a signal or EOF on standard input.
struct ShutdownListener {
    signals: StopSignals,
    stdin: Option<JoinHandle<()>>,
    requested: bool,
}

impl ShutdownListener {
    fn new(until_stdin_ends: bool) -> anyhow::Result<Self> {
        raise_file_limit();
        Ok(Self {
            signals: StopSignals::new()?,
            stdin: until_stdin_ends.then(|| tokio::spawn(wait_for_stdin_eof())),
            requested: false,
        })
    }

    /// Runs `work` to completion. The first shutdown signal is deferred; a second exits the process immediately.
    async fn defer_shutdown_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                signal = self.signals.next() => {
                    if std::mem::replace(&mut self.requested, true) {
                        tracing::warn!(signal, "exiting immediately");
                        std::process::exit(i32::from(INTERRUPTED));
                    }
                    tracing::info!(signal, "shutting down; signal again to exit immediately");
                }
            }
        }
    }

    /// Awaits store or gateway startup, which may wait indefinitely for other members. Exits the process on a
    /// shutdown signal, which is safe because startup tolerates a crash at any point.
    async fn exit_on_signal_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            done = work => done,
            signal = self.signals.next() => {
                tracing::info!(signal, "exiting before startup completed");
                std::process::exit(0)
            }
        }
    }

    /// Waits for a shutdown request.
    async fn requested(&mut self) {
        if self.requested {
            return;
        }
        let reason = match &mut self.stdin {
            None => self.signals.next().await,
            Some(stdin) => tokio::select! {
                signal = self.signals.next() => signal,
                _ = stdin => "the end of standard input",
            },
        };
        self.requested = true;
        tracing::info!(reason, "shutting down");
    }
}

/// Resolves on EOF on standard input.
async fn wait_for_stdin_eof() {
    let mut stdin = tokio::io::stdin();
    let mut sink = [0; 256];
    while let Ok(1..) = stdin.read(&mut sink).await {}
}

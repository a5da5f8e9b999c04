//! The composition root: starts store, engine and announcer, and ends them in the right order.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use berth_docker_api::{ApiConfig, Daemon};
use berth_engine::{EngineConfig, Services, ShutdownMode, StartGate};
use berth_node::{BootstrapError, Node, NodeConfig, NodeError, Proxy, ProxyConfig, TlsSettings};
use berth_sdk::EtcdClient;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::AsyncReadExt;
use tokio::task::JoinHandle;

use crate::args::{AmbassadorArgs, DevArgs, EngineArgs, EngineFlags, Global, ProxyArgs, StoreArgs};
use crate::daemon::ambassador;
use crate::daemon::announcing::Announcing;
use crate::daemon::config::{self, Names};
use crate::daemon::dns::{self, DnsServer};
use crate::daemon::hosts::HostStore;
use crate::daemon::inodes;
use crate::daemon::links::StoreLinks;
use crate::daemon::log;
use crate::daemon::neighbours::home;
use crate::daemon::notify;
use crate::daemon::proxy;
use crate::daemon::tls;
use crate::exit::INTERRUPTED;
use crate::terminal::StopSignals;
use berth_discovery::announce::KeysAtShutdown;

/// Runs a store and an engine that registers in it.
pub(crate) async fn dev(global: &Global, args: DevArgs) -> anyhow::Result<()> {
    let mut shutdown = begin(false)?;
    need_root()?;
    if args.store.discovery_fallback != "exit" {
        bail!(
            "--discovery-fallback {}: only with berth store",
            args.store.discovery_fallback
        );
    }
    let dns = dns::listen(&args.dns, true).await?;
    let flags = &args.engine;
    let api = config::api(global, flags)?;
    let host = shutdown.starting(HostStore::begin(&args, &api)).await?;
    let dns = dns.serve(Some(host.client.clone()), &flags.prefix, true)?;
    let api = ApiConfig {
        hosts: Some(host.api()),
        ..api
    };
    let data_dir = args.data_dir.join("engine");
    let store = Some((host.client.clone(), Some(&host)));
    let engine = match start_engine(
        &mut shutdown,
        api,
        flags,
        &data_dir,
        store,
        &dns,
        Some(host.gate()),
    )
    .await
    {
        Ok(engine) => engine,
        Err(error) => {
            shutdown.during(host.end()).await;
            return Err(error);
        }
    };
    if let Some(announcing) = &engine.announcing {
        host.announced_by(announcing);
    }
    notify::ready();
    let lost = engine.until_end(&mut shutdown).await;
    let ending = async {
        let stops = stops_containers(flags).await?;
        host.engine_ends(!stops).await;
        engine.end(stops).await
    };
    let ended = shutdown.during(ending).await;
    drop(dns);
    shutdown.during(host.end()).await;
    ended.and(lost)
}

/// Runs a store.
pub(crate) async fn store(args: StoreArgs) -> anyhow::Result<()> {
    let mut shutdown = begin(args.until_stdin_ends)?;
    let config = config::node(&args.store, &args.data_dir, Names::Berth)?;
    let may_forward = args.store.discovery_fallback == "proxy" && config.discovery.is_some();
    let dns = dns::listen(&args.dns.listen, !may_forward).await?;
    if may_forward && !dns.is_empty() {
        bail!("--listen-dns: not together with --discovery-fallback proxy");
    }
    let settings = config.tls.client.clone();
    let gateway = may_forward.then(|| proxy::instead_of(&config)).transpose()?;
    // What the directory was before it stays.
    let was_gateway = proxy::state_file(&args.data_dir).exists() && !args.data_dir.join("member").exists();
    let node = match gateway {
        Some(gateway) if was_gateway => return forward(shutdown, gateway).await,
        gateway => match (start_node(&mut shutdown, config).await, gateway) {
            (Err(error), Some(gateway)) if is_one_too_many(&error) => {
                tracing::warn!("{error:#}: going on as a gateway to it (--discovery-fallback proxy)");
                return forward(shutdown, gateway).await;
            }
            (started, _) => started?,
        },
    };
    let dns = if dns.is_empty() {
        None
    } else {
        let store = config::with_user(own_store(&node, &settings)?, args.dns.store_username.as_deref());
        Some(dns.serve(Some(store), &args.dns.prefix, false)?)
    };
    notify::ready();
    shutdown.requested().await;
    drop(dns);
    shutdown.during(node.shutdown()).await;
    Ok(())
}

/// Runs an engine.
pub(crate) async fn engine(global: &Global, args: EngineArgs) -> anyhow::Result<()> {
    let mut shutdown = begin(args.until_stdin_ends)?;
    need_root()?;
    // Who names the members as for a client means the same.
    let named = Some(global.endpoints.as_str()).filter(|_| global.endpoints_typed);
    let store = args
        .store
        .as_deref()
        .or(named)
        .map(EtcdClient::from_list)
        .transpose();
    let store_tls = tls::of_engine(&args.store_tls)?;
    let user = args.engine.store_username.as_deref();
    let store = store
        .context("--store")?
        .map(|store| config::with_user(store.with_tls(store_tls), user));
    let dns = dns::listen(&args.dns, store.is_some()).await?;
    if store.is_none() && !dns.is_empty() {
        bail!("--listen-dns: it needs --store");
    }
    let dns = dns.serve(store.clone(), &args.engine.prefix, true)?;
    if store.is_none() {
        tracing::warn!("no --store is given: containers are not registered");
    }
    let api = config::api(global, &args.engine)?;
    let store = store.map(|store| (store, None));
    let gate = super::cleanup::gate(&args);
    let half = start_engine(
        &mut shutdown,
        api,
        &args.engine,
        &args.data_dir,
        store,
        &dns,
        gate,
    )
    .await?;
    notify::ready();
    let lost = half.until_end(&mut shutdown).await;
    let ending = async { half.end(stops_containers(&args.engine).await?).await };
    shutdown.during(ending).await.and(lost)
}

fn begin(until_stdin_ends: bool) -> anyhow::Result<Shutdown> {
    log::to_stderr();
    Shutdown::new(until_stdin_ends)
}

/// Runs a member of a store, to its end. The log is there already.
pub(crate) fn member(config: NodeConfig) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut shutdown = Shutdown::new(false)?;
        let node = start_node(&mut shutdown, config).await.map_err(for_etcd)?;
        notify::ready();
        shutdown.requested().await;
        shutdown.during(node.shutdown()).await;
        Ok(())
    })
}

/// Runs a gateway.
pub(crate) async fn proxy(global: &Global, args: &ProxyArgs) -> anyhow::Result<()> {
    let shutdown = begin(false)?;
    forward(shutdown, proxy::settings(global, args)?).await
}

/// Runs an ambassador.
pub(crate) async fn ambassador(store: EtcdClient, args: &AmbassadorArgs) -> anyhow::Result<()> {
    let mut shutdown = begin(false)?;
    let ambassador = ambassador::start(store, args).await?;
    notify::ready();
    shutdown.requested().await;
    shutdown.during(ambassador.end()).await;
    Ok(())
}

/// Runs a gateway, to its end. The log is there already.
pub(crate) fn gateway(config: ProxyConfig) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async { forward(Shutdown::new(false)?, config).await.map_err(for_etcd) })
}

/// A failure of a start in the words of who called etcd.
fn for_etcd(error: anyhow::Error) -> anyhow::Error {
    match error.downcast::<NodeError>() {
        Ok(error) => error.with_flags_of_etcd().into(),
        Err(error) => error,
    }
}

async fn forward(mut shutdown: Shutdown, config: ProxyConfig) -> anyhow::Result<()> {
    let gateway = shutdown.starting(Proxy::start(config)).await?;
    let addresses: Vec<String> = gateway.addrs().iter().map(ToString::to_string).collect();
    tracing::info!(client = %addresses.join(","), "gateway ready");
    notify::ready();
    shutdown.requested().await;
    shutdown.during(gateway.shutdown()).await;
    Ok(())
}

/// Each watcher, client and container costs a descriptor; the default of 1024 is for programs of another kind.
fn raise_file_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        if soft < hard {
            setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
        } else {
            Ok(())
        }
    });
    if let Err(error) = raised {
        tracing::warn!(%error, "the limit of open files was not raised");
    }
}

fn need_root() -> anyhow::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("the engine makes namespaces, mounts and networks: run it as root");
    }
    Ok(())
}

/// Whether a member did not start because the directory of `--discovery` has as many as it wants.
pub(crate) fn is_one_too_many(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(NodeError::Bootstrap(BootstrapError::DiscoveryFull { .. }))
    )
}

async fn start_node(shutdown: &mut Shutdown, config: NodeConfig) -> anyhow::Result<Node> {
    inodes::watch(&config.data_dir);
    tls::make_own(&config)?;
    let data_dir = config.data_dir.clone();
    let node = shutdown.starting(Node::start(config)).await?;
    let addresses: Vec<String> = node.client_addrs().iter().map(ToString::to_string).collect();
    tracing::info!(client = %addresses.join(","), data = %data_dir.display(), "store ready");
    Ok(node)
}

/// A client of the store in this process.
fn own_store(node: &Node, settings: &TlsSettings) -> anyhow::Result<EtcdClient> {
    let tls = tls::of_own_store(settings)?;
    Ok(EtcdClient::from_list(&node.client_urls().join(","))?.with_tls(tls))
}

/// An engine and what keeps its keys.
struct EngineHalf {
    daemon: Daemon,
    announcing: Option<Arc<Announcing>>,
}

/// Starts an engine, and registers its containers in a store: that of this process, which may be a cluster's, or another one.
async fn start_engine(
    shutdown: &mut Shutdown,
    api: ApiConfig,
    flags: &EngineFlags,
    data_dir: &Path,
    store: Option<(EtcdClient, Option<&HostStore>)>,
    dns: &DnsServer,
    gate: Option<Arc<dyn StartGate>>,
) -> anyhow::Result<EngineHalf> {
    inodes::watch(data_dir);
    let links = store
        .as_ref()
        .map(|(store, _)| StoreLinks::new(store.clone(), &flags.prefix, dns.services()));
    let known = links.as_ref().map(|links| links.services().clone());
    let services = links.map(|links| Arc::new(links) as Arc<dyn Services>);
    let host = store.as_ref().and_then(|(_, host)| *host);
    let cluster = host.and_then(HostStore::advertised);
    let config = EngineConfig {
        gate,
        names: dns.names(),
        services,
        ..config::engine(flags, data_dir)?
    };
    let (socket, data_dir) = (api.socket.clone(), config.data_dir.clone());
    let daemon = shutdown.during(Daemon::start(api, config)).await?;
    dns::admit(dns, daemon.engine().handle());
    if let Some(known) = known {
        known.settle_at(home(daemon.engine()));
    }
    let announcing = match store {
        None => None,
        Some((store, _)) => match Announcing::start(&daemon, &data_dir, flags, store, cluster).await {
            Ok(announcing) => Some(announcing),
            Err(error) => {
                shutdown
                    .during(daemon.shutdown(ShutdownMode::KeepContainers))
                    .await?;
                return Err(error);
            }
        },
    };
    if !daemon.tcp_addrs().is_empty() {
        let addresses: Vec<String> = daemon.tcp_addrs().iter().map(ToString::to_string).collect();
        tracing::info!(tcp = %addresses.join(","), "engine listens, for clients with certificates");
    }
    tokio::spawn(super::mounted_sockets::renew(socket.clone()));
    tracing::info!(socket = %socket.display(), data = %data_dir.display(), "engine ready");
    Ok(EngineHalf { daemon, announcing })
}

/// Whether the containers end with the engine.
async fn stops_containers(flags: &EngineFlags) -> anyhow::Result<bool> {
    Ok(flags.stop_containers || tokio::task::spawn_blocking(notify::host_ends).await?)
}

impl EngineHalf {
    /// Waits for a request to end, or for a reason: an engine that nobody can talk to any more.
    async fn until_end(&self, shutdown: &mut Shutdown) -> anyhow::Result<()> {
        tokio::select! {
            () = shutdown.requested() => Ok(()),
            () = self.daemon.lost() => Err(anyhow::anyhow!("the process that clients talk to has ended")),
        }
    }

    /// The keys of containers that are about to end go first: nobody should be sent there. Those of containers that run on
    /// stay, for the next engine to renew.
    async fn end(self, stops: bool) -> anyhow::Result<()> {
        let (mode, parting) = if stops {
            (ShutdownMode::StopAndTeardown, KeysAtShutdown::TakeKeys)
        } else {
            (ShutdownMode::KeepContainers, KeysAtShutdown::LeaveKeys)
        };
        if let Some(announcing) = self.announcing {
            announcing.end(parting).await;
        }
        self.daemon.shutdown(mode).await.context("ending the engine")
    }
}

/// Requests to end, by signal or by the end of standard input.
struct Shutdown {
    signals: StopSignals,
    stdin: Option<JoinHandle<()>>,
    requested: bool,
}

impl Shutdown {
    fn new(until_stdin_ends: bool) -> anyhow::Result<Self> {
        raise_file_limit();
        Ok(Self {
            signals: StopSignals::new()?,
            stdin: until_stdin_ends.then(|| tokio::spawn(stdin_end())),
            requested: false,
        })
    }

    /// Carries on with `work` to its end. A first request to end is kept for later, a second one ends the process at once.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                signal = self.signals.next() => {
                    if std::mem::replace(&mut self.requested, true) {
                        tracing::warn!(signal, "ending at once");
                        std::process::exit(i32::from(INTERRUPTED));
                    }
                    tracing::info!(signal, "ending; once more ends at once");
                }
            }
        }
    }

    /// Waits for a store's start, or a gateway's, which may wait for other members as long as they do not come. A request gives it
    /// up: whatever was begun can be cut off at any point, as by a loss of power.
    async fn starting<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            done = work => done,
            signal = self.signals.next() => {
                tracing::info!(signal, "ending before the start was done");
                std::process::exit(0)
            }
        }
    }

    /// Waits for a request to end.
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
        tracing::info!(reason, "ending");
    }
}

/// Returns when standard input ends.
async fn stdin_end() {
    let mut stdin = tokio::io::stdin();
    let mut sink = [0; 256];
    while let Ok(1..) = stdin.read(&mut sink).await {}
}

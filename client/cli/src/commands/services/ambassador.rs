//! `berth ambassador`: binds the configured ports and forwards their traffic to service instances.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, bail};
use berth_dns_protocol::UdpResponder;
use berth_relay::{Port, RelaySlots};
use berth_sdk::{EngineClient, EtcdClient};
use berth_services::ambassador::{Ambassador, PortRule, Route, RouteTimeouts, TargetService, Tunnel};
use berth_services::announce::services_directory;
use berth_services::registrations::{ServiceSource, SharedServiceCache};
use berth_wire::message;
use berth_wire::message::{MessageError, Remedy};
use tokio::net::{TcpListener, UdpSocket};

use crate::args::{AmbassadorArgs, GlobalFlags, ServiceArg};
use crate::commands::remedies;
use crate::plumbing::addresses::resolve_addresses;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::log;
use crate::plumbing::shutdown::ShutdownListener;
use crate::plumbing::terminal::{print_diagnostic, print_warning};
use crate::remote;

/// An ambassador.
#[derive(Debug)]
struct AmbassadorSettings {
    /// The key under which containers are registered.
    prefix: String,
    services: Vec<ForwardedService>,
    /// The engine that opens tunnels to containers, if the store is reached through ssh or a grant.
    remote: Option<EngineClient>,
    timeouts: RouteTimeouts,
    max_connections: usize,
    /// `HOST:PORT`.
    metrics: Option<String>,
}

/// A service that an ambassador forwards to.
#[derive(Debug)]
struct ForwardedService {
    name: String,
    /// The instances' port; `None` prefers the port listened on.
    port: Option<u16>,
    /// `tcp` or `udp`.
    protocol: &'static str,
    /// `HOST:PORT`; `None` for the instances' port on loopback.
    listen: Option<String>,
}

pub(crate) async fn run(global: &GlobalFlags, store: EtcdClient, args: &AmbassadorArgs) -> Outcome {
    let remote = remote::engine_beside(global, &store);
    let served = serve(store, remote, args).await;
    served.map(|()| 0).map_err(|error| Failure::new(FAILED, error))
}

async fn serve(store: EtcdClient, remote: Option<EngineClient>, args: &AmbassadorArgs) -> anyhow::Result<()> {
    log::init_stderr();
    let mut shutdown = ShutdownListener::new(false)?;

    let ambassador = start(store, &ambassador_settings(args, remote)?).await?;
    #[cfg(target_os = "linux")]
    berth_linux::systemd::notify_ready();

    shutdown.requested().await;
    shutdown.defer_shutdown_during(ambassador.shutdown()).await;
    Ok(())
}

fn ambassador_settings(args: &AmbassadorArgs, remote: Option<EngineClient>) -> anyhow::Result<AmbassadorSettings> {
    let services = listen_addresses(args, remote.is_some())?
        .into_iter()
        .map(|(service, listen)| ForwardedService {
            name: service.name.clone(),
            port: service.port,
            protocol: service.protocol,
            listen: listen.map(str::to_owned),
        });
    Ok(AmbassadorSettings {
        prefix: args.prefix.clone(),
        services: services.collect(),
        remote,
        timeouts: RouteTimeouts {
            connect: Duration::from_secs(args.wait.into()),
            drain: Duration::from_secs(args.drain_time.into()),
        },
        max_connections: args.max_connections as usize,
        metrics: args.metrics.clone(),
    })
}

/// Pairs each service with its listen address, which is optional on a machine outside the cluster.
fn listen_addresses(args: &AmbassadorArgs, is_remote: bool) -> anyhow::Result<Vec<(&ServiceArg, Option<&str>)>> {
    let all = args
        .services
        .iter()
        .map(|service| match (&service.listen, &args.listen) {
            (Some(listen), None) => Ok((service, Some(listen.as_str()))),
            (None, Some(listen)) if args.services.len() == 1 => Ok((service, Some(listen.as_str()))),
            (None, None) if is_remote => Ok((service, None)),
            (None, None) => bail!("{}: no listen address; use --listen HOST:PORT", service.name),
            (Some(_), Some(_)) | (None, Some(_)) => {
                bail!("--listen: it is for one service without an address of its own, NAME=HOST:PORT for several")
            }
        });
    all.collect()
}

/// Binds the ports and starts forwarding traffic.
async fn start(store: EtcdClient, settings: &AmbassadorSettings) -> anyhow::Result<Ambassador> {
    let services = SharedServiceCache::new(&services_directory(&settings.prefix));
    let engine = super::source::engine_for_projects(&store, settings.remote.as_ref(), &settings.prefix).await;
    let source = engine.map_or(ServiceSource::Store(store), ServiceSource::Projects);
    if settings.remote.is_some() {
        let loaded = source.load(&services).await;
        // With its listen addresses, an ambassador can wait for the store.
        if settings.services.iter().any(|wanted| wanted.listen.is_none()) {
            loaded?;
        }
    }

    let slots = RelaySlots::from_rlimit();
    let tcp = slots.tcp.with_limit(settings.max_connections);
    let mut ports = Vec::new();
    for wanted in &settings.services {
        for (port, address, rule) in listen(wanted, &services, settings.remote.is_some()).await? {
            let (slots, engine) = match &port {
                Port::Tcp(_) => (tcp.for_port(), settings.remote.clone()),
                Port::Udp(_) => (slots.udp.for_port(), None),
            };
            let target = target_of(wanted, rule);
            let mut route = Route::new(services.clone(), target, address.to_string(), settings.timeouts, slots);
            if let Some(engine) = engine {
                route = route.through(Tunnel::new(engine, print_diagnostic));
            }
            tracing::info!(service = wanted.name, listen = %address, "ambassador ready");
            ports.push((port, route));
        }
    }

    let metrics = match &settings.metrics {
        Some(text) => bind_metrics(text).await?,
        None => Vec::new(),
    };

    Ok(Ambassador::start(source, services, ports, metrics)?)
}

/// Binds each address that `--metrics` resolves to.
async fn bind_metrics(text: &str) -> anyhow::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    for address in resolve_addresses("--metrics", text)? {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("--metrics {address}"))?;
        tracing::info!(metrics = %listener.local_addr()?, "serving metrics");
        listeners.push(listener);
    }
    Ok(listeners)
}

fn target_of(wanted: &ForwardedService, port: PortRule) -> TargetService {
    TargetService {
        service: wanted.name.clone(),
        port,
        protocol: wanted.protocol,
        container: None,
    }
}

/// Binds a service's listen addresses, or else its own port on loopback. Returns each bound port with its address and
/// the rule that chooses the instances' port. `services` is empty unless they are remote.
async fn listen(
    wanted: &ForwardedService,
    services: &SharedServiceCache,
    is_remote: bool,
) -> anyhow::Result<Vec<(Port, SocketAddr, PortRule)>> {
    let name = wanted.name.as_str();
    let (lowest_port, projects) = target_of(wanted, PortRule::Preferred(0)).lowest_port_and_projects(services);
    let ambiguity = match projects.first() {
        Some(first) if projects.len() > 1 => Some(message!(
            "{name} is a service of {} projects: {projects:?}. Name one of them: {}",
            projects.len().to_string(),
            Remedy::new("berth ambassador").arg(format!("{first}_{name}"))
        )),
        Some(_) | None => None,
    };
    let missing = message!(
        "{name} has no healthy instance with an exposed port. See why: {}",
        remedies::why(name)
    );

    if let Some(text) = &wanted.listen {
        if is_remote && lowest_port.is_none() {
            print_warning(missing);
        }
        if let Some(ambiguity) = ambiguity {
            print_warning(ambiguity);
        }

        let mut bound = Vec::new();
        for address in resolve_addresses("--listen", text)? {
            let (port, address) = bind(address, wanted.protocol).await?;
            let rule = wanted
                .port
                .map_or(PortRule::Preferred(address.port()), PortRule::Exactly);
            bound.push((port, address, rule));
        }
        return Ok(bound);
    }

    if let Some(ambiguity) = ambiguity {
        bail!(MessageError(ambiguity));
    }
    let Some(service_port) = wanted.port.or(lowest_port) else {
        bail!(MessageError(missing));
    };

    // A laptop may run a database of its own, and its user cannot bind a low port.
    let (port, address) = match bind((Ipv4Addr::LOCALHOST, service_port).into(), wanted.protocol).await {
        Ok(bound) => bound,
        Err(_) => bind((Ipv4Addr::LOCALHOST, 0).into(), wanted.protocol).await?,
    };
    print_diagnostic(format!(
        "port {service_port} of {name} is at {address} until you press Ctrl-C"
    ));
    Ok(vec![(port, address, PortRule::Exactly(service_port))])
}

async fn bind(address: SocketAddr, protocol: &str) -> anyhow::Result<(Port, SocketAddr)> {
    let failed = || format!("--listen {address}");
    Ok(if protocol == "udp" {
        let socket = UdpSocket::bind(address).await.with_context(failed)?;
        let address = socket.local_addr()?;
        (Port::Udp(UdpResponder::new(socket)?), address)
    } else {
        let listener = TcpListener::bind(address).await.with_context(failed)?;
        let address = listener.local_addr()?;
        (Port::Tcp(listener), address)
    })
}

//! Services by DNS: `SERVICE.berth` is answered from a copy of the keys that engines write, to whoever asks at a port of this
//! host and to containers.

mod answer;
mod cache;
mod datagrams;
mod hosts;
mod others;
mod records;
mod server;
mod streams;
mod texts;
mod zone;

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use berth_dns::{Reach, ServiceAnswer, ServiceNames};
use berth_sdk::EtcdClient;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::announce::services_directory;
use crate::services::{SharedServices, follow};
use answer::{QuestionContext, Reply, answer};
use datagrams::Datagrams;
use hosts::Hosts;
use others::Others;
pub use server::{ContainerNetworks, InNetworks};
use server::{Following, Server};
pub use zone::Zone;

/// The ports of `--listen-dns`: taken, and not answered yet.
#[derive(Debug)]
pub struct DnsListeners {
    zone: Option<Arc<Zone>>,
    ports: Vec<(UdpSocket, TcpListener)>,
}

/// Answers until it is dropped.
#[derive(Debug)]
pub struct DnsServer {
    names: Option<ContainerNames>,
    containers: Arc<OnceLock<Box<dyn ContainerNetworks>>>,
    answering: Option<Arc<Server>>,
    datagrams: Vec<Datagrams>,
    tasks: JoinSet<()>,
}

/// What containers are answered.
#[derive(Debug, Clone)]
struct ContainerNames {
    zone: Arc<Zone>,
    services: SharedServices,
    hosts: Arc<Hosts>,
}

impl ServiceNames for ContainerNames {
    fn answer(&self, question: &[u8], stream: bool, reach: &Reach<'_>) -> ServiceAnswer {
        let context = QuestionContext {
            zone: &self.zone,
            stream,
            turn: None,
            reach: Some(reach),
            is_here: true,
            home: self.services.home(),
            hosts: Some(&self.hosts),
        };
        let reply = self
            .services
            .look(|services| answer(services, question, &context));
        match reply {
            Reply::Answer(answer) => ServiceAnswer::Message(answer),
            Reply::Hosts(names) => ServiceAnswer::Later(Box::pin(Arc::clone(&self.hosts).look_up(names))),
            Reply::Elsewhere | Reply::Ignore => ServiceAnswer::Unknown,
        }
    }
}

impl DnsListeners {
    /// The ports, each bound for UDP and TCP, and the domain of the services; without one there are no names of services.
    #[must_use]
    pub fn new(zone: Option<Zone>, ports: Vec<(UdpSocket, TcpListener)>) -> Self {
        let zone = zone.map(Arc::new);
        Self { zone, ports }
    }

    /// Where it will answer.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let ports = self.ports.iter();
        ports
            .filter_map(|(datagrams, _)| datagrams.local_addr().ok())
            .collect()
    }

    /// Nobody can ask.
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }

    /// Answers from the keys below `prefix`; without a store there is no service. It must run in a Tokio runtime. For
    /// containers the services are known before somebody asks.
    pub fn serve(
        self,
        store: Option<EtcdClient>,
        prefix: &str,
        for_containers: bool,
    ) -> anyhow::Result<DnsServer> {
        let services = SharedServices::new(&services_directory(prefix));
        let mut server = DnsServer {
            names: None,
            containers: Arc::default(),
            answering: None,
            datagrams: Vec::new(),
            tasks: JoinSet::new(),
        };
        let own = self.addresses();
        let Some(zone) = self.zone else {
            return Ok(server);
        };
        let following = match (store, for_containers) {
            (Some(store), false) => Following::when_asked(store),
            (Some(store), true) => {
                server.tasks.spawn(follow(store, services.clone()));
                Following::elsewhere()
            }
            (None, _) => {
                services.replace(None);
                Following::elsewhere()
            }
        };
        let hosts = Arc::<Hosts>::default();
        let answering = Arc::new(Server {
            following,
            services: services.clone(),
            zone: Arc::clone(&zone),
            others: Others::new(&own),
            hosts: Arc::clone(&hosts),
            runtime: Handle::current(),
            containers: Arc::clone(&server.containers),
        });
        for (datagrams, connections) in self.ports {
            if let Ok(address) = datagrams.local_addr() {
                tracing::info!(dns = %address, "services are answered by DNS");
            }
            let datagrams = Datagrams::serve(datagrams, Arc::clone(&answering));
            server.datagrams.push(datagrams.context("--listen-dns")?);
            server
                .tasks
                .spawn(streams::streams(connections, Arc::clone(&answering)));
        }
        server.answering = Some(answering);
        server.names = Some(ContainerNames {
            zone,
            services,
            hosts,
        });
        Ok(server)
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        if let Some(answering) = &self.answering {
            answering.end();
        }
    }
}

impl DnsServer {
    /// What the containers of an engine are answered; none where there are no names of services.
    pub fn names(&self) -> Option<Arc<dyn ServiceNames>> {
        let names = self.names.clone()?;
        Some(Arc::new(names))
    }

    /// The copy of the services that containers are answered from; none where there are no names of services.
    pub fn services(&self) -> Option<SharedServices> {
        self.names.as_ref().map(|names| names.services.clone())
    }

    /// Has the containers in these networks answered like programs of this host, if they ask at its ports.
    pub fn admit(&self, networks: impl ContainerNetworks + 'static) {
        // There is one engine in a process.
        let _ = self.containers.set(Box::new(networks));
    }
}

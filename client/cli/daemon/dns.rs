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

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, bail};
use berth_dns::{Reach, ServiceAnswer, ServiceNames};
use berth_engine::EngineHandle;
use berth_sdk::EtcdClient;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::args::DnsFlags;
use crate::daemon::config;
use answer::{QuestionContext, Reply, answer};
use berth_discovery::announce::services_directory;
use berth_discovery::services::{SharedServices, follow};
use datagrams::Datagrams;
use hosts::Hosts;
use others::Others;
use server::{Following, Server};
use zone::Zone;

/// Where DNS answers unless somebody says otherwise: only programs of this host reach it.
const USUAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8600);

/// How often a free port is looked for that both UDP and TCP can have.
const TRIES: usize = 16;

/// The ports of `--listen-dns`: taken, and not answered yet.
#[derive(Debug)]
pub(crate) struct DnsListeners {
    zone: Option<Arc<Zone>>,
    ports: Vec<(UdpSocket, TcpListener)>,
}

/// Answers until it is dropped.
#[derive(Debug)]
pub(crate) struct DnsServer {
    names: Option<ContainerNames>,
    engine: Arc<OnceLock<EngineHandle>>,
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
        let manner = QuestionContext {
            zone: &self.zone,
            stream,
            turn: None,
            reach: Some(reach),
            is_here: true,
            home: self.services.home(),
            hosts: Some(&self.hosts),
        };
        let reply = self.services.look(|services| answer(services, question, &manner));
        match reply {
            Reply::Answer(answer) => ServiceAnswer::Message(answer),
            Reply::Hosts(names) => ServiceAnswer::Later(Box::pin(Arc::clone(&self.hosts).look_up(names))),
            Reply::Elsewhere | Reply::Ignore => ServiceAnswer::Unknown,
        }
    }
}

impl DnsListeners {
    /// Takes the ports. Without the flag it is the usual one if `has_usual`; that somebody else has it is no error then.
    pub(crate) async fn bind(flags: &DnsFlags, has_usual: bool) -> anyhow::Result<Self> {
        let zone = Zone::read(&flags.dns_suffix)?.map(Arc::new);
        let texts = flags.listen_dns.iter().flatten();
        let texts = texts.filter(|text| !text.trim().is_empty());
        let mut addresses = BTreeSet::new();
        for text in texts {
            addresses.extend(config::addresses("--listen-dns", text)?);
        }
        if zone.is_none() && !addresses.is_empty() {
            bail!("--listen-dns: there are no names without a --dns-suffix");
        }
        let mut ports = Vec::new();
        for address in addresses {
            ports.push(bind(address).await?);
        }
        if flags.listen_dns.is_none() && has_usual && zone.is_some() {
            match bind(USUAL).await {
                Ok(port) => ports.push(port),
                Err(error) => tracing::warn!(
                    "{error:#}: services are not answered by DNS there; --listen-dns chooses another port, or none"
                ),
            }
        }
        Ok(Self { zone, ports })
    }

    /// Nobody can ask.
    pub(crate) fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }

    /// Answers from the keys below `prefix`; without a store there is no service. It must run in a Tokio runtime. For
    /// containers the services are known before somebody asks.
    pub(crate) fn serve(
        self,
        store: Option<EtcdClient>,
        prefix: &str,
        for_containers: bool,
    ) -> anyhow::Result<DnsServer> {
        let services = SharedServices::new(&services_directory(prefix));
        let mut server = DnsServer {
            names: None,
            engine: Arc::default(),
            answering: None,
            datagrams: Vec::new(),
            tasks: JoinSet::new(),
        };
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
        let own: Vec<SocketAddr> = self
            .ports
            .iter()
            .filter_map(|(datagrams, _)| datagrams.local_addr().ok())
            .collect();
        let hosts = Arc::<Hosts>::default();
        let answering = Arc::new(Server {
            following,
            services: services.clone(),
            zone: Arc::clone(&zone),
            others: Others::new(&own),
            hosts: Arc::clone(&hosts),
            runtime: Handle::current(),
            engine: Arc::clone(&server.engine),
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
    pub(crate) fn names(&self) -> Option<Arc<dyn ServiceNames>> {
        let names = self.names.clone()?;
        Some(Arc::new(names))
    }

    /// The copy of the services that containers are answered from; none where there are no names of services.
    pub(crate) fn services(&self) -> Option<SharedServices> {
        self.names.as_ref().map(|names| names.services.clone())
    }

    /// Has the containers of an engine answered like programs of this host, if they ask at its ports.
    pub(crate) fn admit(&self, engine: &EngineHandle) {
        // There is one engine in a process.
        let _ = self.engine.set(engine.clone());
    }
}

/// The same port for UDP and TCP; for port 0 one that is free for both.
async fn bind(address: SocketAddr) -> anyhow::Result<(UdpSocket, TcpListener)> {
    let mut tries = if address.port() == 0 { TRIES } else { 1 };
    loop {
        tries -= 1;
        let streams = TcpListener::bind(address).await;
        let streams = streams.with_context(|| format!("--listen-dns {address}, by TCP"))?;
        match UdpSocket::bind(streams.local_addr()?) {
            Ok(datagrams) => return Ok((datagrams, streams)),
            Err(error) if tries > 0 && error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error).with_context(|| format!("--listen-dns {address}, by UDP")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(address: Option<&str>, suffix: &str) -> DnsFlags {
        DnsFlags {
            listen_dns: address.map(|address| vec![address.to_owned()]),
            dns_suffix: suffix.to_owned(),
        }
    }

    async fn refused(address: &str, suffix: &str) -> String {
        let bound = DnsListeners::bind(&flags(Some(address), suffix), true).await;
        format!("{:#}", bound.expect_err("it cannot be"))
    }

    #[tokio::test]
    async fn a_port_that_is_taken_is_named() {
        let first = DnsListeners::bind(&flags(Some("127.0.0.1:0"), "berth"), true).await;
        let first = first.expect("a free port");
        let address = first.ports[0].0.local_addr().expect("an address").to_string();
        let error = refused(&address, "berth").await;
        assert!(error.contains(&format!("--listen-dns {address}, by TCP: ")));
        // The other half alone is enough.
        let (datagrams, streams) = first.ports.into_iter().next().expect("listeners");
        drop(streams);
        let error = refused(&address, "berth").await;
        assert!(error.contains(&format!("--listen-dns {address}, by UDP: ")));
        drop(datagrams);
        assert!(refused("127.0.0.1:0", "").await.contains("--dns-suffix"));
        for (address, has_usual) in [(Some(""), true), (None, false)] {
            let none = DnsListeners::bind(&flags(address, "berth"), has_usual).await;
            assert!(none.expect("nothing to take").is_empty());
        }
    }
}

//! Links of containers to services elsewhere: the engine has the sockets, and an ambassador in its process leads them on.

use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

use berth_discovery::ambassador::{PortRule, Route, RouteTimeouts, Target, proxy_link};
use berth_discovery::announce::services_directory;
use berth_discovery::services::{SharedServices, follow};
use berth_engine::{Protocol, RelaySocket, ServicePort, Services, SlotPool, relay_port};
use berth_sdk::EtcdClient;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long a connection waits for an instance that takes it; then it is closed.
const INSTANCE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection may go on when its instance has left and there is another.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest wait for the first list of services; without it there are none.
const INITIAL_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The services of the store, as an engine's links lead to them.
#[derive(Debug)]
pub(crate) struct StoreLinks {
    store: EtcdClient,
    services: SharedServices,
    /// Follows the store from the first link on, unless somebody else does it.
    watcher: OnceLock<JoinSet<()>>,
}

impl StoreLinks {
    /// After a copy that somebody keeps up to date, or else one of its own.
    pub(crate) fn new(store: EtcdClient, prefix: &str, followed: Option<SharedServices>) -> Self {
        let follower = match &followed {
            Some(_) => OnceLock::from(JoinSet::new()),
            None => OnceLock::new(),
        };
        Self {
            store,
            services: followed.unwrap_or_else(|| SharedServices::new(&services_directory(prefix))),
            watcher: follower,
        }
    }

    /// The copy that links go by.
    pub(crate) fn services(&self) -> &SharedServices {
        &self.services
    }

    /// In a Tokio runtime.
    fn follow(&self) {
        self.watcher.get_or_init(|| {
            let mut follower = JoinSet::new();
            follower.spawn(follow(self.store.clone(), self.services.clone()));
            follower
        });
    }
}

impl Services for StoreLinks {
    fn wait_until_loaded(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            self.follow();
            let mut changes = self.services.changes();
            let listed = async {
                while self.services.inspect(|services| services.is_none()) && changes.changed().await.is_ok()
                {
                }
            };
            if timeout(INITIAL_LIST_TIMEOUT, listed).await.is_err() {
                tracing::warn!("the store does not answer: links lead to containers of this host only");
            }
        })
    }

    fn ports(&self, service: &str) -> Vec<(u16, Protocol)> {
        self.services.inspect(|services| {
            let service = services.and_then(|services| services.find(service.as_bytes()));
            let endpoints = service.into_iter().flat_map(|service| service.endpoints());
            let ports = endpoints.filter_map(|endpoint| match endpoint.protocol.as_str() {
                "tcp" => Some((endpoint.port, Protocol::Tcp)),
                "udp" => Some((endpoint.port, Protocol::Udp)),
                _ => None,
            });
            ports.collect()
        })
    }

    fn proxy(
        &self,
        port: ServicePort,
        socket: RelaySocket,
        slots: SlotPool,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let target = Target {
            service: port.service,
            port: PortRule::Exactly(port.port),
            protocol: match port.protocol {
                Protocol::Tcp => "tcp",
                Protocol::Udp => "udp",
            },
        };
        let timeouts = RouteTimeouts {
            connect: INSTANCE_WAIT_TIMEOUT,
            drain: DRAIN_TIMEOUT,
        };
        self.follow();
        let listen = format!("{}:{}", port.address, port.port);
        let service = target.service.clone();
        let route = Route::new(self.services.clone(), target, listen, timeouts, slots);
        Box::pin(async move {
            match relay_port(socket) {
                Ok(port) => proxy_link(port, route).await,
                Err(error) => tracing::error!(service, %error, "a link leads nowhere"),
            }
        })
    }
}

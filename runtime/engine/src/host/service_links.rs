//! The way from containers to services elsewhere that they are linked to: sockets in the containers' networks, whose other side is
//! known to somebody else.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_exec::ServiceSocket;
use berth_plan::Protocol;
use berth_relay::RelayPlaces;
use tokio::runtime::Handle as Runtime;
use tokio::task::AbortHandle;

use crate::model::services::Services;

/// All of an engine: those of each running container.
#[derive(Debug)]
pub(crate) struct ServiceLinks {
    runtime: Runtime,
    services: Option<Arc<dyn Services>>,
    running: Mutex<BTreeMap<String, Vec<AbortHandle>>>,
}

impl ServiceLinks {
    pub(crate) fn new(runtime: Runtime, services: Option<Arc<dyn Services>>) -> Self {
        Self {
            runtime,
            services,
            running: Mutex::default(),
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, Vec<AbortHandle>>> {
        // The map is changed by whole entries only.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the services are known, but not for long.
    pub(crate) async fn known(&self) {
        if let Some(services) = &self.services {
            services.known().await;
        }
    }

    /// The ports of a service; none if there is no such service.
    pub(crate) fn ports(&self, service: &str) -> Vec<(u16, Protocol)> {
        let services = self.services.as_ref();
        services
            .map(|services| services.ports(service))
            .unwrap_or_default()
    }

    /// Begins to lead a container to its services.
    pub(crate) fn serve(&self, container: &str, sockets: Vec<ServiceSocket>, places: &RelayPlaces) {
        let Some(services) = self.services.as_ref().filter(|_| !sockets.is_empty()) else {
            return;
        };
        let _entered = self.runtime.enter();
        let led = sockets.into_iter().map(|(port, socket)| {
            let places = match port.protocol {
                Protocol::Tcp => places.tcp.for_port(),
                Protocol::Udp => places.udp.for_port(),
            };
            let way = services.lead(port, socket, places);
            self.runtime.spawn(way).abort_handle()
        });
        let led = led.collect();
        let before = self.running().insert(container.to_owned(), led);
        before.into_iter().flatten().for_each(|way| way.abort());
    }

    /// Leads a container no more. Its network is gone only when its sockets are.
    pub(crate) fn end(&self, container: &str) {
        let ways = self.running().remove(container);
        ways.into_iter().flatten().for_each(|way| way.abort());
    }
}

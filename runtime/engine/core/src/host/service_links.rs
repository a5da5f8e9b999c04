//! Links from containers to remote services: listening sockets in each container's network namespace, proxied
//! by the `Services` implementation.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_exec::ServiceSocket;
use berth_plan::Protocol;
use berth_relay::RelaySlots;
use tokio::runtime::Handle as Runtime;
use tokio::task::AbortHandle;

use crate::model::services::RemoteServices;

/// The service link proxies of all running containers.
#[derive(Debug)]
pub(crate) struct ServiceLinks {
    runtime: Runtime,
    services: Option<Arc<dyn RemoteServices>>,
    running: Mutex<BTreeMap<String, Vec<AbortHandle>>>,
}

impl ServiceLinks {
    pub(crate) fn new(runtime: Runtime, services: Option<Arc<dyn RemoteServices>>) -> Self {
        Self {
            runtime,
            services,
            running: Mutex::default(),
        }
    }

    fn lock_running(&self) -> MutexGuard<'_, BTreeMap<String, Vec<AbortHandle>>> {
        // Ignore mutex poisoning: a panic cannot leave a map entry half-updated.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits briefly for the list of services to load.
    pub(crate) async fn wait_until_loaded(&self) {
        if let Some(services) = &self.services {
            services.wait_until_loaded().await;
        }
    }

    /// The ports of a service; none if there is no such service.
    pub(crate) fn ports(&self, service: &str) -> Vec<(u16, Protocol)> {
        let services = self.services.as_ref();
        services.map(|services| services.ports(service)).unwrap_or_default()
    }

    /// Starts proxying a container's service links.
    pub(crate) fn serve(&self, container: &str, sockets: Vec<ServiceSocket>, slots: &RelaySlots) {
        let Some(services) = self.services.as_ref().filter(|_| !sockets.is_empty()) else {
            return;
        };
        let _entered = self.runtime.enter();
        let tasks = sockets.into_iter().map(|(port, socket)| {
            let slots = match port.protocol {
                Protocol::Tcp => slots.tcp.for_port(),
                Protocol::Udp => slots.udp.for_port(),
            };
            let proxy = services.proxy(container, port, socket, slots);
            self.runtime.spawn(proxy).abort_handle()
        });
        let tasks = tasks.collect();
        let previous = self.lock_running().insert(container.to_owned(), tasks);
        previous.into_iter().flatten().for_each(|proxy| proxy.abort());
    }

    /// Stops a container's proxies, whose sockets would keep its network namespace alive.
    pub(crate) fn stop(&self, container: &str) {
        let proxies = self.lock_running().remove(container);
        proxies.into_iter().flatten().for_each(|proxy| proxy.abort());
    }
}

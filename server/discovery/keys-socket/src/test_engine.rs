//! An engine for tests. Its containers reach even ports, and from the default network all.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_access::{CallingContainer, LocalEngine};
use berth_services::registrations::{LocalContainers, SharedServiceCache};
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(crate) struct TestEngine {
    pub(crate) is_on_default_network: AtomicBool,
    pub(crate) containers: Vec<Arc<CallingContainer>>,
    /// Container IDs, each with a name that its project defines.
    pub(crate) defined: Vec<(String, &'static str)>,
}

impl TestEngine {
    pub(crate) fn attach_to(self, cache: &SharedServiceCache) -> Arc<Self> {
        let engine = Arc::new(self);
        cache.set_local_containers(LocalContainers {
            engine: Arc::clone(&engine) as _,
            is_store_external: false,
            changes: watch::channel(()).1,
            registrations: watch::channel(Arc::default()).1,
        });
        engine
    }
}

impl LocalEngine for TestEngine {
    fn container_at(&self, _: IpAddr) -> Option<String> {
        None
    }

    fn describe(&self, container: &str) -> Option<Arc<CallingContainer>> {
        self.containers.iter().find(|one| one.id == container).cloned()
    }

    fn is_on_default_network(&self, _: &str) -> bool {
        self.is_on_default_network.load(Ordering::Relaxed)
    }

    fn reachable_address(&self, container: &str, target: SocketAddr, _: &str) -> Option<SocketAddr> {
        (self.is_on_default_network(container) || target.port().is_multiple_of(2)).then_some(target)
    }

    fn defines(&self, container: &str, name: &str) -> bool {
        self.defined.iter().any(|(id, own)| id == container && *own == name)
    }
}

//! Tracks the network endpoints of running containers, so that they can be restored if a bridge is deleted.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_plan::Endpoint;

/// The owner of a network namespace.
#[derive(Debug, Clone)]
pub(crate) enum NetnsOwner {
    /// A container keeps the network namespace alive; holds the PID of its main process.
    Container(u32),
    /// The engine keeps the network namespace alive through this descriptor.
    Engine(Arc<OwnedFd>),
}

/// The endpoints in one network namespace.
#[derive(Debug, Clone)]
pub(crate) struct NetnsEndpoints {
    pub(crate) owner: NetnsOwner,
    pub(crate) endpoints: Vec<Endpoint>,
}

/// Network endpoints by container ID.
#[derive(Debug, Default)]
pub(crate) struct EndpointRegistry(Mutex<BTreeMap<String, NetnsEndpoints>>);

impl EndpointRegistry {
    /// Replaces a container's endpoints.
    pub(crate) fn set(&self, id: &str, owner: NetnsOwner, endpoints: Vec<Endpoint>) {
        if !endpoints.is_empty() {
            self.lock().insert(id.to_owned(), NetnsEndpoints { owner, endpoints });
        }
    }

    /// Adds an endpoint to a running container.
    pub(crate) fn add(&self, id: &str, pid: u32, endpoint: Endpoint) {
        let new = || NetnsEndpoints {
            owner: NetnsOwner::Container(pid),
            endpoints: Vec::new(),
        };
        let mut all = self.lock();
        let entry = all.entry(id.to_owned()).or_insert_with(new);
        entry.endpoints.push(endpoint);
    }

    /// Removes an endpoint from whichever container has it.
    pub(crate) fn remove_endpoint(&self, endpoint: &Endpoint) {
        for entry in self.lock().values_mut() {
            entry
                .endpoints
                .retain(|other| other.host_interface != endpoint.host_interface);
        }
    }

    /// Removes all of a container's endpoints.
    pub(crate) fn remove(&self, id: &str) {
        self.lock().remove(id);
    }

    /// A snapshot of all endpoints.
    pub(crate) fn all(&self) -> Vec<(String, NetnsEndpoints)> {
        let all = self.lock();
        all.iter().map(|(id, entry)| (id.clone(), entry.clone())).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, NetnsEndpoints>> {
        // Poisoning is harmless: every update is a single insertion or removal.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

//! Where the containers that run are plugged in: from here their places return when somebody has deleted a bridge.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_plan::Endpoint;

/// Whose a network namespace is.
#[derive(Debug, Clone)]
pub(crate) enum NetnsOwner {
    /// That of a container, by its first process.
    Container(u32),
    /// One that the engine itself has.
    Engine(Arc<OwnedFd>),
}

/// The places in one network namespace.
#[derive(Debug, Clone)]
pub(crate) struct NetnsEndpoints {
    pub(crate) owner: NetnsOwner,
    pub(crate) endpoints: Vec<Endpoint>,
}

/// All of them, by the container's id.
#[derive(Debug, Default)]
pub(crate) struct EndpointRegistry(Mutex<BTreeMap<String, NetnsEndpoints>>);

impl EndpointRegistry {
    /// These are all of a container, from now on.
    pub(crate) fn set(&self, id: &str, owner: NetnsOwner, endpoints: Vec<Endpoint>) {
        if !endpoints.is_empty() {
            self.lock()
                .insert(id.to_owned(), NetnsEndpoints { owner, endpoints });
        }
    }

    /// A container that runs has one more.
    pub(crate) fn add(&self, id: &str, pid: u32, endpoint: Endpoint) {
        let new = || NetnsEndpoints {
            owner: NetnsOwner::Container(pid),
            endpoints: Vec::new(),
        };
        let mut all = self.lock();
        let entry = all.entry(id.to_owned()).or_insert_with(new);
        entry.endpoints.push(endpoint);
    }

    /// Nobody has this one any more.
    pub(crate) fn remove_endpoint(&self, endpoint: &Endpoint) {
        for entry in self.lock().values_mut() {
            entry
                .endpoints
                .retain(|other| other.host_interface != endpoint.host_interface);
        }
    }

    /// Its network goes.
    pub(crate) fn remove(&self, id: &str) {
        self.lock().remove(id);
    }

    /// What is there now.
    pub(crate) fn all(&self) -> Vec<(String, NetnsEndpoints)> {
        let all = self.lock();
        all.iter()
            .map(|(id, entry)| (id.clone(), entry.clone()))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, NetnsEndpoints>> {
        // Every change is one insertion or removal.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

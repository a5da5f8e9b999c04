//! Tracks a host's non-container services and their health.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use berth_futures::boxed;
use berth_wire::registration::{InstanceState, RegisteredPort, Registration, Registrations};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::health::{self, Health};
use crate::args::{ServiceAddress, ServiceFlags};

/// Channel that sends the current registrations to the task that writes them to the store.
pub(super) type RegistrationsSender = watch::Sender<Registrations>;

/// The services to register.
#[derive(Debug)]
pub(super) struct LocalRegistry {
    /// The registered service instances, keyed by instance ID.
    instances: BTreeMap<String, RegisteredInstance>,
    sender: RegistrationsSender,
}

#[derive(Debug)]
struct RegisteredInstance {
    flags: ServiceFlags,
    registration: Registration,
    health: watch::Receiver<Health>,
    /// The instance's health check tasks, which are cancelled when it is dropped.
    _checks: JoinSet<()>,
}

impl LocalRegistry {
    pub(super) fn new(sender: RegistrationsSender) -> Self {
        Self {
            instances: BTreeMap::new(),
            sender,
        }
    }

    /// Replaces the set of registered services. Unchanged instances stay registered and keep their health state.
    pub(super) fn replace(&mut self, services: Vec<ServiceFlags>) {
        let mut old = std::mem::take(&mut self.instances);
        for flags in services {
            for address in &flags.addr {
                let name = flags.name.as_deref().unwrap_or_default();
                let id = stable_instance_id(name, address);
                let same = old.remove(&id).filter(|old| old.flags == flags);
                let instance = same.unwrap_or_else(|| RegisteredInstance::new(&id, &flags, address));
                self.instances.insert(id, instance);
            }
        }
        self.publish();
    }

    /// Republishes the registrations on every health change, forever. Unhealthy instances are included so
    /// that `berth why` can explain them.
    pub(super) async fn publish_health_changes(&mut self) {
        loop {
            let mut changes = JoinSet::new();
            for instance in self.instances.values() {
                let mut health = instance.health.clone();
                let seen = health.borrow().clone();
                changes.spawn(boxed(async move {
                    // A closed channel means that the instance has no health check, so wait forever.
                    if health.wait_for(|health| *health != seen).await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }));
            }
            // Publish only after the health watchers are spawned, so that no health change is missed.
            self.publish();
            if changes.join_next().await.is_none() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn publish(&self) {
        let instances = self.instances.values();
        let list: Vec<_> = instances.map(|instance| Arc::new(instance.registration())).collect();
        self.sender.send_if_modified(|known| {
            let is_new = **known != list;
            *known = Arc::new(list);
            is_new
        });
    }
}

impl RegisteredInstance {
    fn new(id: &str, flags: &ServiceFlags, address: &ServiceAddress) -> Self {
        let state = match &flags.check {
            None => InstanceState::Healthy,
            Some(_) => InstanceState::Starting,
        };
        let (health, seen) = watch::channel(Health::new(state, String::new()));
        let mut checks = JoinSet::new();
        if let Some(check) = flags.check.clone() {
            checks.spawn(boxed(health::monitor(check, address.clone(), flags.clone(), health)));
        }
        Self {
            flags: flags.clone(),
            registration: build_registration(id, flags, address),
            health: seen,
            _checks: checks,
        }
    }

    /// The instance's registration, with its current health.
    fn registration(&self) -> Registration {
        let Health { state, reason, since } = self.health.borrow().clone();
        Registration {
            state,
            reason,
            since,
            ..self.registration.clone()
        }
    }
}

/// Builds a service discovery registration from the flags, in the same format as for a container.
fn build_registration(id: &str, flags: &ServiceFlags, address: &ServiceAddress) -> Registration {
    let tags = flags.tag.iter().map(|tag| tag.replace(',', r"\,"));
    let tags = tags.collect::<Vec<_>>().join(",");
    let mut service_variables = BTreeMap::new();
    if !tags.is_empty() {
        service_variables.insert("SERVICE_TAGS".to_owned(), tags);
    }
    Registration {
        container_id: id.to_owned(),
        name: flags.name.clone().unwrap_or_default(),
        image: String::new(),
        service_variables,
        labels: BTreeMap::new(),
        endpoints: vec![RegisteredPort {
            port: address.port,
            protocol: address.protocol.clone(),
            address: address.host.as_ref().map(|host| format!("{host}:{}", address.port)),
            published: Vec::new(),
        }],
        ..Registration::default()
    }
}

/// Derives a service instance ID, formatted like a container ID, from the host name, service name and
/// address, so that a restarted process reuses its store keys.
fn stable_instance_id(name: &str, address: &ServiceAddress) -> String {
    let host = nix::unistd::gethostname().unwrap_or_default();
    let part = |part: u8| {
        let mut hasher = DefaultHasher::new();
        (part, &host, name, address.to_string()).hash(&mut hasher);
        format!("{:016x}", hasher.finish())
    };
    (0..4).map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn publishes_healthy_and_unhealthy_instances() {
        let flags = |name: &str, addr: &[&str]| ServiceFlags {
            name: Some(name.to_owned()),
            addr: addr.iter().map(|text| text.parse().expect("an address")).collect(),
            tag: vec!["a,b".to_owned(), "c".to_owned()],
            check: None,
            interval: std::time::Duration::from_millis(10),
            timeout: std::time::Duration::from_secs(1),
            retries: 1,
        };
        let (sender, mut receiver) = watch::channel(Arc::default());
        let mut registry = LocalRegistry::new(sender);
        let mut checked = flags("checked", &["h:1"]);
        checked.check = Some(crate::args::ServiceCheck::Script("true".to_owned()));
        let mut failing = flags("failing", &["h:1"]);
        failing.check = Some(crate::args::ServiceCheck::Script("echo no; false".to_owned()));
        registry.replace(vec![flags("db", &["h:1", ":2/udp"]), checked, failing]);
        let list = Arc::clone(&receiver.borrow_and_update());
        let found = list.iter().filter(|registration| registration.is_found());
        assert_eq!((list.len(), found.count()), (4, 2));
        let db = list
            .iter()
            .find(|found| found.name == "db" && found.endpoints[0].port == 1)
            .expect("the first port");
        assert_eq!(db.container_id.len(), 64);
        assert_eq!(db.endpoints[0].address.as_deref(), Some("h:1"));
        assert_eq!(db.service_variables["SERVICE_TAGS"], r"a\,b,c");
        let is_settled = |list: &Registrations| {
            let state = |name: &str| list.iter().find(|found| found.name == name).map(|found| found.state);
            state("checked") == Some(InstanceState::Healthy) && state("failing") == Some(InstanceState::Unhealthy)
        };
        tokio::select! {
            () = registry.publish_health_changes() => {}
            settled = receiver.wait_for(is_settled) => {
                let settled = settled.expect("a registry");
                let failing = settled.iter().find(|found| !found.is_found()).expect("the failing one");
                assert!(failing.reason.contains("no"), "{}", failing.reason);
            }
        }
        registry.replace(Vec::new());
        assert!(receiver.borrow().is_empty());
    }
}

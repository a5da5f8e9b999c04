//! The keys of a container that registers itself: `PREFIX/NAME/PORT-PROTOCOL.ID`, and an instance document at
//! `PREFIX/_instances/NAME/ID.PORT-PROTOCOL`, from which other hosts learn who reaches the address.

use std::net::SocketAddr;

use berth_sdk::GetOptions;
use berth_wire::registration::{RegisteredPort, Registration};

use super::diff::{DesiredKeys, released_primary_keys};
use super::documents::{INSTANCES_SUBDIR, InstanceDocument, PortDocument, STATE_HEALTHY};
use super::host::hostname;
use super::instances::primary_key_of;
use super::service_settings::{ServiceSettings, task_service};
use super::transactions::now_rfc3339;
use super::{Announcer, StoreUnavailable};
use crate::reachability::own_network_namespace_id;

/// One port that a container registers.
#[derive(Debug, Clone, Copy)]
pub struct SelfRegistration<'a> {
    /// The name to register under.
    pub service: &'a str,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: &'a str,
    /// One of the container's own addresses, and the port.
    pub address: SocketAddr,
    /// The short container ID.
    pub id: &'a str,
    /// The container's name.
    pub name: &'a str,
    /// The container's image.
    pub image: &'a str,
    /// Its Compose project or stack.
    pub project: Option<&'a str>,
}

impl SelfRegistration<'_> {
    /// The instance document, as JSON.
    pub fn document(&self) -> String {
        let document = InstanceDocument {
            service: self.service.to_owned(),
            name: self.name.to_owned(),
            id: self.id.to_owned(),
            host: hostname(),
            network: own_network_namespace_id().to_owned(),
            image: self.image.to_owned(),
            tags: self.project.map(str::to_owned).into_iter().collect(),
            ports: vec![PortDocument {
                port: self.address.port(),
                protocol: self.protocol.to_owned(),
                address: self.address.to_string(),
                bridge: true,
                direct: String::new(),
            }],
            state: STATE_HEALTHY.to_owned(),
            reason: "it registered itself".to_owned(),
            since: now_rfc3339(),
            ..InstanceDocument::default()
        };
        serde_json::to_string(&document).unwrap_or_default()
    }
}

/// The key of the document that belongs to a self-registration's key.
pub fn self_document_key(key: &str) -> Option<String> {
    let (directory, name) = key.rsplit_once('/')?;
    let ((prefix, service), (port, id)) = (directory.rsplit_once('/')?, name.split_once('.')?);
    Some(format!("{prefix}/{INSTANCES_SUBDIR}/{service}/{id}.{port}"))
}

/// Whether the engine registers this port under this name whenever the container is healthy.
pub fn engine_registers(container: &Registration, service: &str, port: u16, protocol: &str) -> bool {
    let settings = ServiceSettings::new(container, port);
    let is_match = |endpoint: &RegisteredPort| endpoint.port == port && endpoint.protocol == protocol;
    container.endpoints.iter().any(is_match)
        && !settings.is_ignored()
        && (task_service(container).unwrap_or(&container.name) == service || settings.name() == Ok(Some(service)))
}

impl Announcer {
    /// Forgets the self-registrations that would take over a released primary key, which nobody would renew.
    pub(super) async fn exclude_self_registrations(&mut self, desired: &DesiredKeys) -> Result<(), StoreUnavailable> {
        let released = released_primary_keys(desired, &self.known);
        let released: Vec<String> = released.into_iter().map(str::to_owned).collect();
        for primary in released {
            let is_successor = |key: &&String| primary_key_of(key) == Some(&primary);
            while let Some(key) = self.known.others.keys().find(is_successor).cloned()
                && let Some(document) = self_document_key(&key)
                && self.read(&document, GetOptions::default()).await?.is_some()
            {
                self.known.others.remove(&key);
            }
        }
        Ok(())
    }
}

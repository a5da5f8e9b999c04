//! Filters a service's endpoints by instance tag, and drops addresses that would reach a different container
//! from this host.

use std::net::SocketAddrV4;

use berth_sdk::{EtcdClient, GetOptions, SdkError};
use berth_wire::etcd::Node;

use berth_services::endpoints::{EndpointOwners, INSTANCES_DIR, Instance, Reading, ServiceEndpoint};
use berth_services::error_codes::{KEY_NOT_FOUND, UNAUTHORIZED};
use berth_services::reachability::{Reachability, bridge_reachability};

/// Criteria for selecting a service's endpoints.
#[derive(Debug, Clone, Copy)]
pub(super) struct EndpointFilter<'a> {
    pub(super) store: &'a EtcdClient,
    /// The key prefix of all service registrations.
    pub(super) directory: &'a str,
    pub(super) name: Reading<'a>,
    pub(super) tag: Option<&'a str>,
}

impl<'f> EndpointFilter<'f> {
    /// A filter for each reading of a name. A user may be allowed only the keys of the name itself.
    pub(super) async fn all(
        store: &'f EtcdClient,
        directory: &'f str,
        name: &'f str,
        tag: Option<&'f str>,
    ) -> Vec<Self> {
        let mut filters = Vec::new();
        for name in Reading::all(name) {
            let filter = Self {
                store,
                directory,
                name,
                tag,
            };
            if name.project.is_none() || filter.is_readable().await {
                filters.push(filter);
            }
        }
        filters
    }

    /// The directory of its keys.
    pub(super) fn key(&self) -> String {
        format!("{}/{}", self.directory, self.name.stored)
    }

    async fn is_readable(&self) -> bool {
        let error = self.store.get(&self.key(), GetOptions::default()).await.err();
        error.is_none_or(|error| !error.is_store_refusal() || error.store_code() == Some(KEY_NOT_FOUND))
    }

    /// Returns, for each endpoint, whether it passes the filter. Reads the instances' JSON metadata from the
    /// store only when needed.
    pub(super) async fn matches(&self, mut endpoints: Vec<ServiceEndpoint>) -> Result<Vec<bool>, SdkError> {
        let mut instances = Vec::new();
        // Instance metadata is stored under the service name. If the user gave a container name, none is
        // found there, so search the metadata of all services.
        let own = format!("{}/{INSTANCES_DIR}/{}", self.directory, self.name.stored);
        for documents in [own, format!("{}/{INSTANCES_DIR}", self.directory)] {
            if !self.needs_instance_documents(&endpoints, &instances) {
                break;
            }
            instances = read_instances(self.store, &documents, self.tag.is_some()).await?;
        }
        let holders = EndpointOwners::new(&instances);
        holders.fill_ids(&mut endpoints);
        let is_match = |endpoint: &ServiceEndpoint| {
            let tags = holders
                .owner_of(endpoint)
                .map(|instance| instance.tags_of(endpoint.port));
            let is_tagged = |tag: &str| tags.is_some_and(|tags| tags.iter().any(|found| found == tag));
            !holders.is_shadowed(endpoint)
                && self.name.admits(holders.owner_of(endpoint))
                && self.tag.is_none_or(is_tagged)
        };
        Ok(endpoints.iter().map(is_match).collect())
    }

    /// Those of `addresses` that are in a container network to which this machine has no route.
    pub(super) async fn without_route<'a>(&self, mut addresses: Vec<&'a str>) -> Result<Vec<&'a str>, SdkError> {
        let all = format!("{}/{INSTANCES_DIR}", self.directory);
        let mut instances = read_instances(self.store, &format!("{all}/{}", self.name.stored), false).await?;
        if instances.is_empty() {
            instances = read_instances(self.store, &all, false).await?;
        }
        addresses.retain(|address| {
            let is_bridged = |one: &&Instance| one.ports.iter().any(|port| port.bridge && port.address == *address);
            let found = instances
                .iter()
                .find(is_bridged)
                .zip(address.parse::<SocketAddrV4>().ok());
            found.is_some_and(|(owner, address)| {
                bridge_reachability(&owner.network, &[*address.ip()]) == [Reachability::NoRoute]
            })
        });
        Ok(addresses)
    }

    fn needs_instance_documents(&self, endpoints: &[ServiceEndpoint], instances: &[Instance]) -> bool {
        let holders = EndpointOwners::new(instances);
        let mut named = endpoints.to_vec();
        holders.fill_ids(&mut named);
        let is_unknown = |endpoint: &ServiceEndpoint| holders.owner_of(endpoint).is_none();
        holders.needs_instance_metadata(&named)
            || self.tag.or(self.name.project).is_some() && named.iter().any(is_unknown)
    }
}

/// Reads the service instances' JSON metadata at and below a key. With `is_required`, a denial is an error.
async fn read_instances(store: &EtcdClient, key: &str, is_required: bool) -> Result<Vec<Instance>, SdkError> {
    fn collect_instances(node: &Node, documents: &mut Vec<Instance>) {
        documents.extend(node.value.as_deref().map(Instance::new));
        node.nodes.iter().for_each(|node| collect_instances(node, documents));
    }
    let options = GetOptions {
        recursive: true,
        ..GetOptions::default()
    };
    let mut documents = Vec::new();
    match store.get(key, options).await {
        Ok(response) => collect_instances(&response.event.node, &mut documents),
        Err(error) if is_required && error.store_code() == Some(UNAUTHORIZED) => return Err(error),
        // Treat a missing key or a permission error as having no instance metadata.
        Err(error) if error.is_store_refusal() => {}
        Err(error) => return Err(error),
    }
    Ok(documents)
}

//! Instances as Consul's JSON documents.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::net::Ipv6Addr;

use berth_services::registrations::InstanceInfo;
use berth_wire::registration::details::{CheckState, CheckStatus, NODE_MAINTENANCE_ID, TaggedAddress};
use serde::Serialize;

use super::DATACENTER;

/// One port of an instance, as one caller sees it.
pub(super) struct Item<'a> {
    /// The name that the caller has asked for.
    pub(super) service: &'a str,
    /// `None` for a key without a document.
    pub(super) instance: Option<&'a InstanceInfo>,
    pub(super) attributes: Cow<'a, BTreeMap<String, String>>,
    pub(super) container_port: u16,
    pub(super) host: String,
    pub(super) port: u16,
    /// Whether `host` is the container's own address, which has all its ports.
    pub(super) is_direct: bool,
}

#[derive(Serialize, Hash)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Node<'a> {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: &'a str,
    datacenter: &'static str,
    meta: BTreeMap<&'static str, &'a str>,
}

#[derive(Serialize, Hash)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Service<'a> {
    #[serde(rename = "ID")]
    id: String,
    service: &'a str,
    tags: &'a [String],
    address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<&'a str, Tagged>,
    meta: BTreeMap<&'a str, &'a str>,
    port: u16,
    weights: Weights,
    enable_tag_override: bool,
}

#[derive(Serialize, Hash)]
#[serde(rename_all = "PascalCase")]
struct Tagged {
    address: String,
    port: u16,
}

#[derive(Serialize, Hash)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u16,
    warning: u16,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Check<'a> {
    node: String,
    #[serde(rename = "CheckID")]
    pub(super) id: Cow<'a, str>,
    name: Cow<'a, str>,
    pub(super) status: CheckStatus,
    notes: &'a str,
    output: &'a str,
    /// Empty for a check of the node.
    #[serde(rename = "ServiceID")]
    pub(super) service_id: String,
    service_name: &'a str,
    service_tags: &'a [String],
}

/// An element of `health/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Health<'a> {
    node: Node<'a>,
    service: Service<'a>,
    checks: Vec<Check<'a>>,
}

/// An element of `catalog/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Placement<'a> {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: &'a str,
    datacenter: &'static str,
    node_meta: BTreeMap<&'static str, &'a str>,
    #[serde(rename = "ServiceID")]
    service_id: String,
    service_name: &'a str,
    service_tags: &'a [String],
    service_address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    service_tagged_addresses: BTreeMap<&'a str, Tagged>,
    service_weights: Weights,
    service_meta: BTreeMap<&'a str, &'a str>,
    service_port: u16,
    service_enable_tag_override: bool,
}

/// Replicas may share a service's ID, and Traefik merges equal IDs on one node. So each container is a node.
pub(super) fn node_name(container: &str, host: &str) -> String {
    format!("{container}.{host}")
}

/// A UUID that ends with a container's short ID.
pub(super) fn node_id(short_id: &str) -> String {
    format!("00000000-0000-0000-0000-{short_id:0>12}")
}

/// The ID of a port that the container has not given one.
pub(super) fn default_id(port: u16) -> String {
    format!("{port}-tcp")
}

impl<'a> Check<'a> {
    /// A check of the node.
    pub(super) fn new(node: String, state: &'a CheckState) -> Self {
        Self {
            node,
            id: Cow::from(&state.id),
            name: Cow::from(&state.name),
            status: state.status,
            notes: &state.notes,
            output: &state.output,
            service_id: String::new(),
            service_name: "",
            service_tags: &[],
        }
    }

    /// A passing check of the node, without notes.
    fn passing(node: String, id: impl Into<Cow<'a, str>>, name: impl Into<Cow<'a, str>>, output: &'a str) -> Self {
        Self {
            node,
            id: id.into(),
            name: name.into(),
            status: CheckStatus::Passing,
            notes: "",
            output,
            service_id: String::new(),
            service_name: "",
            service_tags: &[],
        }
    }

    pub(super) fn of_service(self, service_id: String, service_name: &'a str, service_tags: &'a [String]) -> Self {
        Self {
            service_id,
            service_name,
            service_tags,
            ..self
        }
    }
}

impl Item<'_> {
    pub(super) fn node_name(&self) -> String {
        match self.instance {
            Some(instance) => node_name(&instance.container, &instance.host),
            None => format!("{}:{}", self.host, self.port),
        }
    }

    pub(super) fn id(&self) -> String {
        let own = self.instance.map(|instance| &instance.details.service_id);
        own.filter(|id| !id.is_empty())
            .cloned()
            .unwrap_or_else(|| default_id(self.container_port))
    }

    pub(super) fn tags(&self) -> &[String] {
        self.instance.map_or(&[], |instance| &instance.tags)
    }

    fn node(&self) -> Node<'_> {
        let meta = self.instance.map(|instance| ("host", &*instance.host));
        Node {
            id: self.instance.map(|instance| node_id(&instance.id)).unwrap_or_default(),
            node: self.node_name(),
            address: &self.host,
            datacenter: DATACENTER,
            meta: meta.into_iter().collect(),
        }
    }

    /// A further address with the caller's host in it; `None` if that has no such port.
    fn tagged(&self, TaggedAddress { scheme, port, rest }: &TaggedAddress) -> Option<Tagged> {
        let port = if *port == self.container_port {
            self.port
        } else {
            Some(*port).filter(|_| self.is_direct)?
        };
        let address = match &self.host {
            host if scheme.is_empty() => host.clone(),
            host if host.parse::<Ipv6Addr>().is_ok() => format!("{scheme}://[{host}]:{port}{rest}"),
            host => format!("{scheme}://{host}:{port}{rest}"),
        };
        Some(Tagged { address, port })
    }

    pub(super) fn service(&self) -> Service<'_> {
        let details = self.instance.map(|instance| &instance.details);
        let (mut meta, mut tagged_addresses) = (BTreeMap::new(), BTreeMap::new());
        for (name, value) in self.attributes.iter().chain(details.iter().flat_map(|all| &all.meta)) {
            meta.insert(&**name, &**value);
        }
        for (name, address) in details.iter().flat_map(|details| &details.tagged) {
            tagged_addresses.extend(self.tagged(address).map(|tagged| (&**name, tagged)));
        }
        let weights = self.instance.map(InstanceInfo::weights);
        let (passing, warning) = weights.map_or((1, 1), |weights| (weights.passing, weights.warning));
        Service {
            id: self.id(),
            service: self.service,
            tags: self.tags(),
            address: &self.host,
            tagged_addresses,
            meta,
            port: self.port,
            weights: Weights { passing, warning },
            enable_tag_override: false,
        }
    }

    /// Consul's own check of a live node comes first. A container that is not healthy is in no list.
    pub(super) fn checks(&self) -> Vec<Check<'_>> {
        let output = "Agent alive and reachable";
        let mut checks = vec![Check::passing(
            self.node_name(),
            "serfHealth",
            "Serf Health Status",
            output,
        )];

        if let Some(state) = self.instance.and_then(|instance| instance.health_check(&self.id())) {
            let check = Check::passing(self.node_name(), state.id, state.name, "");
            checks.push(check.of_service(self.id(), self.service, self.tags()));
        }

        for state in self.instance.iter().flat_map(|instance| &instance.details.checks) {
            let check = Check::new(self.node_name(), state);
            checks.push(match &*state.id {
                NODE_MAINTENANCE_ID => check,
                _ => check.of_service(self.id(), self.service, self.tags()),
            });
        }
        checks
    }

    /// An element of `catalog/nodes`; `None` for a key without a document, whose node is named by its address.
    ///
    /// It has no address: Ocelot connects to the name of a node that has an instance's address, and none resolves.
    pub(super) fn listed_node(&self) -> Option<Node<'_>> {
        self.instance?;
        Some(Node {
            address: "",
            ..self.node()
        })
    }

    /// Hashes what Consul's catalog would hold of the item.
    pub(super) fn hash_registration(&self, hasher: &mut impl Hasher) {
        (self.node(), self.service()).hash(hasher);
    }

    pub(super) fn hash_checks(&self, hasher: &mut impl Hasher) {
        for check in self.checks() {
            (check.id, check.name, check.status as u8, check.notes, check.output).hash(hasher);
        }
    }

    pub(super) fn health(&self) -> Health<'_> {
        Health {
            node: self.node(),
            service: self.service(),
            checks: self.checks(),
        }
    }

    pub(super) fn placement(&self) -> Placement<'_> {
        let (node, service) = (self.node(), self.service());
        Placement {
            id: node.id,
            node: node.node,
            address: node.address,
            datacenter: node.datacenter,
            node_meta: node.meta,
            service_id: service.id,
            service_name: service.service,
            service_tags: service.tags,
            service_address: service.address,
            service_tagged_addresses: service.tagged_addresses,
            service_weights: service.weights,
            service_meta: service.meta,
            service_port: service.port,
            service_enable_tag_override: false,
        }
    }
}

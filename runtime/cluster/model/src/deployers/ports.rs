//! The hosts' ports that a deployer may publish: those that its grant lists, and those that its project has.

use berth_wire::docker::CreateRequest;
use berth_wire::grants::parse_ports;
use berth_wire::network::{IngressPort, Transport};

use super::claims::Shared;
use super::refusal::{Refusal, Rule};
use super::{Deployer, project_of_service};

/// Ports on the hosts. The address counts, since an admin's port on loopback must not become a public one.
pub(super) struct Published {
    /// Empty for all addresses.
    address: String,
    protocol: String,
    /// A port or a range. Empty or 0 asks for any free port.
    ports: String,
}

impl Published {
    pub(super) fn in_mesh(port: &IngressPort) -> Self {
        let protocol = match port.protocol {
            Transport::Tcp => "tcp",
            Transport::Udp => "udp",
        };
        Self {
            address: String::new(),
            protocol: protocol.to_owned(),
            ports: port.published.to_string(),
        }
    }

    pub(super) fn of_request(request: &CreateRequest) -> impl Iterator<Item = Self> {
        request.host_config.port_bindings.iter().flat_map(|(target, bindings)| {
            let protocol = target.split_once('/').map_or("tcp", |(_, protocol)| protocol);
            bindings.iter().flatten().map(|binding| Self {
                address: binding.host_ip.clone(),
                protocol: protocol.to_ascii_lowercase(),
                ports: binding.host_port.clone(),
            })
        })
    }

    /// Whether `port` of `wanted` opens nothing that is not open by this one.
    fn covers(&self, wanted: &Self, port: u16) -> bool {
        let has_address = matches!(self.address.as_str(), "" | "0.0.0.0") || self.address == wanted.address;
        has_address && self.protocol == wanted.protocol && parse_ports(&self.ports).is_ok_and(|own| own.contains(&port))
    }
}

impl Deployer<'_> {
    pub(super) fn check_published(&self, wanted: &Published) -> Result<(), Refusal> {
        if matches!(wanted.ports.as_str(), "" | "0") {
            return Ok(());
        }

        let refusal = || Rule::UnlistedPort.broken_by(format!("ports {}", wanted.ports));
        let range = parse_ports(&wanted.ports).map_err(|_| refusal())?;
        let unlisted = Vec::from_iter(range.filter(|port| !self.scope.lists_port(*port)));
        if unlisted.is_empty() {
            return Ok(());
        }

        let own = self.published_by_project();
        let is_own = |port: u16| own.iter().any(|own| own.covers(wanted, port));
        unlisted.into_iter().all(is_own).then_some(()).ok_or_else(refusal)
    }

    fn published_by_project(&self) -> Vec<Published> {
        let mut published = Vec::new();
        let services = self.state.services.live();
        for service in services.filter(|service| project_of_service(service) == Some(self.project)) {
            published.extend(service.current.settings.ingress.iter().map(Published::in_mesh));
            if let Some(task) = Shared::new(self.state).task_of(service, &service.current) {
                published.extend(Published::of_request(&task.request));
            }
        }
        published
    }
}

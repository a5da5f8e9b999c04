//! Links to other containers, and to services that run elsewhere.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use berth_plan::{LinkedHost, ServicePort};

use super::{ContainerTable, EventLoop};
use crate::host::service_links::ServiceLinks;
use crate::model::attachments::ContainerLink;
use crate::model::container::{Container, NetworkState, Status};
use crate::model::error::{Failure, LaunchFailure, LaunchFailureKind};
use crate::model::lifecycle::Phase;
use crate::model::links;
use crate::model::names::{Names, SHORT_ID_LEN};
use crate::model::network_failure::NetworkFailure;
use crate::model::services::LinkedService;

/// The hosts entries, variables and service ports that a container's links produce.
#[derive(Debug, Default)]
pub(super) struct ResolvedLinks {
    /// Entries for `/etc/hosts`.
    pub(super) hosts: Vec<LinkedHost>,
    pub(super) variables: Vec<String>,
    /// Ports proxied to remote services.
    pub(super) services: Vec<ServicePort>,
}

impl Container {
    /// Adds the link variables to a process's environment, without overriding existing ones.
    pub(super) fn add_link_variables(&self, env: &mut Vec<String>) {
        let name = |variable: &str| variable.split('=').next().unwrap_or_default().to_owned();
        let given = self.run.place.iter().flat_map(|network_state| &network_state.link_env);
        let given: Vec<String> = given
            .filter(|variable| env.iter().all(|existing| name(existing) != name(variable)))
            .cloned()
            .collect();
        env.extend(given);
    }
}

/// A read-only view of possible link targets: local containers and remote services.
#[derive(Debug, Clone, Copy)]
pub(super) struct LinkTargets<'a> {
    containers: &'a ContainerTable,
    names: &'a Names,
    services: &'a ServiceLinks,
}

impl LinkTargets<'_> {
    /// Formats a container's links for `docker inspect`.
    pub(super) fn inspect_links(&self, name: &str, links: &[ContainerLink]) -> Option<Vec<String>> {
        let documents = links.iter().filter_map(|link| {
            let target = match &link.service {
                Some(_) => &link.target,
                None => &self.containers.get(&link.target)?.container.name,
            };
            Some(links::format_link_for_inspect(target, name, link))
        });
        Some(documents.collect()).filter(|documents: &Vec<String>| !documents.is_empty())
    }

    /// The local container that a link names. A service such as `db` takes precedence over an ID that starts with it.
    pub(super) fn container_id(&self, reference: &str) -> Option<String> {
        let id = if reference.len() < SHORT_ID_LEN && !self.services.ports(reference).is_empty() {
            self.names.id_by_name(reference)
        } else {
            self.names.find(reference, self.containers.keys()).ok()
        };
        id.map(ToOwned::to_owned)
    }

    /// Resolves a link to a local container or, failing that, a remote service.
    pub(super) fn resolve_link(
        &self,
        text: &str,
        services: &mut BTreeMap<String, LinkedService>,
    ) -> Result<ContainerLink, NetworkFailure> {
        let id_of = |reference: &str| self.container_id(reference);
        let missing = match ContainerLink::parse(text, &id_of) {
            Err(missing @ NetworkFailure::NoSuchLinkTarget { .. }) => missing,
            parsed => return parsed,
        };
        let mut link = ContainerLink::parse_allowing_unknown_target(text, &id_of)?;
        self.add_service(&mut link, services)?;
        if link.service.is_some() { Ok(link) } else { Err(missing) }
    }

    /// Resolves a link to a service on another host if no local container matches its target. `services`
    /// holds the services that the container's other links already use.
    pub(super) fn add_service(
        &self,
        link: &mut ContainerLink,
        services: &mut BTreeMap<String, LinkedService>,
    ) -> Result<(), NetworkFailure> {
        if self.containers.contains_key(&link.target) {
            return Ok(());
        }
        if !services.contains_key(&link.target) {
            let ports = self.services.ports(&link.target);
            if !ports.is_empty() {
                let service = LinkedService::new(services.len(), ports)?;
                services.insert(link.target.clone(), service);
            }
        }
        link.service = services.get(&link.target).cloned();
        Ok(())
    }

    /// Resolves a container's links; linked containers must be running.
    pub(super) fn resolve_links(&self, container: &Container) -> Result<ResolvedLinks, LaunchFailure> {
        let mut linked = ResolvedLinks::default();

        // On a user-defined network a link is only a DNS alias.
        let named = container.attachments.iter().flat_map(|attachment| &attachment.links);
        for link in container.links.iter().chain(named) {
            let ports = link.service.iter();
            for port in ports.flat_map(|service| self.service_ports(link, service)) {
                // Avoid duplicate ports: one service may be linked under several aliases.
                if !linked.services.contains(&port) {
                    linked.services.push(port);
                }
            }
        }

        // Only links on the default bridge have hosts entries and variables.
        for link in &container.links {
            if let Some(service) = &link.service {
                linked.hosts.push(links::service_hosts_entry(link, service));
                let ports = linked.services.iter().filter(|port| port.address == service.address);
                let ports: Vec<_> = ports.map(|port| (port.port, port.protocol.to_string())).collect();
                let variables = links::link_environment(&container.name, link, &ports, service.address, &[]);
                linked.variables.extend(variables);
                continue;
            }

            let Some(entry) = self.containers.get(&link.target) else {
                continue;
            };
            let target = &entry.container;
            let address = link_target_address(target, container, link)?;
            linked.hosts.push(links::container_hosts_entry(link, target, address));
            let variables =
                links::link_environment(&container.name, link, &target.ports(), address, &target.config.env);
            linked.variables.extend(variables);
        }

        Ok(linked)
    }

    fn service_ports(&self, link: &ContainerLink, service: &LinkedService) -> Vec<ServicePort> {
        let now = self.services.ports(&link.target);
        let ports = service.all_ports(now).into_iter();
        let ports = ports.map(|(port, protocol)| ServicePort {
            service: link.target.clone(),
            address: service.address,
            port,
            protocol,
        });
        ports.collect()
    }
}

impl EventLoop {
    pub(super) fn link_targets(&self) -> LinkTargets<'_> {
        LinkTargets {
            containers: &self.containers,
            names: &self.names,
            services: &self.actions.shared.service_links,
        }
    }

    /// Updates the hosts files of containers linked to this one with its new address.
    pub(super) fn refresh_linked_hosts_files(&mut self, id: &str) {
        let linked: Vec<String> = self
            .containers
            .values()
            .filter(|entry| entry.lifecycle.phase() == Phase::Running)
            .filter(|entry| entry.container.links.iter().any(|link| link.target == id))
            .map(|entry| entry.container.id.clone())
            .collect();
        for other in linked {
            let container = Arc::clone(&self.containers[&other].container);
            // Leave this container's `/etc/hosts` unchanged if one of its other linked containers is not running.
            let Ok(ResolvedLinks { hosts, .. }) = self.link_targets().resolve_links(&container) else {
                continue;
            };
            let saved = self.update_and_save(&other, |container| {
                if let Some(network_state) = &mut container.run.place {
                    network_state.links = hosts;
                }
            });
            self.log_save_error(&other, saved);
            let former = container.run.place.as_ref().map(|state| state.links.clone());
            self.actions
                .update_linked_hosts(&self.containers[&other].container, former.unwrap_or_default());
        }
    }

    pub(super) fn remove_link(&mut self, parent: &str, alias: &str) -> Result<(), Failure> {
        let id = self.resolve_container_id(parent)?;
        let links = &self.containers[&id].container.links;
        if !links.iter().any(|link| link.alias == alias) {
            return Err(Failure::NoSuchThing(format!(
                "Cannot get parent /{parent} for name /{parent}/{alias}"
            )));
        }
        self.save_then_update(&id, |container| {
            container.links.retain(|link| link.alias != alias);
            // Match by alias only: `HostConfig.Links` contains the container's name at creation, and it may
            // have been renamed since.
            let suffix = format!("/{alias}");
            for list in container.host_config.links.iter_mut() {
                list.retain(|link| !link.ends_with(&suffix));
            }
        })?;
        Ok(())
    }
}

/// The address of a linked container, which must be running.
fn link_target_address(
    target: &Container,
    container: &Container,
    link: &ContainerLink,
) -> Result<Ipv4Addr, LaunchFailure> {
    let conflict = |message: String| LaunchFailure {
        message: message.into(),
        kind: LaunchFailureKind::Conflict,
    };
    if target.run.status != Status::Running {
        return Err(conflict(format!(
            "Cannot link to a non running container: /{} AS /{}/{}",
            target.name, container.name, link.alias
        )));
    }

    let mut addresses = target.run.place.iter().flat_map(NetworkState::addresses);
    let on_default_bridge = addresses.find(|address| address.is_default_bridge());
    on_default_bridge.map(|address| address.address).ok_or_else(|| {
        conflict(format!(
            "Cannot link to /{}, as it does not belong to the default network",
            target.name
        ))
    })
}

//! Creates and removes networks, and connects and disconnects containers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_wire::docker::{CreateRequest, EndpointSettings};

use super::EventLoop;
use super::overlays::Attempt;
use crate::host::random::new_id;
use crate::model::attachments::{Attachment, ContainerLink};
use crate::model::clock;
use crate::model::container::{Address, Container, NetworkState};
use crate::model::error::Failure;
use crate::model::inputs::{
    AfterClaim, ConnectedContainer, NetworkCommand, NetworkInput, NetworkWithContainers, Reply,
};
use crate::model::lifecycle::Phase;
use crate::model::network_failure::NetworkFailure;
use crate::model::networks::cluster::ClaimedAddresses;
use crate::model::networks::{
    Network, NetworkPhase, NetworkSpec, find_pseudo_network, requested_attachments, resolve_network,
};

const MAX_NETWORKS_PER_CONTAINER: usize = 64;

/// How many times network creation retries with another subnet if the allocated one turns out to be in use.
const SUBNET_TRIES: u32 = 8;

impl EventLoop {
    /// Carries out a client's network command. One that changes the host is completed by
    /// [`Self::handle_network_result`].
    pub(super) fn handle_network_command(&mut self, command: NetworkCommand) {
        // Send errors are ignored: the client may have disconnected.
        match command {
            NetworkCommand::Create { spec, reply } => self.create_network(*spec, SUBNET_TRIES, reply),
            NetworkCommand::List { reply } => {
                let networks = self.networks.ready_networks().into_iter();
                let networks = networks.map(|network| self.network_with_containers(network));
                drop(reply.send(Ok(networks.collect())));
            }
            NetworkCommand::ListBridges { reply } => {
                let bridges = self.networks.all().filter(|network| !network.is_overlay());
                drop(reply.send(Ok(bridges.cloned().collect())));
            }
            NetworkCommand::SyncCluster { reply } => {
                let is_from_disk = false;
                self.sync_cluster_network(is_from_disk);
                drop(reply.send(Ok(())));
            }
            NetworkCommand::Find { reference, reply } => {
                let found = self.networks.find(&reference);
                let found = found.map(|network| self.network_with_containers(network));
                drop(reply.send(found.map_err(Failure::from)));
            }
            NetworkCommand::Remove { reference, reply } => self.remove_network(&reference, reply),
            NetworkCommand::Connect {
                reference,
                container,
                settings,
                reply,
            } => self.connect(reference, &container, settings, None, reply),
            NetworkCommand::Disconnect {
                reference,
                container,
                force,
                reply,
            } => self.disconnect(&reference, &container, force, reply),
            NetworkCommand::Unlink { parent, alias, reply } => {
                let unlinked = self.remove_link(&parent, &alias);
                self.reply_when_durable(reply, unlinked);
            }
        }
    }

    /// Handles the result of a network action on the host.
    pub(super) fn handle_network_result(&mut self, input: NetworkInput) {
        match input {
            NetworkInput::Created {
                id,
                result,
                spec,
                tries,
                reply,
            } => self.on_network_created(&id, result, *spec, tries, reply),
            NetworkInput::Removed { id, result, reply } => {
                match &result {
                    Ok(()) => self.on_network_removed(&id),
                    Err(_) => self.networks.set_phase(&id, NetworkPhase::Ready),
                }
                self.reply_when_durable(reply, result.map_err(Failure::from));
            }
            NetworkInput::OverlayRemoved { id } => self.on_overlay_removed(&id),
            NetworkInput::Claimed { id, result, then } => self.on_claimed(&id, result, then),
            NetworkInput::Ports {
                id,
                endpoint_id,
                ports,
                recorded,
            } => self.persist_published_ports(&id, &endpoint_id, &ports, &recorded),
            NetworkInput::Joined {
                id,
                address,
                result,
                reply,
            } => {
                if result.is_ok() {
                    self.emit_endpoint_event_by_id(&id, &address, "connect");
                    self.choose_gateway(&id, &address, reply);
                } else {
                    self.roll_back_endpoint(&id, &address);
                    self.reply_when_durable(reply, result);
                }
            }
            NetworkInput::Rerouted { result, reply } => self.reply_when_durable(reply, result),
            NetworkInput::Left {
                id,
                address,
                result,
                reply,
            } => {
                // Release the IP address only if the disconnect succeeded. Otherwise it is still in use on the host.
                if result.is_ok() {
                    self.networks.release(&address);
                }
                self.emit_endpoint_event_by_id(&id, &address, "disconnect");
                self.reply_when_durable(reply, result);
            }
        }
    }

    fn create_network(&mut self, spec: NetworkSpec, tries: u32, reply: Reply<String>) {
        if self.closed {
            return drop(reply.send(Err(Failure::Stopping)));
        }
        let id = spec.id.clone().unwrap_or_else(new_id);
        if self.networks.get(&id).is_some() {
            let taken = NetworkFailure::Refused("another network has this id");
            return drop(reply.send(Err(taken.into())));
        }

        let default_bridge = self.actions.shared.bridge.clone();
        let network = match resolve_network(&self.networks, &spec, &id, &default_bridge, clock::now()) {
            Ok(network) => network,
            Err(failure) => return drop(reply.send(Err(failure))),
        };

        // Save the network's record first, so that after a crash the restarted engine finishes creating it.
        if let Err(error) = self.records.save_network(&network) {
            return drop(reply.send(Err(error.into())));
        }
        self.networks.insert(network.clone(), NetworkPhase::Creating);
        self.actions.create_network(network, spec, tries, reply);
    }

    /// Completes a network's creation or rolls it back. `tries` is the number of other subnets that may still be tried.
    fn on_network_created(
        &mut self,
        id: &str,
        result: Result<(), berth_exec::ExecError>,
        mut spec: NetworkSpec,
        tries: u32,
        reply: Reply<String>,
    ) {
        let Err(error) = result else {
            self.networks.set_phase(id, NetworkPhase::Ready);
            self.emit_network_event(id, "create");
            return self.reply_when_durable(reply, Ok(id.to_owned()));
        };

        let network = self.networks.remove(id);
        if let Err(error) = self.records.remove_network(id) {
            tracing::error!(network = id, %error, "cannot remove the record of a network that failed to create");
        }

        let is_subnet_taken = matches!(
            error,
            berth_exec::ExecError::Network(berth_exec::NetworkError::SubnetTaken { .. })
        );
        if !is_subnet_taken {
            return drop(reply.send(Err(error.into())));
        }
        match network {
            // Another process took the subnet first; try the next one, unless the user has chosen it.
            Some(network) if !network.chosen && tries > 0 => {
                spec.taken_subnets.push(network.subnet);
                self.create_network(spec, tries - 1, reply);
            }
            Some(_) | None => drop(reply.send(Err(NetworkFailure::Overlap.into()))),
        }
    }

    fn remove_network(&mut self, reference: &str, reply: Reply<()>) {
        if let Some((name, _)) = find_pseudo_network(reference) {
            return drop(reply.send(Err(NetworkFailure::Predefined(name.to_owned()).into())));
        }
        let network = match self.networks.find(reference) {
            Ok(network) if network.is_default_bridge() => Err(NetworkFailure::Predefined(network.name.clone())),
            // The cluster removes overlays; one arrives here only while local containers use it.
            Ok(network) if network.is_overlay() || !self.connected_containers(&network.id).is_empty() => {
                Err(NetworkFailure::InUse {
                    name: network.name.clone(),
                    id: network.id.clone(),
                })
            }
            result => result.cloned(),
        };
        match network {
            Ok(network) => {
                self.networks.set_phase(&network.id, NetworkPhase::Removing);
                self.actions.drop_network(&network, reply);
            }
            Err(failure) => drop(reply.send(Err(failure.into()))),
        }
    }

    fn on_network_removed(&mut self, id: &str) {
        // The bridge is already gone, so continue even if the network's record cannot be deleted, e.g. on a
        // full disk. The deletion stays pending.
        if let Err(error) = self.records.remove_network(id) {
            tracing::error!(network = id, %error, "the record of a removed network could not be removed");
        }
        self.emit_network_event(id, "destroy");
        self.networks.remove(id);
    }

    pub(super) fn emit_network_event(&self, id: &str, action: &str) {
        if let Some(network) = self.networks.get(id) {
            let attributes = [
                ("name".to_owned(), network.name.clone()),
                ("type".to_owned(), network.driver().to_owned()),
            ];
            self.events.publish("network", action, id, attributes.into());
        }
    }

    fn network_with_containers(&self, network: &Network) -> NetworkWithContainers {
        NetworkWithContainers {
            network: network.clone(),
            rows: self.connected_containers(&network.id),
        }
    }

    /// The containers with an endpoint on a network.
    pub(super) fn connected_containers(&self, id: &str) -> Vec<ConnectedContainer> {
        let containers = self.containers.values().map(|entry| &entry.container);
        let rows = containers.filter_map(|container| {
            let mut addresses = container.run.place.iter().flat_map(NetworkState::addresses);
            let address = addresses.find(|address| address.network == id)?;
            Some(ConnectedContainer {
                container: container.id.clone(),
                name: container.name.clone(),
                address: address.clone(),
            })
        });
        rows.collect()
    }

    /// Resolves the networks and links that a container create request asks for.
    pub(super) fn resolve_networks_and_links(
        &self,
        request: &CreateRequest,
    ) -> Result<(Vec<Attachment>, Vec<ContainerLink>), Failure> {
        let targets = self.link_targets();
        let mut services = BTreeMap::new();
        let id_of = |reference: &str| targets.container_id(reference);
        let mut requested = requested_attachments(&self.networks, request, &id_of)?;
        let links = request.host_config.links.iter().flatten();

        // On a user-defined network a link is only a DNS alias.
        if let Some(first) = requested.first_mut()
            && first.network != crate::model::attachments::BRIDGE_NETWORK_ID
        {
            for text in links {
                first
                    .links
                    .push(ContainerLink::parse_allowing_unknown_target(text, &id_of)?);
            }
            let user_defined = requested
                .iter_mut()
                .filter(|attachment| !attachment.is_default_bridge());
            for link in user_defined.flat_map(|attachment| &mut attachment.links) {
                targets.add_service(link, &mut services)?;
            }
            return Ok((requested, Vec::new()));
        }

        let links: Result<Vec<ContainerLink>, _> =
            links.map(|text| targets.resolve_link(text, &mut services)).collect();
        Ok((requested, links?))
    }

    /// Rejects a start early if a network is missing, so that clients get a not-found error.
    pub(super) fn check_networks(&self, id: &str) -> Result<(), Failure> {
        let container = &self.containers[id].container;
        if !self.actions.needs_bridge_address(&container.spec) {
            return Ok(());
        }
        for attachment in &container.attachments {
            if self.networks.get(&attachment.network).is_none() {
                self.networks.find(&attachment.name)?;
            }
        }
        Ok(())
    }

    /// Connects a container. `claimed` is `None` until its address in an overlay has been claimed.
    pub(super) fn connect(
        &mut self,
        reference: String,
        container_ref: &str,
        settings: Box<EndpointSettings>,
        claimed: Option<&ClaimedAddresses>,
        reply: Reply<()>,
    ) {
        match self.begin_connect(&reference, container_ref, &settings, claimed) {
            Ok(Attempt::NeedsClaims(id, requests)) => {
                let then = AfterClaim::Connect {
                    reference,
                    settings,
                    reply,
                };
                self.actions.claim_addresses(id, requests, then);
            }
            Ok(Attempt::Done(Some((id, address)))) => {
                let container = Arc::clone(&self.containers[&id].container);
                self.sync_attachments();
                self.actions
                    .join_network(&container, address, self.overlays_of(&container), reply);
            }
            Ok(Attempt::Done(None)) => self.reply_when_durable(reply, Ok(())),
            Err(failure) => drop(reply.send(Err(failure))),
        }
    }

    /// Records that a container is connected to a network. If it is running, returns the endpoint to create
    /// on the host.
    fn begin_connect(
        &mut self,
        reference: &str,
        container_ref: &str,
        settings: &EndpointSettings,
        claimed: Option<&ClaimedAddresses>,
    ) -> Result<Attempt<Option<(String, Address)>>, Failure> {
        let id = self.resolve_container_id(container_ref)?;
        if find_pseudo_network(reference).is_some() {
            return Err(NetworkFailure::HostNetwork.into());
        }
        let network = self.networks.find(reference)?.clone();
        let container = Arc::clone(&self.containers[&id].container);
        self.check_can_connect(&container, &network)?;

        let mut attachment = Attachment::from_settings(&network, settings, &|container_ref| {
            self.link_targets().container_id(container_ref)
        })?;
        if let Some(claimed) = claimed {
            self.assign_claims(std::slice::from_mut(&mut attachment), claimed)?;
        } else if let Some(request) = self.networks.missing_claim(&container, &attachment) {
            return Ok(Attempt::NeedsClaims(id, vec![request]));
        }

        // A container that does not run gets its endpoint at its next start.
        let address = match self.containers[&id].lifecycle.phase() {
            Phase::Idle | Phase::Waiting => None,
            Phase::Running => Some(self.allocate_extra_endpoint(&container, &network, &attachment)?),
            Phase::Starting | Phase::Cleaning | Phase::Erasing | Phase::Gone => {
                return Err(NetworkFailure::Busy.into());
            }
        };

        let saved = self.save_then_update(&id, |container| {
            container.attachments.push(attachment);
            if let Some(address) = &address {
                container.add_endpoint(address.clone());
            }
        });
        if let (Err(_), Some(address)) = (&saved, &address) {
            self.networks.release(address);
        }
        saved?;

        self.publish_registrations();
        Ok(Attempt::Done(address.map(|address| (id, address))))
    }

    fn check_can_connect(&self, container: &Container, network: &Network) -> Result<(), NetworkFailure> {
        if !self.actions.needs_bridge_address(&container.spec) {
            return Err(NetworkFailure::Shared);
        }
        if container.attachment(&network.id).is_some() {
            return Err(NetworkFailure::AlreadyConnected {
                container: container.name.clone(),
                network: network.name.clone(),
            });
        }
        if container.attachments.len() >= MAX_NETWORKS_PER_CONTAINER {
            return Err(NetworkFailure::Refused(
                "too many networks of one container: the limit is 64",
            ));
        }
        Ok(())
    }

    /// Allocates an endpoint for a running container, on its first unused interface name. It gets the default route
    /// only if the container has none.
    fn allocate_extra_endpoint(
        &mut self,
        container: &Container,
        network: &Network,
        attachment: &Attachment,
    ) -> Result<Address, NetworkFailure> {
        let used: BTreeSet<&str> = container.interfaces().collect();
        let mut names = (0..=MAX_NETWORKS_PER_CONTAINER).map(|number| format!("eth{number}"));
        let interface = names.find(|name| !used.contains(name.as_str())).unwrap_or_default();

        self.refresh_held_addresses();
        let mut address = self
            .networks
            .allocate_endpoint(attachment, &container.id, interface, new_id())?;
        if let Some(endpoint) = &mut address.endpoint {
            endpoint.routed = !network.internal && !container.has_default_route();
        }
        Ok(address)
    }

    /// Ends a connect. The new endpoint takes over only now that it works, so that a failure leaves the ports alone.
    fn choose_gateway(&mut self, id: &str, joined: &Address, reply: Reply<()>) {
        let is_routable = self
            .networks
            .get(&joined.network)
            .is_some_and(|network| !network.internal);
        let running = self
            .containers
            .get(id)
            .filter(|entry| matches!(entry.lifecycle.phase(), Phase::Running));
        let changed = running.filter(|_| is_routable).and_then(|entry| {
            let mut changed = Container::clone(&entry.container);
            changed.prefer_gateway(&joined.network).map(|former| (changed, former))
        });
        let Some((changed, former)) = changed else {
            return self.reply_when_durable(reply, Ok(()));
        };

        if let Err(error) = self.save_then_update(id, |container| *container = changed) {
            return drop(reply.send(Err(error.into())));
        }
        self.publish_registrations();
        self.actions.move_gateway(&self.containers[id].container, former, reply);
    }

    fn disconnect(&mut self, reference: &str, container_ref: &str, force: bool, reply: Reply<()>) {
        match self.begin_disconnect(reference, container_ref, force) {
            Ok(Some((id, address))) => {
                let container = Arc::clone(&self.containers[&id].container);
                self.actions.leave_network(&container, address, reply);
            }
            Ok(None) => self.reply_when_durable(reply, Ok(())),
            Err(failure) => drop(reply.send(Err(failure))),
        }
    }

    /// Records that a container has left a network. If it has an endpoint there, returns its ID and that endpoint,
    /// which is still to be removed on the host.
    fn begin_disconnect(
        &mut self,
        reference: &str,
        container_ref: &str,
        force: bool,
    ) -> Result<Option<(String, Address)>, Failure> {
        if find_pseudo_network(reference).is_some_and(|(name, _)| name == "host") {
            return Err(NetworkFailure::HostNetwork.into());
        }
        if find_pseudo_network(reference).is_none() && self.detach_from_missing_network(reference, container_ref)? {
            return Ok(None);
        }
        let network = self.networks.find(reference)?.clone();
        let id = match self.resolve_container_id(container_ref) {
            Err(_) if force => return Err(NetworkFailure::NoEndpoint(container_ref.to_owned()).into()),
            id => id?,
        };

        let container = Arc::clone(&self.containers[&id].container);
        // An attachment has the name in place of the ID if its network did not exist at the container's creation.
        let is_this_network =
            |attachment: &Attachment| attachment.network == network.id || attachment.network == network.name;
        if !self.actions.needs_bridge_address(&container.spec) || !container.attachments.iter().any(is_this_network) {
            return Err(NetworkFailure::NotConnected {
                container: container.id.clone(),
                network: network.name,
            }
            .into());
        }
        match self.containers[&id].lifecycle.phase() {
            Phase::Idle | Phase::Waiting | Phase::Running => {}
            Phase::Starting | Phase::Cleaning | Phase::Erasing | Phase::Gone => {
                return Err(NetworkFailure::Busy.into());
            }
        }

        let mut addresses = container.run.place.iter().flat_map(NetworkState::addresses);
        let address = addresses.find(|address| address.network == network.id).cloned();
        let routable = self.routable_networks();
        self.save_then_update(&id, |container| {
            container.attachments.retain(|attachment| !is_this_network(attachment));
            if let Some(address) = &address {
                container.remove_endpoint(address, |network| routable.contains(network));
            }
        })?;
        self.publish_registrations();
        Ok(address.map(|address| (id, address)))
    }

    /// Lets a stopped container leave a network that no longer exists, even if another one has its name now. Returns
    /// whether the request was about such a network.
    fn detach_from_missing_network(&mut self, reference: &str, container_ref: &str) -> Result<bool, Failure> {
        let Ok(id) = self.resolve_container_id(container_ref) else {
            return Ok(false);
        };
        let entry = &self.containers[&id];
        let is_stopped = matches!(entry.lifecycle.phase(), Phase::Idle | Phase::Waiting);
        let missing = entry.container.attachments.iter().position(|attachment| {
            let is_meant = attachment.name == reference || attachment.network == reference;
            is_meant && self.networks.get(&attachment.network).is_none()
        });
        let Some(index) = missing.filter(|_| is_stopped) else {
            return Ok(false);
        };

        self.save_then_update(&id, |container| drop(container.attachments.remove(index)))?;
        self.publish_registrations();
        Ok(true)
    }

    /// IDs of the networks with external access, that is, those not created with `--internal`.
    fn routable_networks(&self) -> BTreeSet<String> {
        let ready = self.networks.ready_networks().into_iter();
        let routable = ready.filter(|network| !network.internal);
        routable.map(|network| network.id.clone()).collect()
    }

    /// Rolls back a failed connect.
    fn roll_back_endpoint(&mut self, id: &str, address: &Address) {
        self.networks.release(address);
        if self.containers.contains_key(id) {
            let routable = self.routable_networks();
            let saved = self.update_and_save(id, |container| {
                container
                    .attachments
                    .retain(|attachment| attachment.network != address.network);
                container.remove_endpoint(address, |network| routable.contains(network));
            });
            self.log_save_error(id, saved);
            self.publish_registrations();
        }
    }

    fn emit_endpoint_event_by_id(&self, id: &str, address: &Address, action: &str) {
        if let Some(entry) = self.containers.get(id) {
            self.emit_endpoint_event(&entry.container, address, action);
        }
    }

    /// Emits a network `connect` or `disconnect` event.
    pub(super) fn emit_endpoint_event(&self, container: &Container, address: &Address, action: &str) {
        let network = self.networks.get(&address.network);
        let (name, driver) = network.map_or(("", "bridge"), |network| (network.name.as_str(), network.driver()));
        let attributes = [("container", container.id.as_str()), ("name", name), ("type", driver)];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned()));
        self.events
            .publish("network", action, &address.network, attributes.into());
    }
}

//! A container's service discovery registration and health check.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use berth_access::OwnPorts;
use berth_plan::Network;
use berth_wire::keys_labels::PROJECT_LABEL;
use berth_wire::labels::OWNER_LABEL;
use berth_wire::labels::proxies::is_proxy_tag;
use berth_wire::maps::CollectMap as _;

use super::{Container, Status};
use crate::model::checks::LabelChecks;
use crate::model::clock;
use crate::model::error::InvalidRequest;
use crate::model::health::{HealthCheck, HealthStatus};
use crate::model::registration::{InstanceState, RegisteredPort, Registration};
use crate::model::self_registration::has_registered;

/// Prefix of registrator-style variables.
const SERVICE_VARIABLE_PREFIX: &str = "SERVICE_";

/// Maximum number of a container's ports registered for service discovery, since each takes a key in the
/// store. The lowest ports are kept. Only large port ranges exceed the limit.
const MAX_REGISTERED_PORTS: usize = 4096;

impl Container {
    /// The container's health check, if any.
    pub(crate) fn health_check(&self) -> Option<HealthCheck> {
        // Ignore invalid health check settings: they were rejected or reported when the container was created.
        let labels = LabelChecks::from_labels(&self.config.labels, self.config.shell.as_deref());
        let mut checks = labels.unwrap_or_default();
        if checks.probes.is_empty() {
            let (from_settings, _) = self.service_checks();
            checks.probes = from_settings.probes;
            checks.interval = checks.interval.or(from_settings.interval);
            checks.timeout = checks.timeout.or(from_settings.timeout);
        }
        HealthCheck::resolve(self.config.healthcheck.as_ref(), self.config.shell.as_deref(), checks)
    }

    /// Parses health checks from Registrator-style `SERVICE_*` settings. Also returns an error for each invalid one.
    pub(crate) fn service_checks(&self) -> (LabelChecks, Vec<InvalidRequest>) {
        let labels = self.config.labels.iter();
        let labels = labels.filter(|(name, _)| name.starts_with(SERVICE_VARIABLE_PREFIX));
        let mut settings: BTreeMap<String, String> =
            labels.map(|(name, value)| (name.clone(), value.clone())).collect_map();
        settings.extend(self.service_variables());
        let ports = self.ports().into_iter();
        let first = ports
            .filter(|(_, protocol)| protocol == "tcp")
            .map(|(port, _)| port)
            .min();
        LabelChecks::from_service_settings(&settings, first, self.config.shell.as_deref())
    }

    /// The address to probe: the container's own, or localhost in host network mode.
    pub(crate) fn probe_address(&self) -> Option<IpAddr> {
        if self.host_config.network_mode == "host" {
            return Some(Ipv4Addr::LOCALHOST.into());
        }
        self.address().map(|endpoint| endpoint.address.into())
    }

    /// The container's service discovery registration; `None` if the container has no ports, is neither
    /// running nor restarting, or is unreachable. `owner` is the container that owns the network namespace
    /// (this one or the one it joined), or `None` if that container has exited.
    pub(crate) fn registration(&self, owner: Option<&Self>, self_registered: &OwnPorts) -> Option<Registration> {
        if !self.is_registrable(owner) {
            return None;
        }
        let ports = self.ports();
        if ports.is_empty() && self_registered.all().next().is_none() {
            return None;
        }

        // A flapping container is registered without its address.
        let endpoint = owner.and_then(Self::address).filter(|_| self.run.damped.is_none());
        let address = endpoint.map(|endpoint| endpoint.address);
        let endpoints = ports.into_iter().take(MAX_REGISTERED_PORTS).map(|(port, protocol)| {
            let mappings = owner.map(|owner| owner.port_mappings(port, &protocol));
            let published = mappings.into_iter().flatten();
            let published =
                Vec::from_iter(published.map(|mapping| SocketAddr::new(mapping.host_ip, mapping.host_port)));
            RegisteredPort {
                port,
                protocol,
                address: address.map(|address| format!("{address}:{port}")),
                published,
            }
        });

        let has_lost_network = owner.is_none();
        let (state, reason) = if has_lost_network && self.run.status == Status::Running {
            let reason = "the container whose network it has has ended: restart this one, too";
            (InstanceState::Unhealthy, reason.to_owned())
        } else if self.is_held_for_registration(self_registered) {
            let reason = "it has not yet registered itself, as its service's other tasks have";
            (InstanceState::Starting, reason.to_owned())
        } else {
            self.instance_state()
        };

        let mut registration = Registration {
            container_id: self.id.clone(),
            name: self.name.clone(),
            image: self.image.clone(),
            service_variables: self.service_variables(),
            labels: self.registered_labels(),
            endpoints: endpoints.collect(),
            state,
            reason,
            since: clock::render(self.state_since()),
        };

        if self.run.health.is_some() {
            registration.set_has_health_check();
        }
        if self.is_of_deployer() {
            self.drop_unchecked_names(&mut registration.service_variables);
            self.drop_unchecked_names(&mut registration.labels);
        }
        self.add_self_registered(&mut registration, self_registered);
        if let Some(reason) = &self.run.maintenance
            && registration.is_found()
        {
            registration.begin_maintenance(reason);
        }
        Some(registration)
    }

    /// Whether only the wait for its own registration keeps the container out of lookups.
    fn is_held_for_registration(&self, self_registered: &OwnPorts) -> bool {
        self.run.registration_timeout.is_some() && !has_registered(self_registered) && self.healthy_since().is_some()
    }

    /// Since when the container has been running and healthy; `None` if it is not.
    pub(crate) fn healthy_since(&self) -> Option<i64> {
        let is_healthy = self.run.status == Status::Running && self.instance_state().0 == InstanceState::Healthy;
        is_healthy.then(|| self.state_since())
    }

    /// Whether the container's status and network allow a registration. See [`Self::registration`] for `owner`.
    fn is_registrable(&self, owner: Option<&Self>) -> bool {
        match (self.run.status, owner) {
            (Status::Created | Status::Exited | Status::Removing | Status::Dead, _) => false,
            // It stays registered without its network, so that its state can say what is wrong.
            (Status::Running | Status::Restarting, None) => true,
            (Status::Running, Some(owner)) => owner.address().is_some() || owner.spec.network == Network::Host,
            (Status::Restarting, Some(owner)) => match owner.spec.network {
                Network::Bridge => !owner.attachments.is_empty(),
                Network::Host => true,
                Network::None | Network::Joined => false,
            },
        }
    }

    /// Also warns of an ignored check: checks start with the container, before these ports are known.
    fn add_self_registered(&self, registration: &mut Registration, ports: &OwnPorts) {
        for port in ports.all() {
            registration.add_self_registered(port);
        }
        for (port, (_, description)) in &ports.described {
            let mut description = description.clone();
            description
                .tags
                .retain(|tag| !self.is_of_deployer() || !is_proxy_tag(tag));
            registration.describe(*port, &description);
        }
        for port in &ports.taken_over {
            registration.set_taken_over(*port, true);
        }
        if let Some(port) = ports.all().next().map(|port| port.address.port())
            && registration.is_found()
            && let Some(invalid) = self.service_checks().1.first()
        {
            registration.reason = format!(
                "a check is ignored: {invalid}; name a port that is not exposed, as in SERVICE_{port}_CHECK_HTTP"
            );
        }
    }

    fn is_of_deployer(&self) -> bool {
        self.config.labels.contains_key(OWNER_LABEL)
    }

    /// Removes the names that an image gives to a deployer's container, if they could be another project's
    /// `PROJECT_NAME`. The cluster has checked those of the request.
    fn drop_unchecked_names(&self, settings: &mut BTreeMap<String, String>) {
        let requested = self.keys.as_ref().map(|keys| keys.service_names(&self.name));
        let requested = requested.unwrap_or_default();
        settings.retain(|setting, name| {
            let is_name = setting.starts_with(SERVICE_VARIABLE_PREFIX) && setting.to_uppercase().ends_with("_NAME");
            !is_name || !name.contains('_') || requested.contains(name)
        });
    }

    fn registered_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.config.labels.clone();
        if let Some(identity) = &self.keys {
            labels.insert(PROJECT_LABEL.to_owned(), identity.project.clone().unwrap_or_default());
        }
        labels
    }

    /// The container's service discovery state, with a reason if it is not healthy.
    fn instance_state(&self) -> (InstanceState, String) {
        let run = &self.run;
        let health = run.health.as_ref();
        if let Some(damped) = run.damped.as_ref().filter(|_| !run.draining && !run.paused) {
            return (InstanceState::Unhealthy, damped.reason.clone());
        }

        if run.status == Status::Restarting {
            let cause = berth_wire::causes::exit_suffix(run.exit_code, run.ended_for_memory());
            let reason = format!("it ended with exit code {} and is started again{cause}", run.exit_code);
            return (InstanceState::Starting, reason);
        }
        if run.draining {
            return (InstanceState::Draining, "it is being stopped".to_owned());
        }
        if run.paused {
            return (InstanceState::Paused, "its processes stand still".to_owned());
        }

        let unwell = health.filter(|health| health.status != HealthStatus::Healthy);
        let failure = unwell.and_then(|health| health.public_failure(&self.health_check()?));
        match health.map(|health| (health.status, failure)) {
            None | Some((HealthStatus::Healthy, _)) => (InstanceState::Healthy, String::new()),
            Some((HealthStatus::Starting, None)) => {
                (InstanceState::Starting, "its first health check is not over".to_owned())
            }
            Some((HealthStatus::Starting, Some(failure))) => {
                let reason = format!("no health check has succeeded yet: {failure}");
                (InstanceState::Starting, reason)
            }
            Some((HealthStatus::Unhealthy, failure)) => {
                let failure = failure.unwrap_or_default();
                (InstanceState::Unhealthy, format!("its health check fails: {failure}"))
            }
        }
    }

    fn state_since(&self) -> i64 {
        let run = &self.run;
        // While a flapping container is kept out of service discovery, its state changes are not published,
        // so report when that period began.
        if let Some(damped) = run.damped.as_ref().filter(|_| !run.draining && !run.paused) {
            return damped.since;
        }
        let began = if run.status == Status::Restarting {
            run.finished_at
        } else {
            run.started_at
        };
        run.state_since.max(began)
    }

    /// The container's `SERVICE_*` environment variables.
    fn service_variables(&self) -> BTreeMap<String, String> {
        let variables = self.spec.env.iter();
        variables
            .filter(|variable| variable.starts_with(SERVICE_VARIABLE_PREFIX))
            .filter_map(|variable| variable.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect_map()
    }
}

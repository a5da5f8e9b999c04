//! Builds container create requests from a service.

use std::collections::BTreeSet;

use berth_wire::docker::{CreateRequest, EndpointSettings, NetworkingConfig};
use berth_wire::hooks::POST_START_LABEL;
use berth_wire::labels::NEIGHBOURS_LABEL;
use berth_wire::reference::Reference;
use sha2::{Digest as _, Sha256};

use crate::names;
use crate::project::Project;
use crate::service::{ContainerRef, Service};

/// Docker's default network, where containers can find each other only through links.
const DEFAULT_BRIDGE_NETWORK: &str = "bridge";

/// A callback that maps a service name to the names of its existing or planned containers.
pub(crate) type ContainerNameLookup<'a> = &'a dyn Fn(&str) -> Vec<String>;

impl Project {
    /// The name of a service's container: its `container_name`, or one built from the project, service and
    /// replica number.
    #[must_use]
    pub fn container_name(&self, service: &Service, number: u32) -> String {
        let explicit = service.container_name.clone();
        explicit.unwrap_or_else(|| self.generated_container_name(&service.name, number))
    }

    fn generated_container_name(&self, service: &str, number: u32) -> String {
        let Self { name, separator, .. } = self;
        format!("{name}{separator}{service}{separator}{number}")
    }

    /// Whether the Compose files name the service's image explicitly.
    #[must_use]
    pub fn has_explicit_image_name(&self, service: &Service) -> bool {
        let default_name = self.default_image_name(service);
        let own_default = Reference::parse(&default_name).and_then(|name| name.in_project(&self.name));
        let is_default = service.image == default_name || own_default.is_ok_and(|own| own.to_string() == service.image);
        service.build.is_none() || !is_default
    }

    /// The image name for a service without an `image` key.
    pub(crate) fn default_image_name(&self, service: &Service) -> String {
        format!("{}{}{}", self.name, self.separator, service.name)
    }

    /// The names that a service's containers will have.
    pub(crate) fn planned_container_names(&self, service: &str) -> Vec<String> {
        let Some(service) = self.services.get(service) else {
            return vec![self.generated_container_name(service, 1)];
        };
        (1..=service.scale.max(1))
            .map(|number| self.container_name(service, number))
            .collect()
    }

    /// The create request common to all of a service's containers, without replica number or Compose labels.
    pub(crate) fn base_request(&self, service: &Service, names_of: ContainerNameLookup<'_>) -> CreateRequest {
        let first_container = |other: &ContainerRef| match other {
            ContainerRef::Container(name) => name.clone(),
            ContainerRef::Service(name) => names_of(name).into_iter().next().unwrap_or_default(),
        };

        let mut host = service.host.clone();
        let modes = [&mut host.network_mode, &mut host.pid_mode, &mut host.ipc_mode];
        for (mode, other) in modes.into_iter().zip(&service.shares.namespaces) {
            if let Some(other) = other {
                *mode = format!("container:{}", first_container(other));
            }
        }
        let volumes = service
            .shares
            .volumes
            .iter()
            .map(|(other, mode)| format!("{}:{mode}", first_container(other)));
        host.volumes_from = Some(volumes.collect::<Vec<String>>()).filter(|list| !list.is_empty());

        let mut networking = NetworkingConfig::default();
        if service.networks.is_empty() {
            if ["", DEFAULT_BRIDGE_NETWORK, "default"].contains(&host.network_mode.as_str()) {
                host.links = Some(self.legacy_links(service, names_of)).filter(|links| !links.is_empty());
            }
        } else {
            for (key, settings) in &service.networks {
                let name = self.networks.get(key).map_or(key, |network| &network.create.name);
                let settings = self.network_endpoint_settings(service, key, settings, names_of);
                networking.endpoints_config.insert(name.clone(), Some(settings));
            }
        }

        CreateRequest {
            config: service.config.clone(),
            host_config: host,
            networking_config: networking,
        }
    }

    /// Like [`Self::base_request`], for a container that is no task.
    fn plain_request(&self, service: &Service, names_of: ContainerNameLookup<'_>) -> CreateRequest {
        let mut request = self.base_request(service, names_of);
        request.config.labels.extend(service.labels.for_plain_container());
        request
    }

    /// A service's endpoint settings for one network: its name as an alias, and links to containers on the
    /// same network.
    fn network_endpoint_settings(
        &self,
        service: &Service,
        key: &str,
        settings: &EndpointSettings,
        names_of: ContainerNameLookup<'_>,
    ) -> EndpointSettings {
        let mut settings = settings.clone();
        let mut aliases = vec![service.name.clone()];
        aliases.extend(settings.aliases.take().unwrap_or_default());
        settings.aliases = Some(aliases);

        let is_on_network = |other: &ContainerRef| match other {
            ContainerRef::Container(_) => true,
            ContainerRef::Service(name) => {
                let other = self.services.get(name);
                other.is_some_and(|other| other.networks.iter().any(|(other, _)| other == key))
            }
        };
        let mut links = Vec::new();
        for (other, alias) in service.shares.links.iter().filter(|(other, _)| is_on_network(other)) {
            match other {
                ContainerRef::Container(name) => links.push(format!("{name}:{alias}")),
                ContainerRef::Service(name) => {
                    links.extend(names_of(name).iter().map(|name| format!("{name}:{alias}")))
                }
            }
        }
        settings.links = (!links.is_empty()).then_some(links);
        settings
    }

    /// Builds a service's links for the default bridge network, with extra aliases so that legacy
    /// applications get variables such as `DB_1_PORT` and `PROJECT_DB_1_PORT`.
    fn legacy_links(&self, service: &Service, names_of: ContainerNameLookup<'_>) -> Vec<String> {
        let mut links = Vec::new();
        for (other, alias) in &service.shares.links {
            match other {
                ContainerRef::Container(name) => links.push(format!("{name}:{alias}")),
                ContainerRef::Service(target) => {
                    for (name, number) in names_of(target).iter().zip(1..) {
                        if number == 1 {
                            links.push(format!("{name}:{alias}"));
                        }
                        links.push(format!("{name}:{target}_{number}"));
                        links.push(format!("{name}:{}_{target}_{number}", self.name));
                    }
                }
            }
        }
        links.dedup();
        links
    }

    /// The service's config hash. Containers are recreated when it changes.
    pub(crate) fn config_hash(&self, service: &Service) -> String {
        // Hash only the first container name of each referenced service, so that scaling it does not change
        // this service's hash.
        let first = |name: &str| self.planned_container_names(name).into_iter().take(1).collect();
        let request = self.plain_request(service, &first);
        let document = serde_json::json!([request, service.uploads, service.platform]);
        let digest = Sha256::digest(format!("{document}{}", service.hooks.label().unwrap_or_default()));
        hex::encode(digest)
    }

    pub(crate) fn config_files_label(&self) -> String {
        let files = self.files.iter().map(|file| file.to_string_lossy().into_owned());
        files.collect::<Vec<_>>().join(",")
    }

    /// The create request for one container, with all Compose labels. `number` is its replica number, and `image` is
    /// the ID of its image, if that exists.
    pub(crate) fn build_create_request(
        &self,
        service: &Service,
        number: u32,
        image: Option<&str>,
        names_of: ContainerNameLookup<'_>,
    ) -> CreateRequest {
        let mut request = self.plain_request(service, names_of);
        // Only the cluster reads this label, so a container is not recreated for it.
        let stateless = service.labels.of_service.get_key_value("berth.stateless");
        let stateless = stateless.map(|(name, value)| (name.clone(), value.clone()));
        request.config.labels.extend(stateless);

        // This depends on which host is asked, so it is no part of the hash.
        let host = service.mounts.decided.container_host.iter();
        request
            .config
            .env
            .extend(host.map(|host| format!("constraint:node=={host}")));

        let labels = &mut request.config.labels;
        labels.extend(names::container_labels(&self.name, &service.name));
        for (name, value) in [
            (names::CONTAINER_NUMBER_LABEL, number.to_string()),
            (names::CONFIG_HASH_LABEL, self.config_hash(service)),
            (names::IMAGE_LABEL, image.unwrap_or_default().to_owned()),
            (names::DEPENDS_ON_LABEL, service.depends_on_label()),
            (names::WORKING_DIR_LABEL, self.directory.to_string_lossy().into_owned()),
            (names::CONFIG_FILES_LABEL, self.config_files_label()),
        ] {
            labels.insert(name.to_owned(), value);
        }

        if !service.hooks.post_start.is_empty() {
            labels.insert(POST_START_LABEL.to_owned(), service.hooks.post_start.len().to_string());
        }

        let neighbours: BTreeSet<&str> = self.neighbours(service).into_iter().map(|(_, name)| name).collect();
        if !neighbours.is_empty() {
            labels.insert(NEIGHBOURS_LABEL.to_owned(), Vec::from_iter(neighbours).join(","));
        }
        request
    }

    /// Whether other projects can be expected in the network with this key.
    fn is_shared_network(&self, key: &str) -> bool {
        let network = self.networks.get(key);
        network.is_some_and(|network| network.create.name != format!("{}_{key}", self.name))
    }

    /// The names and aliases of the other services in a service's networks, each after that of the network. Only a
    /// service that can meet other projects has any.
    pub(crate) fn neighbours(&self, service: &Service) -> Vec<(&str, &str)> {
        let mut entries = Vec::new();
        if !service.networks.iter().any(|(key, _)| self.is_shared_network(key)) {
            return entries;
        }
        for other in self.services.values().filter(|other| other.name != service.name) {
            for (key, settings) in &other.networks {
                let is_common = service.networks.iter().any(|(joined, _)| joined == key);
                if let Some(network) = self.networks.get(key).filter(|_| is_common) {
                    // The aliases of an inactive profile are unknown, so they would seem to have left the files.
                    let hostname =
                        Some(&other.config.hostname).filter(|name| !name.is_empty() && !name.contains(['{', ',']));
                    let aliases = settings
                        .aliases
                        .iter()
                        .flatten()
                        .chain(hostname)
                        .filter(|_| !other.has_profiles);
                    let names = aliases.chain([&other.name]);
                    entries.extend(names.map(|name| (network.create.name.as_str(), name.as_str())));
                }
            }
        }
        for (key, _) in service.networks.iter().filter(|(key, _)| self.is_shared_network(key)) {
            let network = self.networks[key].create.name.as_str();
            entries.extend(self.disabled_services_in(key).into_iter().map(|name| (network, name)));
        }
        entries
    }

    /// The services of inactive profiles that another deployment of these files may run in the network with this key.
    fn disabled_services_in(&self, key: &str) -> Vec<&str> {
        let is_member = |name: &&str| {
            let networks = self.top.get("services").and_then(|all| all.get(name)?.get("networks"));
            networks.map_or(key == "default", |networks| networks.get(key).is_some())
        };
        self.disabled_services
            .iter()
            .map(String::as_str)
            .filter(is_member)
            .collect()
    }
}

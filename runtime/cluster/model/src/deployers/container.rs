//! The one check of a container that a deployer causes. It uses only what the grant's projects own, and the
//! connections that an admin has given to its service.

use berth_wire::docker::{CreateRequest, VolumeResource};
use berth_wire::network::owner::project_of;

use super::claims::{Shared, may_be_same_volume, registered_names};
use super::ports::Published;
use super::privileges::{are_safe_volume_options, check_privileges};
use super::refusal::{Refusal, Rule};
use super::{Deployer, project_of_service};
use crate::services::{TaskSpec, render};

/// What a template in a volume's name may stand for. A label could make it any name.
const VOLUME_PLACEHOLDERS: [&str; 5] = [".Task.Slot", ".Task.ID", ".Task.Name", ".Node.ID", ".Node.Hostname"];

/// A container to be, as the check reads it.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    pub(super) request: CreateRequest,
    pub(super) volumes: Vec<UsedVolume>,
    /// The IDs of its secrets and configs.
    pub(super) files: Vec<String>,
}

#[derive(Debug, Clone)]
pub(super) struct UsedVolume {
    /// A service's may have templates.
    pub(super) name: String,
    pub(super) is_written: bool,
}

impl Candidate {
    /// Any task of the service with this name and these labels. A request that cannot be read counts as privileged.
    pub(super) fn of_task(spec: &TaskSpec, name: &str, labels: &std::collections::BTreeMap<String, String>) -> Self {
        let mut request = serde_json::from_value(render::sample_body(spec, name, labels)).unwrap_or_else(|_| {
            let mut unreadable = CreateRequest::default();
            unreadable.host_config.privileged = true;
            unreadable
        });

        // A task's aliases and its ports in the mesh belong to the balancer, so its request lacks them.
        for (id, aliases) in &spec.overlays {
            let endpoint = request.networking_config.endpoints_config.entry(id.clone());
            endpoint.or_default().get_or_insert_default().aliases = Some(aliases.clone());
        }
        Self {
            request,
            volumes: volumes_of(&spec.template.container_spec.mounts, name),
            files: spec.files.iter().map(|file| file.secret.clone()).collect(),
        }
    }

    /// A container that is no task.
    pub(super) fn of_request(request: CreateRequest, files: Vec<String>) -> Self {
        let host = &request.host_config;
        let mut volumes = volumes_of(host.mounts.as_deref().unwrap_or_default(), "");
        for (name, rest) in host.binds.iter().flatten().filter_map(|bind| bind.split_once(':')) {
            let (_, flags) = rest.split_once(':').unwrap_or_default();
            volumes.push(UsedVolume {
                name: name.to_owned(),
                is_written: flags.split(',').all(|flag| flag != "ro"),
            });
        }
        Self {
            request,
            volumes,
            files,
        }
    }

    /// Whether it has this volume, with as many rights.
    pub(super) fn has_volume(&self, wanted: &UsedVolume) -> bool {
        let mut own = self.volumes.iter();
        own.any(|own| own.name == wanted.name && (own.is_written || !wanted.is_written))
    }

    /// Its networks by name or ID, each with its aliases there.
    fn networks(&self) -> impl Iterator<Item = (&str, &[String])> {
        let endpoints = &self.request.networking_config.endpoints_config;
        let joined = endpoints.iter().map(|(name, endpoint)| {
            let aliases = endpoint.as_ref().and_then(|endpoint| endpoint.aliases.as_deref());
            (name.as_str(), aliases.unwrap_or_default())
        });
        joined.chain([(self.request.host_config.network_mode.as_str(), &[][..])])
    }
}

/// The named volumes among the mounts of the service with this name.
pub(super) fn volumes_of(mounts: &[berth_wire::docker::Mount], service: &str) -> Vec<UsedVolume> {
    let named = mounts
        .iter()
        .filter(|mount| mount.kind == "volume" && !mount.source.is_empty());
    let volumes = named.map(|mount| UsedVolume {
        name: mount.source.replace(' ', "").replace("{{.Service.Name}}", service),
        is_written: !mount.read_only,
    });
    volumes.collect()
}

impl Deployer<'_> {
    /// Checks a container. `kept` is what its service runs now, whose connections an admin may have made.
    pub(super) fn check_container(&self, wanted: &Candidate, kept: Option<&Candidate>) -> Result<(), Refusal> {
        let request = &wanted.request;
        check_privileges(request)?;
        self.check_settings(&request.config, kept.map(|kept| &kept.request.config))?;
        self.check_networks(wanted, kept)?;

        let mounts = request.host_config.mounts.iter().flatten();
        for options in mounts.filter_map(|mount| mount.volume_options.as_ref()) {
            self.check_label_values(&options.labels, None)?;
        }
        for volume in &wanted.volumes {
            self.check_volume(volume, kept.is_some_and(|kept| kept.has_volume(volume)))?;
        }
        let new_files = wanted.files.iter();
        let mut new_files = new_files.filter(|id| kept.is_none_or(|kept| !kept.files.contains(id)));
        new_files.try_for_each(|id| self.check_file(id))?;

        Published::of_request(request).try_for_each(|published| self.check_published(&published))?;

        let had = kept
            .map(|kept| registered_names(&kept.request.config))
            .unwrap_or_default();
        for name in registered_names(&request.config).difference(&had) {
            let key = format!("name {name}");
            Rule::OtherName.require(!self.is_others_name(name), &key)?;
            // Only with the project before it does a name count outside the project.
            if name.starts_with(&format!("{}_", self.project)) {
                self.check_new_name(name, &key)?;
            }
        }
        Ok(())
    }

    pub(super) fn check_networks(&self, wanted: &Candidate, kept: Option<&Candidate>) -> Result<(), Refusal> {
        let overlay_of = |reference: &str| self.state.network.find_overlay(reference);
        let id_of = |reference: &'_ str| match overlay_of(reference) {
            Some(overlay) => overlay.id.clone(),
            None if matches!(reference, "" | "default") => "bridge".to_owned(),
            None => reference.to_owned(),
        };

        for (reference, aliases) in wanted.networks().filter(|(reference, _)| *reference != "none") {
            let overlay = overlay_of(reference);
            if overlay.is_some_and(|overlay| self.scope.projects.owns(project_of(&overlay.labels))) {
                continue;
            }

            let id = id_of(reference);
            let key = format!("networks {}", overlay.map_or(&id, |overlay| &overlay.name));
            let mut had = kept.into_iter().flat_map(Candidate::networks);
            let Some((kept, (_, had_aliases))) = kept.zip(had.find(|(had, _)| id_of(had) == id)) else {
                let rule = if id == "bridge" {
                    Rule::DefaultBridge
                } else {
                    Rule::NotOwned
                };
                return Err(rule.broken_by(key));
            };

            // Other projects resolve names there.
            let has_no_new_alias = aliases.iter().all(|alias| had_aliases.contains(alias));
            Rule::OtherName.require(has_no_new_alias, &format!("{key} aliases"))?;
            let [config, had] = [wanted, kept].map(|one| &one.request.config);
            Rule::OtherName.require(
                config.hostname.is_empty() || config.hostname == had.hostname,
                "hostname",
            )?;
            let [alias, had] = [config, had].map(|config| config.labels.get(berth_wire::labels::ALIAS_LABEL));
            Rule::OtherName.require(alias.is_none() || alias == had, "container_name")?;
        }
        Ok(())
    }

    pub(super) fn check_volume(&self, volume: &UsedVolume, is_kept: bool) -> Result<(), Refusal> {
        let key = format!("volumes {}", volume.name);
        if is_kept && !volume.is_written {
            return Ok(());
        }

        for user in Shared::new(self.state).users_of_volume(&volume.name) {
            let is_own = self.scope.projects.owns(project_of_service(user));
            Rule::NotOwned.require(is_kept || is_own, &key)?;
            Rule::AdminsData.require(Shared::new(self.state).privilege_of(user).is_none(), &key)?;
        }
        if is_kept {
            return Ok(());
        }

        Rule::VolumeTemplate.require(self.is_plain_template(&volume.name), &key)?;
        let is_meant = |existing: &&VolumeResource| may_be_same_volume(&volume.name, &existing.name);
        if !self.volumes.iter().any(|existing| is_meant(&existing)) {
            self.check_new_name(&volume.name, &key)?;
        }
        for existing in self.volumes.iter().filter(is_meant) {
            let project = existing.labels.as_ref().and_then(project_of);
            Rule::NotOwned.require(self.scope.projects.owns(project), &key)?;
            Rule::HostFile.require(existing.options.as_ref().is_none_or(are_safe_volume_options), &key)?;
        }

        let mut queued = self.state.services.queued_specs();
        let is_queued_for_other = queued.any(|spec| {
            !self.scope.projects.owns(project_of(&spec.labels()))
                && spec.volumes().any(|other| may_be_same_volume(&volume.name, &other))
        });
        Rule::NotOwned.require(!is_queued_for_other, &key)
    }

    /// Checks that another project would not give this name to an object of its own, and then find it taken. `shop_eu_db`
    /// is for `shop_eu` if that project exists, and else free for `shop`.
    pub(super) fn check_new_name(&self, name: &str, key: &str) -> Result<(), Refusal> {
        let is_prefixed = name.starts_with(&format!("{}_", self.project));
        let is_claimant = |other: &str| {
            !self.scope.projects.contains(other)
                && (!is_prefixed || other.len() > self.project.len())
                && may_be_same_volume(name, &format!("{other}_{{{{}}}}"))
        };

        let mut services = self.state.services.live();
        let is_others = services.any(|service| project_of_service(service).is_some_and(is_claimant));
        Rule::OtherPrefix.require(!is_others, key)
    }

    fn is_plain_template(&self, name: &str) -> bool {
        let mut parts = name.split("{{");
        let prefix = parts.next().unwrap_or_default();
        let is_known = |part: &str| {
            let placeholder = part.split_once("}}");
            placeholder.is_some_and(|(placeholder, _)| VOLUME_PLACEHOLDERS.contains(&placeholder))
        };
        prefix == name || (prefix.starts_with(self.project) && parts.all(is_known))
    }

    /// Checks the use of the secret or config with this ID.
    pub(super) fn check_file(&self, id: &str) -> Result<(), Refusal> {
        let Some(file) = self.state.services.secrets.get(id) else {
            return Err(Rule::NotOwned.broken_by("secrets"));
        };
        let key = format!("{}s {}", file.kind.as_str(), file.name);
        Rule::NotOwned.require(self.scope.projects.owns(project_of(&file.labels)), &key)?;
        Rule::AdminsData.require(!Shared::new(self.state).is_admins_file(id), &key)
    }

    fn is_others_name(&self, name: &str) -> bool {
        let owners = Shared::new(self.state).owners_of_name(name);
        owners.iter().any(|owner| !self.scope.projects.owns(*owner))
    }
}

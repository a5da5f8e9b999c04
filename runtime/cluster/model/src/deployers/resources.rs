//! Checks the networks, volumes, secrets and configs that a deployer makes, and records the project on them.

use berth_wire::binds::{BindRecord, BindUse};
use berth_wire::deploys::Up;
use berth_wire::docker::{NetworkCreate, VolumeCreate};
use berth_wire::labels::OWNER_LABEL;
use berth_wire::reference::Reference;

use super::claims::Shared;
use super::container::UsedVolume;
use super::privileges::{are_safe_volume_options, is_local};
use super::refusal::{Refusal, Rule};
use super::{Deployer, project_of_service};
use crate::schema::{CommandError, State};
use crate::services::binds::current_record;
use crate::services::{FileVersion, Secret, SecretKind};

/// Replaces each host path in a deployer's record of binds with what the cluster has recorded of it. Backups read such
/// a path as root, and other projects may not write it.
pub fn confine_binds(state: &State, project: &str, record: &mut BindRecord) {
    let stored = current_record(state, project);
    record.binds.retain_mut(|bind| {
        if bind.usage == BindUse::Copied {
            bind.hosts.clear();
            return berth_wire::oci::is_digest(&bind.source);
        }

        let mut known = stored.binds.iter();
        let Some(known) = known.find(|known| known.service == bind.service && known.source == bind.source) else {
            return false;
        };
        let target = std::mem::take(&mut bind.target);
        bind.clone_from(known);
        bind.target = target;
        true
    });
}

impl Deployer<'_> {
    /// Checks all of an `up` but its specs and the IDs of its images, and leaves out what a deployer does not decide.
    ///
    /// # Errors
    /// If it needs an admin.
    pub fn admit_up(&self, up: &mut Up) -> Result<(), CommandError> {
        // The orphans are checked with the goal, and the rest only concerns the project itself.
        #[rustfmt::skip]
        let Up {
            services, replaces, networks, files, images, binds,
            orphans: _, is_whole: _, named: _, names: _, logins: _, canary: _, who: _, commit: _,
        } = up;

        let only_stacks = Rule::OnlyStacks.require(replaces.is_empty(), "its plain containers");
        only_stacks.map_err(|refusal| refusal.of(&format!("project {}", self.project)))?;
        for network in networks {
            let object = format!("network {}", network.name);
            self.admit_network(network).map_err(|refusal| refusal.of(&object))?;
        }
        for file in files {
            let kind = if file.is_secret {
                SecretKind::Secret
            } else {
                SecretKind::Config
            };
            let checked = self.check_new_file(kind, &file.name, &file.labels);
            checked.map_err(|refusal| refusal.of(&format!("{} {}", kind.as_str(), file.name)))?;
        }

        images.retain(|name, _| Reference::parse(name).is_ok_and(|name| self.scope.projects.owns(name.project())));
        if let Some(record) = binds {
            confine_binds(self.state, self.project, record);
        }
        for service in services {
            service.new_sources.retain(|source| !source.starts_with('/'));
        }
        Ok(())
    }

    /// Checks a new network.
    ///
    /// # Errors
    /// If it needs an admin.
    pub fn admit_network(&self, network: &mut NetworkCreate) -> Result<(), Refusal> {
        #[rustfmt::skip]
        let NetworkCreate {
            name, driver, ipam, options, labels, ingress, config_only, config_from,
            scope: _, enable_ipv4: _, enable_ipv6: _, internal: _, attachable: _,
        } = network;

        Rule::OtherName.require(name != berth_wire::grants::BUILD_NETWORK, "name")?;
        match self.state.network.find_overlay(name) {
            // A name would win over the other network's short ID.
            Some(found) => Rule::OtherName.require(found.name == *name, "name")?,
            None => self.check_new_name(name, "name")?,
        }
        let is_plain = !*ingress && !*config_only && config_from.as_ref().is_none_or(|from| from.network.is_empty());
        Rule::HostRoutes.require(driver == "overlay" && is_plain, "driver")?;
        Rule::HostRoutes.require(options.is_empty(), "driver_opts")?;
        if let Some(ipam) = ipam {
            let has_options = ipam.options.as_ref().is_some_and(|options| !options.is_empty());
            let is_default = matches!(ipam.driver.as_str(), "" | "default") && ipam.config.is_empty() && !has_options;
            Rule::HostRoutes.require(is_default, "ipam")?;
        }

        self.check_labels(labels, None)?;
        labels.insert(OWNER_LABEL.to_owned(), self.project.to_owned());
        Ok(())
    }

    /// Checks the creation of a volume, which changes nothing if it exists.
    ///
    /// # Errors
    /// If it needs an admin.
    pub fn admit_volume(&self, volume: &mut VolumeCreate) -> Result<(), Refusal> {
        let VolumeCreate {
            name,
            driver,
            driver_opts,
            labels,
        } = volume;

        Rule::HostFile.require(is_local(driver) && are_safe_volume_options(driver_opts), "driver_opts")?;
        self.check_labels(labels, None)?;
        self.check_own_volume(name)?;
        labels.insert(OWNER_LABEL.to_owned(), self.project.to_owned());
        Ok(())
    }

    /// Checks that the deployer may create or remove the volume with this name.
    ///
    /// # Errors
    /// If another project or an admin's service has it.
    pub fn check_own_volume(&self, name: &str) -> Result<(), Refusal> {
        let volume = UsedVolume {
            name: name.to_owned(),
            is_written: true,
        };
        let is_kept = false;
        self.check_volume(&volume, is_kept)
    }

    fn check_new_file(
        &self,
        kind: SecretKind,
        name: &str,
        labels: &std::collections::BTreeMap<String, String>,
    ) -> Result<(), Refusal> {
        self.check_labels(labels, None)?;
        if self.state.services.find_secret(kind, name).is_err() {
            self.check_new_name(name, "name")?;
        }

        // Another project's route finds its certificate and passwords by name, and tries two.
        let file = Secret {
            kind,
            name: name.to_owned(),
            ..Secret::default()
        };
        let services = self.state.services.live();
        let mut others = services.filter(|service| !self.scope.projects.owns(project_of_service(service)));
        Rule::OtherName.require(!others.any(|service| service.is_route_secret(&file)), "name")
    }

    /// Checks that a secret or config gets no other data while an admin's service mounts it.
    ///
    /// # Errors
    /// If it does.
    pub fn check_file_version(&self, file: &FileVersion) -> Result<(), CommandError> {
        let stored = self.state.services.secrets.get(&file.id);
        let is_changed = stored.is_some_and(|stored| stored.version != file.version);
        let is_allowed = !is_changed || !Shared::new(self.state).is_admins_file(&file.id);
        let checked = Rule::AdminsData.require(is_allowed, "its data");
        checked.map_err(|refusal| refusal.of(&format!("{} {}", file.kind.as_str(), file.name)))
    }
}

//! A new service that would write an orphan's data with the same program is mostly one database under two names.

use std::collections::BTreeMap;

use berth_wire::docker::ContainerSummary;
use berth_wire::message;

use super::databases::{Database, base_name, chooses_directory, common_source};
use super::engine_state::{ExistingResources, is_one_off, service_name_of};
use crate::error::{ComposeError, Result};
use crate::names::HOST_LABEL;
use crate::project::Project;
use crate::remedies;
use crate::service::Service;

const OVERLAP_LABEL: &str = "berth.overlap";

pub(crate) fn allows_overlap(labels: &BTreeMap<String, String>) -> bool {
    let overlap = labels.get(OVERLAP_LABEL);
    overlap.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

impl Project {
    /// Refuses to create `service` beside an orphan among `containers` that writes its data and `is_alike`, unless
    /// `labels` allow that.
    pub(crate) fn check_rename<'a>(
        &self,
        service: &Service,
        labels: &BTreeMap<String, String>,
        containers: impl Iterator<Item = &'a ContainerSummary>,
        is_alike: &dyn Fn(&ContainerSummary) -> bool,
    ) -> Result<()> {
        if service.scale == 0 || allows_overlap(labels) {
            return Ok(());
        }
        for container in containers.filter(|one| !is_one_off(one)) {
            let (old, new) = (service_name_of(container), &service.name);
            if !self.defines(old)
                && is_alike(container)
                && let Some(source) = common_source(&service.host, container)
            {
                return Err(ComposeError::Usage(message!(
                    "service {old} still writes {source}, and no file defines it. Two databases would corrupt the \
                     data. Give {new} another volume, or the label {OVERLAP_LABEL}=true. \
                     If {new} is its new name: {}",
                    remedies::up_without_orphans()
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn may_run_same_program(&self, service: &Service, container: &ContainerSummary) -> bool {
        // A generated name changes with the service's, and a list has the image's ID once its tag has moved.
        let was_built = base_name(&container.image).starts_with(&self.name);
        let is_comparable = was_built || service.config.cmd.is_some();
        let is_unknown =
            !self.has_explicit_image_name(service) && is_comparable || container.image == container.image_id;
        let words = service.config.cmd.iter().flat_map(|words| &words.0);
        // The list has the entrypoint first, and quotes some words.
        let command = words
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join(" ")
            .replace('\'', "");
        (is_unknown || base_name(&service.image) == base_name(&container.image))
            && container.command.replace('\'', "").ends_with(&command)
    }
}

impl Service {
    /// Whether it would run the same kind of database as `container`, on its host, whatever their images and options.
    /// `constraints` choose its hosts, in the form of a plain container's.
    pub(crate) fn runs_database_of(
        &self,
        container: &ContainerSummary,
        existing: &ExistingResources,
        constraints: &[String],
    ) -> bool {
        // The members of a replicated database have the same volume or path, each on its own host.
        let may_be_elsewhere = container
            .labels
            .get(HOST_LABEL)
            .is_some_and(|host| !constraints.is_empty() && !constraints.contains(&format!("constraint:node=={host}")));
        let mounts = self.host.mounts.iter().flatten();
        let mut options = mounts.filter_map(|mount| mount.volume_options.as_ref());
        let has_subpath = options.any(|options| !options.subpath.is_empty());
        if may_be_elsewhere || has_subpath || chooses_directory(&self.config.env) {
            return false;
        }

        let defaults = existing.image_configs.get(&self.image);
        let Some(own) = Database::of_config(&self.config, &self.image, defaults) else {
            return false;
        };
        // The settings of another image are not at hand, so its directory is unknown.
        if own.has_directory_of_image(defaults) && container.image != self.image {
            return false;
        }
        let directory = own.directory(&self.config.env, defaults);
        own.shared_data(directory, &self.host, container).is_some()
    }
}

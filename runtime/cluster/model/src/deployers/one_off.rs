//! Checks the containers of a deployer's `compose run`, and those that it enters.

use berth_wire::docker::CreateRequest;
use berth_wire::docker::container_files::RequestedFiles;
use berth_wire::ids::{ContainerId, ServiceId};
use berth_wire::labels::{COMPOSE_SERVICE_LABEL, ONE_OFF_LABEL, OWNER_LABEL};
use berth_wire::network::owner::project_of;
use serde::Deserialize as _;

use super::claims::Shared;
use super::container::Candidate;
use super::privileges::check_privileges;
use super::refusal::{Refusal, Rule};
use super::{Deployer, project_of_service};
use crate::services::SecretKind;

impl Deployer<'_> {
    /// Checks a create request apart from its images, and records the project on it.
    ///
    /// # Errors
    /// If it needs an admin.
    pub fn admit_one_off(
        &self,
        name: &str,
        request: &mut CreateRequest,
        files: &[RequestedFiles],
    ) -> Result<(), Refusal> {
        let labels = &request.config.labels;
        let is_one_off = labels.get(ONE_OFF_LABEL).is_some_and(|value| value == "True");
        Rule::OnlyStacks.require(is_one_off, "a plain container")?;

        // It may have the connections of its service, like a task.
        let service = labels.get(COMPOSE_SERVICE_LABEL).map_or("", String::as_str);
        let stored = self.state.services.named(&format!("{}_{service}", self.project));
        let stored = stored.filter(|stored| stored.compose_project() == Some(self.project));
        stored.map_or(Ok(()), |stored| self.check_operable(stored))?;
        let kept = stored.and_then(|stored| Shared::new(self.state).task_of(stored, &stored.current));

        // A container is registered under its name, which must not pass for a `PROJECT_NAME` or a task.
        let is_generated = name.starts_with(&format!("{}-{service}-run-", self.project));
        let is_others = Shared::new(self.state)
            .owners_of_name(name)
            .iter()
            .any(|owner| *owner != Some(self.project));
        let is_plain = !name.contains('.') && (is_generated || !name.contains('_')) && !is_others;
        Rule::OtherName.require(is_plain, &format!("--name {name}"))?;

        let mut ids = Vec::new();
        for entry in files {
            ids.extend(self.file_ids(entry)?);
        }
        let candidate = Candidate::of_request(request.clone(), ids);
        self.check_container(&candidate, kept.as_ref())?;

        // On a network that an admin has shared, other projects resolve its name.
        let is_within_project = self.check_networks(&candidate, None).is_ok();
        Rule::SharedNetwork.require(
            is_within_project || is_generated || name.is_empty(),
            &format!("--name {name}"),
        )?;

        // An engine would create a missing volume without recording whose it is.
        for volume in &candidate.volumes {
            let is_kept = kept.as_ref().is_some_and(|kept| kept.has_volume(volume));
            let exists = self.volumes.iter().any(|existing| existing.name == volume.name);
            Rule::NotOwned.require(is_kept || exists, &format!("volumes {}", volume.name))?;
        }

        let labels = &mut request.config.labels;
        labels.insert(OWNER_LABEL.to_owned(), self.project.to_owned());
        Ok(())
    }

    /// The secrets and configs of the cluster that an entry means.
    fn file_ids(&self, entry: &RequestedFiles) -> Result<Vec<String>, Refusal> {
        let services = &self.state.services;
        let named = |kind: SecretKind, name: &str| {
            let mut files = services.secrets.values();
            let file = files.find(|file| file.kind == kind && file.name == name);
            let refusal = || Rule::NotOwned.broken_by(format!("{}s {name}", kind.as_str()));
            file.map(|file| vec![file.id.clone()]).ok_or_else(refusal)
        };

        match entry {
            RequestedFiles::Data { .. } => Ok(Vec::new()),
            RequestedFiles::Secret { name, .. } => named(SecretKind::Secret, name),
            RequestedFiles::Config { name, .. } => named(SecretKind::Config, name),
            RequestedFiles::Service { id, is_previous } => {
                let service = services.all.get(&ServiceId::new(id));
                let service = service.filter(|service| project_of_service(service) == Some(self.project));
                let task = service.and_then(|service| {
                    let deployment = if *is_previous {
                        service.previous.as_ref()?
                    } else {
                        &service.current
                    };
                    Shared::new(self.state).task_of(service, deployment)
                });
                task.map(|task| task.files)
                    .ok_or_else(|| Rule::NotOwned.broken_by("secrets"))
            }
        }
    }

    /// Checks that a deployer may enter, stop or remove a container that is labelled with the project.
    ///
    /// # Errors
    /// If it is an admin's.
    pub fn check_enterable(&self, id: &ContainerId) -> Result<(), Refusal> {
        let services = &self.state.services;
        if let Some(task) = services.tasks.get(id.as_str())
            && let Some(service) = services.all.get(&task.service)
            && let Some(revision) = services.revision(&task.revision)
            && project_of_service(service) == Some(self.project)
        {
            self.check_operable(service)?;
            // A task may have an earlier spec than its service.
            let own = Candidate::of_task(&revision.spec, &service.name, &service.current.spec.labels);
            return check_privileges(&own.request).map_err(|refusal| refusal.as_admins());
        }

        // Only the stored request shows what an admin has given it. Its labels may also come from its image.
        let stored = self
            .state
            .containers
            .get(id)
            .and_then(|container| container.request.as_ref());
        let request = stored.and_then(|stored| CreateRequest::deserialize(&stored.create).ok());
        let request = request.filter(|request| {
            let labels = &request.config.labels;
            labels.contains_key(OWNER_LABEL) && project_of(labels) == Some(self.project)
        });
        let request = request.ok_or_else(|| Rule::OnlyStacks.broken_by("a container of an admin"))?;
        check_privileges(&request).map_err(|refusal| refusal.as_admins())
    }
}

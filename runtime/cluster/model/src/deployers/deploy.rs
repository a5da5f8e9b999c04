//! Checks the services of a deployer's `up`, rollback or other command.

use std::collections::BTreeSet;

use berth_wire::deploys::{Goal, Up};
use berth_wire::docker::Mount;
use berth_wire::docker::service::ServiceSpec;
use berth_wire::grants::Projects;
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, OWNER_LABEL};
use berth_wire::reference::Reference;
use berth_wire::releases::RollbackPlan;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::claims::Shared;
use super::container::{Candidate, volumes_of};
use super::ports::Published;
use super::refusal::{Refusal, Rule};
use super::{Deployer, project_of_service};
use crate::schema::https::Https;
use crate::schema::{CommandError, State};
use crate::services::commands::is_same_but_for_replicas;
use crate::services::deploys::steps::own_service;
use crate::services::parse::ParsedSpec;
use crate::services::{Revision, Service, Settings, SpecImages, StepSpec, TaskSpec};

/// A spec that a deployer may deploy.
#[derive(Debug, Clone)]
pub struct Admitted {
    /// The spec to write, which records the deployer's project unless its tasks stay as they are.
    pub spec: Value,
    /// Set if its image's name is none of the project's own. The name then means what the project runs already.
    pub images: Option<SpecImages>,
    /// The IDs of the images that it newly mounts. The caller must check that they are the project's.
    pub mounted_ids: Vec<String>,
}

/// Whether an `up` mounts a volume that its service lacks so far. Only then are the hosts' volumes needed.
#[must_use]
pub fn has_new_volumes(state: &State, project: &str, up: &Up) -> bool {
    up.services.iter().any(|service| {
        let name = format!("{project}_{}", service.name);
        let stored = state.services.named(&name).map(|stored| &stored.container().mounts[..]);
        let had = Candidate {
            volumes: volumes_of(stored.unwrap_or_default(), &name),
            ..Candidate::default()
        };
        // The parser takes keys in any case, so a spec in another form is not known to have none.
        let mounts = service.spec.pointer("/TaskTemplate/ContainerSpec/Mounts");
        let mounts = mounts.and_then(|mounts| Vec::<Mount>::deserialize(mounts).ok());
        mounts.is_none_or(|mounts| !volumes_of(&mounts, &name).iter().all(|volume| had.has_volume(volume)))
    })
}

fn is_own_image(projects: &Projects, name: &str) -> bool {
    Reference::parse(name).is_ok_and(|name| projects.owns(name.project()))
}

fn images_of(revision: &Revision) -> SpecImages {
    SpecImages {
        main: Some((revision.image.clone(), revision.image_host.clone())),
        others: revision.other_images.clone(),
        ..SpecImages::default()
    }
}

/// What a service is to run, by a deploy or a rollback.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    spec: &'a ServiceSpec,
    settings: &'a Settings,
    task: &'a TaskSpec,
}

impl Deployer<'_> {
    /// Checks one spec of an `up`. The state must have the deploy's networks and files.
    ///
    /// # Errors
    /// If the spec is invalid or needs an admin. The error does not name the service.
    pub fn admit_service(&self, name: &str, spec: Value, is_forced: bool, now: i64) -> Result<Admitted, CommandError> {
        let stored = own_service(self.state, self.project, name)?;
        let mut step = StepSpec {
            spec,
            images: SpecImages::unknown(),
            ..StepSpec::default()
        };
        let parse = |step: &StepSpec| {
            let is_forced = false;
            step.prepare_for(self.state, stored, is_forced, now)
                .map(|spec| spec.parsed)
        };

        let mut parsed = parse(&step)?;
        if stored.is_some_and(|stored| stored.container().labels.contains_key(OWNER_LABEL)) {
            // Only with its record can the spec equal the stored one.
            step.spec = self
                .with_owner(step.spec, &parsed, stored)
                .map_err(Refusal::into_error)?;
            parsed = parse(&step)?;
        }
        self.admit_parsed(name, step.spec, &parsed, stored, is_forced)
            .map_err(Refusal::into_error)
    }

    fn admit_parsed(
        &self,
        name: &str,
        mut spec: Value,
        parsed: &ParsedSpec,
        stored: Option<&Service>,
        is_forced: bool,
    ) -> Result<Admitted, Refusal> {
        let revision = stored.and_then(|stored| self.state.services.revision(&stored.current.revision));
        let has_same_tasks = revision.is_some_and(|revision| revision.spec == parsed.task);

        if let Some(stored) = stored
            && let Err(refusal) = self.check_operable(stored)
        {
            let is_unchanged = has_same_tasks
                && !is_forced
                && parsed.settings.replicas == stored.current.settings.replicas
                && is_same_but_for_replicas(self.state, stored, parsed);
            let admitted = Admitted {
                spec,
                images: revision.map(images_of),
                mounted_ids: Vec::new(),
            };
            return if is_unchanged { Ok(admitted) } else { Err(refusal) };
        }

        let labels = &parsed.spec.labels;
        let has_own_name = labels.get(COMPOSE_SERVICE_LABEL).is_some_and(|label| label == name);
        Rule::ReservedLabel.require(has_own_name, &format!("labels {COMPOSE_SERVICE_LABEL}"))?;
        let wanted = Wanted {
            spec: &parsed.spec,
            settings: &parsed.settings,
            task: &parsed.task,
        };
        self.check_service(wanted, stored)?;

        let images = self.find_image(&parsed.image, stored)?;
        let mounted_ids = self.check_mounted_images(&parsed.task, revision)?;
        // Under one of the project's own names, the same spec may mean a new image.
        if !has_same_tasks || images.is_none() {
            spec = self.with_owner(spec, parsed, stored)?;
        }
        Ok(Admitted {
            spec,
            images,
            mounted_ids,
        })
    }

    fn check_service(&self, wanted: Wanted<'_>, stored: Option<&Service>) -> Result<(), Refusal> {
        let Wanted { spec, settings, task } = wanted;
        // The rest only says where and when the project's own tasks run.
        #[rustfmt::skip]
        let Settings {
            ingress, shared_volumes, https,
            replicas: _, constraints: _, max_per_host: _, restart: _, update: _, rollback: _, is_stateless: _,
            deadline_ms: _, min_drain_ms: _, max_drain_ms: _, job: _, spread_labels: _,
        } = settings;

        let container = Candidate::of_task(task, &spec.name, &spec.labels);
        let kept = stored.and_then(|stored| Shared::new(self.state).task_of(stored, &stored.current));
        self.check_container(&container, kept.as_ref())?;
        self.check_labels(&spec.labels, stored.map(|stored| &stored.current.spec.labels))?;

        for port in ingress {
            self.check_published(&Published::in_mesh(port))?;
        }
        for name in shared_volumes {
            let is_mounted = container.volumes.iter().any(|volume| volume.name == *name);
            Rule::NotOwned.require(is_mounted, &format!("labels berth.volumes={name}"))?;
        }
        https
            .iter()
            .try_for_each(|https| self.check_routes(https, spec, stored))
    }

    fn check_routes(&self, https: &Https, spec: &ServiceSpec, stored: Option<&Service>) -> Result<(), Refusal> {
        for route in https.claims() {
            let (mut is_had, mut is_others) = (false, false);
            for service in self.state.services.live() {
                let project = project_of_service(service);
                for other in service.current.settings.https.iter().flat_map(Https::claims) {
                    is_had |= other == route && project == Some(self.project);
                    is_others |= other.name == route.name && !self.scope.projects.owns(project);
                }
            }
            let is_allowed = is_had || (self.scope.lists_name(&route.name) && !is_others);
            Rule::UnlistedName.require(is_allowed, &format!("labels berth.https={route}"))?;
        }

        let had = stored.and_then(|stored| stored.current.settings.https.as_ref());
        let had = had.map_or([None, None], |had| [had.certificate.as_deref(), had.users.as_deref()]);
        for (name, had) in [https.certificate.as_deref(), https.users.as_deref()]
            .into_iter()
            .zip(had)
        {
            if name.is_some() && name != had {
                let secret = self.state.find_secret(name, &spec.labels);
                self.check_file(secret.map_or("", |secret| &secret.id))?;
            }
        }
        Ok(())
    }

    /// `None` for one of the project's own names. Any other must be one that the project runs, preferably in `stored`.
    fn find_image(&self, name: &str, stored: Option<&Service>) -> Result<Option<SpecImages>, Refusal> {
        if is_own_image(&self.scope.projects, name) {
            return Ok(None);
        }

        let services = self.state.services.live().map(|service| &*service.value);
        let own = services.filter(|service| project_of_service(service) == Some(self.project));
        let user = stored.into_iter().chain(own).find(|one| one.container().image == name);
        match user.and_then(|user| self.state.services.revision(&user.current.revision)) {
            Some(revision) => Ok(Some(images_of(revision))),
            None => Err(Rule::OtherImage.broken_by(format!("image {name}"))),
        }
    }

    /// Returns the sources that are IDs, and new.
    fn check_mounted_images(&self, task: &TaskSpec, revision: Option<&Revision>) -> Result<Vec<String>, Refusal> {
        let mut ids = Vec::new();
        for Mount { source, .. } in task.template.container_spec.mounts.iter().filter(|one| one.is_image()) {
            let is_kept = revision.is_some_and(|revision| revision.mounted_id(source).is_some());
            if !is_kept && !is_own_image(&self.scope.projects, source) {
                Rule::OtherImage.require(berth_wire::oci::is_digest(source), &format!("volumes {source}"))?;
                ids.push(source.clone());
            }
        }
        Ok(ids)
    }

    /// Records the project on the tasks, and on the volumes that they may create.
    fn with_owner(&self, mut spec: Value, parsed: &ParsedSpec, stored: Option<&Service>) -> Result<Value, Refusal> {
        // A spec whose keys have another case would not get the labels.
        let labels = spec.pointer_mut("/TaskTemplate/ContainerSpec/Labels");
        let labels = labels.and_then(Value::as_object_mut);
        let labels = labels.ok_or_else(|| Rule::ReservedLabel.broken_by("labels"))?;
        labels.insert(OWNER_LABEL.to_owned(), json!(self.project));

        let had = stored.map_or(&[][..], |stored| &stored.container().mounts);
        let mut mounts = parsed.spec.task_template.container_spec.mounts.clone();
        let mut is_changed = false;
        for mount in mounts
            .iter_mut()
            .filter(|one| one.kind == "volume" && !one.source.is_empty())
        {
            let is_unmarked = |old: &Mount| {
                let options = old.volume_options.as_ref();
                options.is_none_or(|options| !options.labels.contains_key(OWNER_LABEL))
            };
            if !had.iter().any(|old| old.source == mount.source && is_unmarked(old)) {
                let labels = &mut mount.volume_options.get_or_insert_default().labels;
                labels.extend([OWNER_LABEL, COMPOSE_PROJECT_LABEL].map(|name| (name.into(), self.project.into())));
                is_changed = true;
            }
        }
        if is_changed {
            let sent = spec.pointer_mut("/TaskTemplate/ContainerSpec/Mounts");
            *sent.ok_or_else(|| Rule::ReservedLabel.broken_by("volumes"))? = json!(mounts);
        }
        Ok(spec)
    }

    /// Checks that a deployer may change, remove or enter a service of the project.
    ///
    /// # Errors
    /// If the service is an admin's.
    pub fn check_operable(&self, service: &Service) -> Result<(), Refusal> {
        Shared::new(self.state).check_not_admins(service)
    }

    /// The names of the images of the project's services that are an admin's.
    #[must_use]
    pub fn admins_images(&self) -> BTreeSet<String> {
        let services = self.state.services.live();
        let own = services.filter(|service| service.compose_project() == Some(self.project));
        let admins = own.filter(|service| self.check_operable(service).is_err());
        admins.map(|service| service.container().image.clone()).collect()
    }

    /// Checks the deployed services that a goal removes, scales or restarts.
    ///
    /// # Errors
    /// If one of them is an admin's.
    pub fn check_goal(&self, goal: &Goal) -> Result<(), CommandError> {
        let names: Option<BTreeSet<&String>> = match goal {
            Goal::Up(up) => Some(up.orphans.iter().collect()),
            Goal::Down(down) => down.services.as_ref().map(|names| names.iter().collect()),
            Goal::Adjust { services } => Some(services.iter().map(|service| &service.name).collect()),
            Goal::Rollback { .. } => Some(BTreeSet::new()),
        };
        self.check_services(|name, _| names.as_ref().is_none_or(|names| names.iter().any(|one| *one == name)))
    }

    /// Checks the promotion or cancellation of a deploy.
    ///
    /// # Errors
    /// If it would decide on the canary of an admin's service.
    pub fn check_intervention(&self) -> Result<(), CommandError> {
        self.check_services(|_, service| service.is_canary())
    }

    fn check_services(&self, is_affected: impl Fn(&str, &Service) -> bool) -> Result<(), CommandError> {
        for service in self.state.services.live() {
            let name = service.current.spec.labels.get(COMPOSE_SERVICE_LABEL);
            let name = name.map_or("", String::as_str);
            if service.compose_project() == Some(self.project) && is_affected(name, service) {
                let checked = self.check_operable(service);
                checked.map_err(|refusal| refusal.of(&format!("service {name}")))?;
            }
        }
        Ok(())
    }

    /// Checks the return to a release like a deploy of its specs, since an admin may have taken something away since.
    ///
    /// # Errors
    /// If one of them needs an admin.
    pub fn check_rollback(&self, release: u64, plan: &RollbackPlan) -> Result<(), CommandError> {
        let services = &self.state.services;
        let returning = plan.services.iter().map(|service| &service.name);
        let changed = BTreeSet::from_iter(returning.clone().chain(&plan.remove_first).chain(&plan.remove_last));
        self.check_services(|_, service| changed.contains(&service.name))?;

        let release = services.histories.get(self.project).and_then(|all| all.get(release));
        for name in returning {
            let released = release.and_then(|release| services.released.get(release.services.get(name)?));
            let checked = match released {
                Some(released) => {
                    let wanted = Wanted {
                        spec: &released.deployment.spec,
                        settings: &released.deployment.settings,
                        task: &released.revision.spec,
                    };
                    self.check_service(wanted, services.named(name).map(|stored| &*stored.value))
                }
                None => Err(Rule::OnlyStacks.broken_by("release")),
            };
            let short_name = name.strip_prefix(&format!("{}_", self.project)).unwrap_or(name);
            checked.map_err(|refusal| refusal.of(&format!("service {short_name}")))?;
        }
        Ok(())
    }
}

//! Checks an `up` on a preview of the state, and makes its steps.

mod displacement;
mod rivals;

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::deploys::{FileChange, SubmittedService, Up, Verdict};
use berth_wire::forecast::Forecast;
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::labels::NEIGHBOURS_LABEL;
use berth_wire::maps::CollectMap as _;
use berth_wire::message::Message;
use berth_wire::order::BuiltImage;
use serde_json::Value;

use self::displacement::displaced_orphans;
use self::rivals::{NewWriter, check_rivals, new_writers};
use super::goals::removal_steps;
use super::resources::{Resources, orphans, preview};
use super::verdict::judge;
use super::{Draft, Request};
use crate::deployers::check_unclaimed;
use crate::report::backups::unsaved_data;
use crate::report::deploy::describe_change;
use crate::report::forecast::{DeployStep, forecast_project};
use crate::report::spec_warnings;
use crate::schema::{CommandError, State};
use crate::services::canary::trial::Trial;
use crate::services::deploys::order;
use crate::services::deploys::steps::own_service;
use crate::services::parse::ParsedSpec;
use crate::services::releases::{self, is_abandoned_job, is_in_first_attempt};
use crate::services::summary::summarize;
use crate::services::{Action, BindChange, Claim, DeployGoal, Resource, Service, Stage, Step, StepSpec, Work, canary};

/// An `up` whose names the receiving host has resolved.
#[derive(Debug, Clone)]
pub struct ResolvedUp {
    /// As it was submitted. Its specs, files and networks are not read.
    pub up: Up,
    /// The result of [`order::agreed_images`].
    pub images: BTreeMap<String, BuiltImage>,
    /// What its specs refer to.
    pub resources: Resources,
    /// In the order of the submitted services.
    pub services: Vec<ResolvedService>,
}

/// One service of a [`ResolvedUp`].
#[derive(Debug, Clone)]
pub struct ResolvedService {
    /// The ID that it gets if it is new.
    pub id: ServiceId,
    /// Its spec and images.
    pub spec: StepSpec,
    /// What [`StepSpec::prepare`] has made of that in the preview, if the caller has it. Parsing is the largest cost
    /// of an unchanged service.
    pub parsed: Option<ParsedSpec>,
    /// What the hosts have said about it.
    pub warnings: Vec<Message>,
}

/// An `up` with its forecast.
#[derive(Debug, Clone)]
pub struct CheckedUp {
    /// What each spec changes, and where the project would run.
    pub forecast: Forecast,
    /// Why data that pins the project has no backup.
    pub unsaved: Vec<Message>,
    /// Which services get no host.
    pub verdict: Verdict,
    /// The names of the overlays that do not exist yet.
    pub new_networks: BTreeSet<String>,
    /// What it does to each of its files.
    pub files: Vec<FileChange>,
    request: Request,
    up: Up,
    images: BTreeMap<String, BuiltImage>,
    resources: Resources,
    bind_change: Option<BindChange>,
    new_writers: Vec<NewWriter>,
    /// Each has its spec. A job that has run and a stuck service have none.
    steps: Vec<Step>,
}

/// Simulates an `up`. Losing any one of the `critical` hosts costs the store its majority.
///
/// # Errors
/// If the cluster would reject a spec or a resource, or if a canary is asked for and is not possible.
pub fn check(
    state: &State,
    request: &Request,
    resolved: ResolvedUp,
    critical: &BTreeSet<HostId>,
) -> Result<CheckedUp, CommandError> {
    let ResolvedUp {
        up,
        images,
        resources,
        mut services,
    } = resolved;
    let preview = preview(state, request, &up, &resources)?;

    let own_files = BTreeSet::from_iter(resources.files.iter().map(|resolved| resolved.file.id.as_str()));
    let mut planned = Vec::new();
    for (submitted, service) in up.services.iter().zip(&mut services) {
        let step = plan(&preview, request, submitted, service).map_err(|error| in_service(submitted, error))?;
        check_unclaimed(state, &step.deploy.parsed.spec, &submitted.external_volumes)
            .map_err(|error| in_service(submitted, error))?;
        let mounted = step.deploy.parsed.task.files.iter();
        let own = mounted.filter(|file| own_files.contains(file.secret.as_str()));
        service.spec.file_versions = own
            .map(|file| (file.secret.clone(), file.version.clone()))
            .collect_map();
        planned.push(step);
    }
    check_unique(&up)?;

    let forecast = forecast_project(&preview, &request.project, &planned, critical)?;
    let mut checked = CheckedUp {
        verdict: judge(&up.services, &planned, &forecast, |step| is_well(state, &step.id)),
        unsaved: unsaved_data(
            &preview,
            &request.project,
            &planned,
            &[],
            request.now / NANOS_PER_SECOND,
        ),
        forecast,
        new_networks: resources.new_networks(state),
        files: resources.file_changes(state),
        bind_change: resources.bind_change(state, &request.project),
        new_writers: new_writers(&preview, &up.services, &planned)?,
        request: request.clone(),
        up,
        images,
        resources,
        steps: Vec::new(),
    };
    if checked.is_possible() {
        checked.steps = checked.make_steps(state, &preview, services, planned)?;
        checked.show_replaced_canaries(&preview);
    }
    Ok(checked)
}

fn in_service(service: &SubmittedService, error: CommandError) -> CommandError {
    error.context(format!("service {}", service.name))
}

fn check_unique(up: &Up) -> Result<(), CommandError> {
    let mut names = BTreeSet::from_iter(&up.orphans);
    match up.services.iter().find(|service| !names.insert(&service.name)) {
        Some(service) => Err(in_service(service, CommandError::invalid("the deploy has it twice"))),
        None => Ok(()),
    }
}

/// Describes a service to the forecast. One whose image is yet to come counts as replaced.
fn plan(
    preview: &State,
    request: &Request,
    submitted: &SubmittedService,
    service: &mut ResolvedService,
) -> Result<DeployStep, CommandError> {
    let stored = own_service(preview, &request.project, &submitted.name)?;
    // Forcing is a field of the step, so that it does not count as a change.
    let is_forced = false;
    let restarts = stored.map(|stored| stored.current.spec.task_template.force_update);
    let has_same_restarts =
        |parsed: &ParsedSpec| restarts.is_none_or(|count| count == parsed.spec.task_template.force_update);
    let deploy = match service.parsed.take().filter(has_same_restarts) {
        Some(parsed) => service.spec.complete(parsed, request.now)?,
        None => service.spec.prepare_for(preview, stored, is_forced, request.now)?,
    };

    let name = request.service_name(&submitted.name);
    if deploy.parsed.name != name {
        return Err(CommandError::invalid(format!("its spec must have the name {name:?}")));
    }

    let waits = &submitted.waits;
    Ok(DeployStep {
        name: submitted.name.clone(),
        id: stored.map_or(&service.id, |stored| &stored.id).clone(),
        deploy,
        after: waits.depends_on.keys().chain(&waits.follows).cloned().collect(),
        is_forced: submitted.is_forced || submitted.awaits_image,
    })
}

fn is_well(state: &State, id: &ServiceId) -> bool {
    let service = state.services.all.get(id).filter(|service| !service.is_removed());
    service.is_some_and(|service| summarize(state, service).is_well())
}

/// Gives a service that is updated anyway the names of its present neighbours. Returns whether its spec has changed.
fn set_neighbours(submitted: &SubmittedService, action: Action, spec: &mut StepSpec) -> bool {
    let is_updated = action == Action::Update || submitted.is_forced;
    if !is_updated || submitted.neighbours.is_empty() {
        return false;
    }
    let Some(Value::Object(labels)) = spec.spec.get_mut("Labels") else {
        return false;
    };

    let neighbours = Value::from(submitted.neighbours.as_str());
    labels.insert(NEIGHBOURS_LABEL.to_owned(), neighbours.clone()) != Some(neighbours)
}

impl CheckedUp {
    /// Whether the deploy could finish.
    #[must_use]
    pub fn is_possible(&self) -> bool {
        self.verdict.impossible.is_empty() && self.verdict.unmet.is_empty()
    }

    /// The names of the services that change, are forced or are not well, unless they are left out.
    #[must_use]
    pub fn written_services(&self, state: &State) -> BTreeSet<&str> {
        let open = self.steps.iter().filter(|step| !is_done(state, step));
        open.map(|step| step.name.as_str()).collect()
    }

    /// The steps of the services that are not left out.
    fn make_steps(
        &self,
        state: &State,
        preview: &State,
        services: Vec<ResolvedService>,
        planned: Vec<DeployStep>,
    ) -> Result<Vec<Step>, CommandError> {
        let submitted = self.up.services.iter().zip(&self.forecast.changes);
        let orphans = Vec::from_iter(orphans(state, &self.request, &self.up));
        let mut after = preview.clone();
        let mut steps = Vec::new();
        for ((submitted, change), (mut service, mut planned)) in submitted.zip(services.into_iter().zip(planned)) {
            let is_stuck = self.verdict.stuck.contains(&submitted.name);
            let Some(mut action) = Action::named(&change.action).filter(|_| !is_stuck) else {
                continue;
            };

            if set_neighbours(submitted, action, &mut service.spec) {
                // A deploy of the same files may have written just that label.
                planned = plan(preview, &self.request, submitted, &mut service)?;
                let mut alone = preview.clone();
                alone.preview(&planned.transaction(preview)?);
                (action, _) = describe_change(preview, &alone, &planned.id)?;
            }

            let is_written = action != Action::None || submitted.is_forced || !is_well(preview, &planned.id);
            if is_written && (!self.request.is_dry_run || self.up.canary.is_some()) {
                let warnings = self.write_to(&mut after, preview, submitted, &service)?;
                service.warnings.extend(warnings);
            }
            steps.push(Step {
                displaces: displaced_orphans(state, &after, &planned, &orphans),
                ..new_step(preview, submitted, service, &planned, action)
            });
        }

        if self.up.canary.is_some() {
            let chosen = canary::choose(preview, &after, &self.request.project)?;
            for step in &mut steps {
                step.is_canary = chosen.contains(&step.name);
            }
            Trial::new(state, &self.request.project, steps.iter().collect()).check()?;
        }
        Ok(steps)
    }

    /// Corrects the forecast for the services that have their spec as a canary. The specs are equal, but the step
    /// either gives it to all replicas or begins another hold.
    fn show_replaced_canaries(&mut self, preview: &State) {
        for step in &self.steps {
            let has_canary = preview.services.all.get(&step.id).is_some_and(|one| one.is_canary());
            if !has_canary || step.action == Action::Update {
                continue;
            }

            let mut changes = self.up.services.iter().zip(&mut self.forecast.changes);
            if let Some((_, change)) = changes.find(|(service, _)| service.name == step.name) {
                let effect = if step.is_canary { "canary" } else { "promotion" };
                Action::Update.as_str().clone_into(&mut change.action);
                change.changes.push(effect.to_owned());
            }
        }
    }

    /// Applies a service's spec to the state `after` the steps before it, and returns the warnings about that.
    fn write_to(
        &self,
        after: &mut State,
        preview: &State,
        submitted: &SubmittedService,
        service: &ResolvedService,
    ) -> Result<Vec<Message>, CommandError> {
        let stored = own_service(preview, &self.request.project, &submitted.name)?;
        let spec = &service.spec;
        let step = DeployStep {
            name: submitted.name.clone(),
            id: stored.map_or(&service.id, |stored| &stored.id).clone(),
            deploy: spec.prepare_for(preview, stored, submitted.is_forced, self.request.now)?,
            after: BTreeSet::new(),
            is_forced: submitted.is_forced,
        };

        // The forecast has shown that each spec is valid alone, and that some order works for all.
        let write = step.transaction(after).or_else(|_| step.transaction(preview))?;
        after.preview(&write);
        Ok(spec_warnings(preview, after, &step.id, &step.deploy.parsed))
    }

    /// The deploy for the present `state`. Other deploys may have changed services since the check.
    ///
    /// # Errors
    /// If the deploy is not [possible](Self::is_possible), or another project has got to its data first.
    pub fn draft(&self, state: &State) -> Result<Draft, CommandError> {
        let Self { request, up, .. } = self;
        if !self.is_possible() {
            return Err(CommandError::conflict("a service of the deploy would get no host"));
        }

        check_rivals(state, request, &self.new_writers)?;

        let removed = orphans(state, request, up).chain(self.abandoned_jobs(state));
        let mut steps = removal_steps(removed.collect(), Stage::RemoveFirst);
        steps.extend(self.steps.iter().map(|step| renewed(state, step)));
        let claim = self.claim(&steps);

        // An earlier deploy continues while this one waits, so what is unchanged now may not stay so.
        let waits = request.ticket.is_some() && steps.iter().any(|step| may_end_first_attempt(state, step));
        let changes_nothing = steps.iter().all(|step| is_done(state, step));
        if !waits {
            drop_unneeded_specs(state, &mut steps);
        }

        let is_whole = up.is_whole && self.verdict.stuck.is_empty();
        let goal = DeployGoal::Up {
            is_whole,
            makes_release: !changes_nothing || (is_whole && has_unsettled_release(state, &request.project)),
            canary: up.canary,
        };
        let mut draft = Draft::new(request.head(goal), steps);

        draft.resources = self.resources.pending(state, waits);
        let binds = self.bind_change.clone().map(Box::new);
        draft.resources.extend(binds.map(Resource::Binds));
        if waits {
            draft.resources.insert(0, Resource::Claim(claim));
        } else {
            draft.claim = claim;
        }

        let files = self.resources.files.iter();
        let sealed = files.filter_map(|one| Some((one.file.version.clone(), one.sealed.clone()?)));
        draft.data = sealed.collect_map();
        draft.images = self.images.clone();
        draft.names = self.resources.names.clone();
        draft.is_outdated = self.resources.are_outdated(state, &request.project) || self.has_other_images(state);
        Ok(draft)
    }

    /// The failed jobs that stand in the place of skipped ones, as after a canary whose migration has failed. They stay
    /// until now for their logs.
    fn abandoned_jobs<'a>(&self, state: &'a State) -> Vec<&'a Service> {
        let changes = self.up.services.iter().zip(&self.forecast.changes);
        let skipped = changes.filter(|(_, change)| Action::named(&change.action).is_none());
        let deployed = skipped.filter_map(|(job, _)| own_service(state, &self.request.project, &job.name).ok()?);
        deployed.filter(|job| is_abandoned_job(state, job)).collect()
    }

    /// It covers the services that it names, and a dependency only if it changes that.
    fn claim(&self, steps: &[Step]) -> Claim {
        let changed = steps
            .iter()
            .filter(|step| step.action != Action::None || step.is_forced);
        let names = changed.map(|step| &step.name).chain(&self.up.named);
        let names = names.filter(|_| !self.up.is_whole);
        Claim {
            is_whole: self.up.is_whole,
            services: names.map(|name| self.request.service_name(name)).collect(),
            files: self.resources.files.iter().map(|one| one.file.id.clone()).collect(),
        }
    }

    /// Whether a concurrent deploy has been submitted since the check, with another build of the same inputs.
    fn has_other_images(&self, state: &State) -> bool {
        order::agreed_images(state, self.request.ticket.as_ref(), &self.images) != self.images
    }
}

fn new_step(
    preview: &State,
    submitted: &SubmittedService,
    service: ResolvedService,
    planned: &DeployStep,
    action: Action,
) -> Step {
    let stored = preview.services.all.get(&planned.id);
    // The parsed spec has the default filled in.
    let failure_action = service.spec.spec.pointer("/UpdateConfig/FailureAction");
    Step {
        version: stored.map(|stored| stored.generation),
        waits: submitted.waits.clone(),
        is_forced: submitted.is_forced,
        is_returning: failure_action.is_none_or(serde_json::Value::is_null),
        warnings: service.warnings,
        ..Step::new(
            &submitted.name,
            planned.id.clone(),
            Work::Spec(Box::new(service.spec)),
            action,
        )
    }
}

/// A step creates its service again if an earlier `down` has removed that since the check.
fn renewed(state: &State, step: &Step) -> Step {
    let mut step = step.clone();
    let exists = state.services.all.get(&step.id).is_some_and(|one| !one.is_removed());
    let new_id = step.spec().map(|spec| ServiceId::new(&spec.revision_id));
    if let Some(new_id) = new_id.filter(|_| step.version.is_some() && !exists) {
        (step.id, step.version, step.action) = (new_id, None, Action::Create);
    }
    step
}

/// Whether the step may have to wait for its service, a one-time job that another deploy has started.
fn may_end_first_attempt(state: &State, step: &Step) -> bool {
    let Some(job) = state.services.all.get(&step.id).filter(|job| !job.is_removed()) else {
        return false;
    };
    let may_restart = step.waits.depends_on.values().any(|dependency| dependency.restart);
    let may_write = step.action != Action::None || may_restart || !step.refers_to(job);
    !step.is_forced && may_write && is_in_first_attempt(state, job)
}

/// Whether the service has the step's spec, and is well. Only a write ends the hold of a canary.
fn is_done(state: &State, step: &Step) -> bool {
    let service = state.services.all.get(&step.id);
    let is_same = service.is_some_and(|service| step.refers_to(service) && !service.is_canary());
    step.action == Action::None && !step.is_forced && is_same && is_well(state, &step.id)
}

/// A service that is done needs no spec, unless a dependency may restart it. It is met if it waits for no other either.
fn drop_unneeded_specs(state: &State, steps: &mut [Step]) {
    let mut open = BTreeSet::new();
    for step in steps.iter_mut().filter(|step| step.stage == Stage::Update) {
        let depends_on = step.waits.depends_on.iter();
        let awaited = Vec::from_iter(depends_on.filter(|(name, _)| open.contains(*name)));
        let may_restart = awaited.iter().any(|(_, dependency)| dependency.restart);

        if is_done(state, step) && !may_restart {
            step.is_met = awaited.is_empty();
            step.work = Work::Keep;
            step.warnings.clear();
        }
        if !step.is_met {
            open.insert(step.name.clone());
        }
    }
}

/// Files that equal what a failed deploy or a change by hand has left make that a release.
fn has_unsettled_release(state: &State, project: &str) -> bool {
    let list = releases::list(state, project);
    !list.is_settled && !list.releases.is_empty()
}

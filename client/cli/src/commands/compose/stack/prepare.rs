//! Turns the files of a project into the goal of a deploy, for `up` and its dry run alike.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_compose::stack::{ServicePlan, StackPlan};
use berth_compose::{EngineCall, Project, UpOptions};
use berth_sdk::EngineClient;
use berth_wire::deploys::{Canary, Goal, Submitted, SubmittedService, Up};
use berth_wire::docker::NetworkCreate;
use berth_wire::network::Cidr;
use berth_wire::order::Ticket;
use berth_wire::registration::projects::ProjectNames;
use serde_json::json;

use super::builds::Builds;
use super::changes::Action;
use super::feasibility::Shortages;
use super::order;
use super::secrets::FileData;
use crate::args::ContainerCreationArgs;
use crate::commands::compose::binds::{self, Binds};
use crate::commands::compose::images::ImageWork;
use crate::commands::compose::state::ProjectState;
use crate::commands::compose::writers::WriterCheck;
use crate::commands::docker::registry::{credentials_for, parse_reference};
use crate::plumbing::exit::Failure;

/// What an `up` asks for.
#[derive(Clone, Copy)]
pub(in crate::commands::compose) struct Request<'a> {
    pub(in crate::commands::compose) client: &'a EngineClient,
    pub(in crate::commands::compose) project: &'a Project,
    pub(in crate::commands::compose) options: &'a UpOptions,
    pub(in crate::commands::compose) args: &'a ContainerCreationArgs,
    pub(in crate::commands::compose) file_data: &'a FileData,
    /// `--wait-timeout`.
    pub(in crate::commands::compose) timeout: Option<Duration>,
    pub(in crate::commands::compose) started: Instant,
    pub(in crate::commands::compose) canary: Option<Canary>,
    /// `None` for what must overtake nothing: `run`, a dry run, and an `up` that changes nothing while the store takes
    /// no writes.
    pub(in crate::commands::compose) ticket: Option<&'a Ticket>,
    /// The names that the project is to own, unless they stay as they are.
    pub(in crate::commands::compose) names: Option<&'a ProjectNames>,
}

/// A deploy that is ready to be submitted. Nothing has changed yet.
pub(super) struct Prepared {
    pub(super) binds: Binds,
    pub(super) plan: StackPlan,
    /// Its services and files are in the order of the plan's.
    pub(super) up: Up,
}

impl<'a> Request<'a> {
    pub(in crate::commands::compose) fn image_work(&self, state: &ProjectState) -> Result<ImageWork<'a>, Failure> {
        let Self { project, options, .. } = *self;
        let selected = project.with_dependencies(&options.services, options.no_deps)?;
        ImageWork::for_stack(project, &selected, &state.images, self.args)
    }

    /// Has the cluster check a deploy. That changes nothing, and no later command is an obstacle to it.
    pub(super) async fn check(&self, up: &Up) -> Result<Submitted, Failure> {
        let goal = Goal::Up(Box::new(up.clone()));
        order::check(self.client, &self.project.name, None, goal).await
    }

    /// Decides the binds and makes the specs. `pending` has the builds and pulls that are yet to happen.
    pub(super) async fn prepare(
        &self,
        state: &ProjectState,
        pending: Option<&ImageWork<'_>>,
    ) -> Result<Prepared, Failure> {
        let prepared = self.translate(state, self.options, pending).await?;
        if prepared.binds.reads_other_checkout && self.changes_a_service(&prepared, pending).await? {
            let options = &binds::following_checkout(self.options);
            return self.translate(state, options, pending).await;
        }
        Ok(prepared)
    }

    /// Each of the `pending` builds counts as a new image.
    async fn changes_a_service(&self, prepared: &Prepared, pending: Option<&ImageWork<'_>>) -> Result<bool, Failure> {
        let is_replaced = |service: &ServicePlan| {
            service.is_forced || pending.is_some_and(|work| work.builds(self.image_of(&service.name)))
        };
        if prepared.plan.services.iter().any(is_replaced) {
            return Ok(true);
        }

        let checked = self.check(&prepared.up).await?;
        let mut actions = checked.forecast.changes.iter().map(Action::of);
        Ok(actions.any(Action::is_change))
    }

    async fn translate(
        &self,
        state: &ProjectState,
        options: &UpOptions,
        pending: Option<&ImageWork<'_>>,
    ) -> Result<Prepared, Failure> {
        let Self { client, project, .. } = *self;
        let binds = binds::for_stack(client, project, state, options, self.args).await?;
        let plan = binds
            .project
            .plan_stack(&state.stack, &state.plain, &state.images, options)?;
        let is_stack = true;
        let mut new_sources = WriterCheck::new(client, &binds.project, state, is_stack)
            .up(options)
            .await?;
        let builds = Builds::new(project, options, self.args)?;
        let images = builds.images(client, state, pending).await;

        let awaits_image = |name: &str| pending.is_some_and(|work| work.provides(self.image_of(name)));
        let services = plan.services.iter().map(|service| SubmittedService {
            new_sources: new_sources.remove(&service.name).unwrap_or_default(),
            ..submitted_service(service, awaits_image(&service.name))
        });
        let networks = plan.networks.steps.iter().filter_map(|step| {
            let EngineCall::CreateNetwork(network) = &step.call else {
                return None;
            };
            Some(without_subnets(network, &state.leaving_subnets))
        });
        let files = plan.files.iter().map(|file| self.file_data.read(file));

        let deployed = state.stack.services().map(|service| service.compose_name());
        let orphans = deployed.filter(|name| options.remove_orphans && !project.defines(name));
        let replaced = state.plain.containers.iter().filter(|_| state.is_converting);

        let up = Up {
            is_whole: options.services.is_empty(),
            named: options.services.iter().cloned().collect(),
            services: services.collect(),
            orphans: orphans.map(str::to_owned).collect(),
            replaces: replaced.map(|container| container.id.clone()).collect(),
            networks: networks.collect(),
            files: files.collect::<Result<_, _>>()?,
            images,
            binds: binds.changed_record().cloned(),
            names: self.names.cloned(),
            // Which services change is known only with their images.
            canary: self.canary.filter(|_| pending.is_none_or(ImageWork::is_empty)),
            ..Up::default()
        };
        Ok(Prepared { binds, plan, up })
    }

    /// Adds what no check needs to a prepared deploy.
    pub(super) async fn goal(&self, prepared: &Prepared) -> Goal {
        let mut up = Box::new(prepared.up.clone());
        up.logins = logins(&prepared.plan.services);
        if self.ticket.is_none() {
            up.who = order::user_at_machine();
            up.commit = order::git_commit(&self.project.directory).await;
        }
        Goal::Up(up)
    }

    pub(super) fn image_of(&self, service: &str) -> &'a str {
        &self.project.services[service].image
    }
}

impl Prepared {
    pub(super) fn shortages(&self, response: &Submitted, state: &ProjectState) -> Shortages {
        Shortages::new(&self.up, response, &self.binds.project, &state.images)
    }
}

/// Lets the cluster choose a subnet for a network that asks for one of those that are still `taken`.
fn without_subnets(network: &NetworkCreate, taken: &[Cidr]) -> NetworkCreate {
    let mut network = network.clone();
    network.ipam.take_if(|ipam| {
        let mut wanted = ipam
            .config
            .iter()
            .filter_map(|config| config.subnet.parse::<Cidr>().ok());
        wanted.any(|subnet| taken.iter().any(|other| subnet.overlaps(*other)))
    });
    network
}

fn submitted_service(service: &ServicePlan, awaits_image: bool) -> SubmittedService {
    let external = service.volumes.iter().filter(|volume| volume.external);
    SubmittedService {
        name: service.name.clone(),
        spec: json!(service.spec),
        waits: service.waits.clone(),
        is_forced: service.is_forced,
        awaits_image,
        external_volumes: external.map(|volume| volume.create.name.clone()).collect(),
        neighbours: service.neighbours.clone(),
        ..SubmittedService::default()
    }
}

/// The login for each image that has one, since hosts of other architectures pull the images themselves.
fn logins(services: &[ServicePlan]) -> BTreeMap<String, String> {
    // Each lookup may run a credential helper.
    let mut by_registry = BTreeMap::new();
    let mut by_image = BTreeMap::new();
    for service in services {
        let image = &service.spec.task_template.container_spec.image;
        let Ok(reference) = parse_reference(image).map(|name| name.source()) else {
            continue;
        };
        let known = by_registry.entry(reference.registry().to_owned());
        if let Some(login) = known.or_insert_with(|| credentials_for(reference.registry())) {
            by_image.insert(image.clone(), login.clone());
        }
    }
    by_image
}

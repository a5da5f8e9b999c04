//! `berth compose up --dry-run` for a stack: prints what would change and where.

use std::collections::{BTreeMap, BTreeSet};

use berth_compose::stack::{DeployAction, ServicePlan, StackPlan, Summary, Target};
use berth_compose::{EngineCall, Project, UpOptions};
use berth_sdk::EngineClient;
use berth_wire::cluster::ServiceState;
use berth_wire::forecast::ProjectForecast;
use serde_json::Value;

use super::changes::{Change, plan_changes, read_changes};
use super::feasibility::Proposal;
use super::{decide_binds, orphans_to_remove, secrets};
use crate::args::ContainerCreationArgs;
use crate::compose::images::ImageWork;
use crate::compose::state::ProjectState;
use crate::compose::summary;
use crate::exit::{FAILED, Failure, Outcome};
use crate::terminal::{print_diagnostic, print_line};

/// A list in a spec that refers to other objects by name.
struct References {
    parent: &'static str,
    list: &'static str,
    name_field: &'static str,
}

const NETWORKS: References = References {
    parent: "/TaskTemplate",
    list: "Networks",
    name_field: "Target",
};
const SECRETS: References = References {
    parent: "/TaskTemplate/ContainerSpec",
    list: "Secrets",
    name_field: "SecretName",
};
const CONFIGS: References = References {
    list: "Configs",
    name_field: "ConfigName",
    ..SECRETS
};

/// By service, the changes that the cluster cannot see, because a dry run creates nothing.
type HiddenChanges = BTreeMap<String, BTreeSet<&'static str>>;

/// Exits with 1 if a task would find no host.
pub(in crate::compose) async fn dry_run(
    client: &EngineClient,
    project: &Project,
    state: &ProjectState,
    options: &UpOptions,
    args: &ContainerCreationArgs,
) -> Outcome {
    let binds = decide_binds(client, project, state, options, args).await?;
    binds.print_warnings();
    let project = &binds.project;
    let mut plan = project.plan_stack(&state.stack, &state.plain, &state.images, options)?;
    project.check_stack_renames(&state.stack, &state.tasks, options)?;
    let selected = project.with_dependencies(&options.services, options.no_deps)?;
    let work = ImageWork::for_stack(project, &selected, &state.images, args)?;
    work.print()?;
    let forecast = ask(client, project, &Proposal::new(project, state, &plan, options), &work).await?;
    let mut hidden = leave_out_missing(client, &project.name, &mut plan).await?;
    let orphans = orphans_to_remove(project, &state.stack, options.remove_orphans);
    for orphan in &orphans {
        print_line(&format!("remove {}", orphan.name))?;
    }
    let (mut updated, mut code) = (BTreeSet::new(), 0);
    let changes = match &forecast {
        Some(forecast) => read_changes(client, plan.services, forecast),
        None => plan_changes(client, &state.stack, plan.services, &orphans, true).await?,
    };
    let wording = forecast
        .as_ref()
        .map(|forecast| Summary::new(forecast, Some(project), &state.images));
    for (ServicePlan { target, .. }, mut change) in changes {
        let name = &target.name;
        let mut more = hidden.remove(name).unwrap_or_default();
        let restarts = target
            .depends_on
            .iter()
            .any(|(other, dependency)| dependency.restart && updated.contains(other));
        let stored = state.stack.service(name).map(|stored| stored.state);
        let is_broken = matches!(stored, Some(ServiceState::Failed | ServiceState::Degraded));
        more.extend(work.builds(&project.services[name].image).then_some("image"));
        more.extend((target.is_forced || restarts).then_some("ForceUpdate"));
        if more.is_empty() && is_broken && target.action == DeployAction::None {
            more.insert("retry");
        }
        let verb = verb(&target, &more);
        change.changes.extend(more.into_iter().map(str::to_owned));
        print_line(&describe(verb, &format!("{}_{name}", project.name), &change))?;
        if !change.problems.is_empty() {
            let problem = wording
                .as_ref()
                .map_or_else(|| change.problems.join("\n  "), |one| one.shortage(name));
            print_diagnostic(&format!("service {name}: {problem}"));
            code = FAILED;
        }
        if matches!(verb, "create" | "update") {
            updated.insert(target.name);
        }
    }
    if let Some(forecast) = forecast.as_ref().filter(|_| code == 0) {
        summary::print(client, forecast, Some(project), &state.images).await;
        if !work.is_empty() {
            print_diagnostic("note: an image that is yet to be built or pulled may add a VOLUME or a health check");
        }
    }
    Ok(code)
}

/// The forecast for a deploy in which each build yields a new image.
async fn ask(
    client: &EngineClient,
    project: &Project,
    proposal: &Proposal<'_>,
    work: &ImageWork<'_>,
) -> Result<Option<ProjectForecast>, Failure> {
    let mut request = proposal.request();
    for service in &mut request.services {
        service.is_forced |= work.builds(&project.services[&service.name].image);
    }
    let Some(mut forecast) = summary::fetch_forecast(client, &project.name, &request).await? else {
        return Ok(None);
    };
    proposal.check_services(client, &forecast).await?;
    for service in &mut forecast.placement.services {
        // Hosts fetch an image only once it is deployed.
        service.image_source.clear();
    }
    Ok(Some(forecast))
}

/// Prints the networks, secrets and configs to create, and takes them out of the specs, which `/berth/plans` would
/// refuse.
async fn leave_out_missing(
    client: &EngineClient,
    project: &str,
    plan: &mut StackPlan,
) -> Result<HiddenChanges, Failure> {
    let mut hidden = HiddenChanges::new();
    for warning in &plan.networks.warnings {
        print_diagnostic(&format!("warning: {warning}"));
    }
    for step in &plan.networks.steps {
        if let EngineCall::CreateNetwork(network) = &step.call {
            print_line(&format!("create network {}", network.name))?;
            NETWORKS.remove(&network.name, &mut plan.services, &mut hidden);
        }
    }
    for (section, references) in [("secrets", SECRETS), ("configs", CONFIGS)] {
        let stored = secrets::versions(client, project, section).await?;
        for file in plan.files.iter().filter(|file| file.section == section) {
            secrets::read(file)?;
            if !stored.contains_key(&file.name) {
                print_line(&format!("create {}", secrets::describe(file)))?;
                references.remove(&file.name, &mut plan.services, &mut hidden);
            }
        }
    }
    if !plan.files.is_empty() {
        print_diagnostic("the data of secrets and configs is not compared: new data also updates their services");
    }
    Ok(hidden)
}

impl References {
    fn remove(&self, name: &str, services: &mut [ServicePlan], hidden: &mut HiddenChanges) {
        let pointer = format!("{}/{}", self.parent, self.list);
        for service in services {
            if let Some(Value::Array(entries)) = service.spec.pointer_mut(&pointer)
                && entries.iter().any(|entry| entry[self.name_field] == name)
            {
                entries.retain(|entry| entry[self.name_field] != name);
                hidden.entry(service.target.name.clone()).or_default().insert(self.list);
            }
        }
    }
}

fn verb(target: &Target, hidden: &BTreeSet<&str>) -> &'static str {
    match target.action {
        DeployAction::Create => "create",
        DeployAction::None if hidden.is_empty() => "keep",
        DeployAction::Scale if hidden.is_empty() => "scale",
        DeployAction::None | DeployAction::Scale | DeployAction::Update => "update",
    }
}

/// A line such as `update shop_web (image, Env) on a, b`.
fn describe(verb: &str, service: &str, change: &Change) -> String {
    let (mut changes, mut hosts) = (change.changes.clone(), change.hosts.clone());
    changes.sort_by_cached_key(|name| (name != "image", name.clone()));
    changes.dedup();
    hosts.sort();
    let mut line = format!("{verb} {service}");
    if verb == "update" && !changes.is_empty() {
        line += &format!(" ({})", changes.join(", "));
    }
    if verb != "keep" && !hosts.is_empty() {
        line += &format!(" on {}", hosts.join(", "));
    }
    line
}

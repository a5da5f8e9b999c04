//! `berth compose up --dry-run` for a stack: prints what would change and where.

use std::collections::{BTreeMap, BTreeSet};

use berth_compose::EngineCall;
use berth_compose::stack::{DeployAction, ServicePlan, StackPlan, Summary, Target};
use berth_sdk::EngineClient;
use berth_wire::cluster::ServiceState;
use berth_wire::docker::service::ServiceSpec;
use berth_wire::https::is_https_label;
use berth_wire::message;

use super::changes::Change;
use super::plan::Step;
use super::secrets::{Comparison, compare};
use super::{Request, secrets};
use crate::commands::compose::state::ProjectState;
use crate::commands::compose::summary;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::terminal::{print_diagnostic, print_line, print_warning};

/// A list in a spec that refers to other objects by name.
#[derive(Clone, Copy)]
enum References {
    Networks,
    Secrets,
    Configs,
}

/// By service, the changes that the cluster cannot see, because a dry run creates nothing.
type HiddenChanges = BTreeMap<String, BTreeSet<&'static str>>;

/// Prints what `up` would do to each service, and the summary. Exits with 1 if a task would find no host.
pub(in crate::commands::compose) async fn dry_run(request: &Request<'_>, state: &ProjectState) -> Outcome {
    let client = request.client;
    let work = request.image_work(state)?;
    let mut prepared = request.prepare(state, Some(&work)).await?;
    prepared.binds.print_warnings();
    work.print()?;

    // Stuck services are shown with their problems, like the changed ones.
    prepared.verdict.stuck.clear();
    let mut hidden_by_service = leave_out_missing(client, &request.project.name, &mut prepared.specs).await?;
    let plan = prepared.plan(request, &state.stack).await;
    for orphan in &plan.remove_first {
        print_line(&format!("remove {}", orphan.name))?;
    }

    let project = &prepared.binds.project;
    let mut forecast = prepared.verdict.forecast;
    for service in &mut forecast.placement.services {
        // Hosts fetch an image only once it is deployed.
        service.image_source.clear();
    }
    let forecast_summary = Summary::new(&forecast, Some(project), &state.images);

    let mut updated = BTreeSet::new();
    let mut code = 0;
    for Step { target, mut change, .. } in plan.steps {
        let name = &target.name;
        let mut unseen = hidden_by_service.remove(name).unwrap_or_default();
        if work.builds(&project.services[name].image) {
            unseen.insert("image");
        }
        if target.is_forced || restarts_with_dependency(&target, &updated) {
            unseen.insert("ForceUpdate");
        }
        let stored = state.stack.service(name).map(|stored| stored.state);
        let is_broken = matches!(stored, Some(ServiceState::Failed | ServiceState::Degraded));
        if unseen.is_empty() && is_broken && target.action == DeployAction::None {
            unseen.insert("retry");
        }

        let verb = verb(&target, &unseen);
        change.changes.extend(unseen.into_iter().map(str::to_owned));
        print_line(&describe(verb, &format!("{}_{name}", project.name), &change))?;
        // The plan has printed those of unchanged services. `up` gets the others with its writes.
        for warning in change.warnings.iter().filter(|_| change.action != DeployAction::None) {
            print_diagnostic(message!("warning: service {name}: {}", warning));
        }
        if !change.problems.is_empty() {
            print_diagnostic(message!("service {name}: {}", forecast_summary.shortage(name)));
            code = FAILED;
        }
        if matches!(verb, "create" | "update") {
            updated.insert(target.name);
        }
    }

    if code == 0 {
        let context = summary::Context {
            files: Some(project),
            images: &state.images,
            news: None,
        };
        summary::print(client, &forecast, context).await;
        if !work.is_empty() {
            print_diagnostic("note: an image that is yet to be built or pulled may add a VOLUME or a health check");
        }
    }
    Ok(code)
}

/// Whether the service depends with `restart: true` on one of the `updated` services.
fn restarts_with_dependency(target: &Target, updated: &BTreeSet<String>) -> bool {
    let mut dependencies = target.depends_on.iter();
    dependencies.any(|(name, dependency)| dependency.restart && updated.contains(name))
}

/// Prints the networks, secrets and configs to create, and takes them out of the specs. Also prints the secrets and
/// configs that would get new data.
async fn leave_out_missing(
    client: &EngineClient,
    project: &str,
    plan: &mut StackPlan,
) -> Result<HiddenChanges, Failure> {
    let mut hidden = HiddenChanges::new();
    for warning in &plan.networks.warnings {
        print_warning(warning);
    }
    for step in &plan.networks.steps {
        if let EngineCall::CreateNetwork(network) = &step.call {
            print_line(&format!("create network {}", network.name))?;
            References::Networks.remove(&network.name, &mut plan.services, &mut hidden);
        }
    }

    let mut has_uncompared_data = false;
    for (section, references) in [("secrets", References::Secrets), ("configs", References::Configs)] {
        let stored = secrets::versions(client, project, section).await?;
        for file in plan.files.iter().filter(|file| file.section == section) {
            let data = secrets::read(file)?;
            if stored.contains_key(&file.name) {
                match compare(client, file, &data).await? {
                    Some(Comparison { is_equal: true, .. }) => {}
                    Some(Comparison { is_equal: false, .. }) => {
                        print_line(&format!("update {}", secrets::describe(file)))?;
                        references.mark_users(&file.name, &plan.services, &mut hidden);
                    }
                    None => has_uncompared_data = true,
                }
                continue;
            }
            print_line(&format!("create {}", secrets::describe(file)))?;
            references.remove(&file.name, &mut plan.services, &mut hidden);
            if section == "secrets" {
                remove_routes(&file.name, &mut plan.services, &mut hidden);
            }
        }
    }

    if has_uncompared_data {
        print_diagnostic("the data of secrets and configs is not compared: new data also updates their services");
    }
    Ok(hidden)
}

/// Removes the routes whose certificate is in `secret`, since a wildcard would be refused without it.
fn remove_routes(secret: &str, services: &mut [ServicePlan], hidden: &mut HiddenChanges) {
    for service in services {
        if service.certificate.as_deref() == Some(secret) {
            service.spec.labels.retain(|name, _| !is_https_label(name));
            hidden.entry(service.target.name.clone()).or_default().insert("Labels");
        }
    }
}

impl References {
    /// The list's name in a spec, by which the cluster names a change of it.
    fn field_name(self) -> &'static str {
        match self {
            Self::Networks => "Networks",
            Self::Secrets => "Secrets",
            Self::Configs => "Configs",
        }
    }

    /// Records a change of each service that refers to the object.
    fn mark_users(self, name: &str, services: &[ServicePlan], hidden: &mut HiddenChanges) {
        for service in services.iter().filter(|service| self.has(&service.spec, name)) {
            let changes = hidden.entry(service.target.name.clone()).or_default();
            changes.insert(self.field_name());
        }
    }

    fn has(self, spec: &ServiceSpec, name: &str) -> bool {
        let task = &spec.task_template;
        match self {
            Self::Networks => task.networks.iter().any(|network| network.target == name),
            Self::Secrets => task.container_spec.secrets.iter().any(|secret| secret.name == name),
            Self::Configs => task.container_spec.configs.iter().any(|config| config.name == name),
        }
    }

    /// Takes the object out of the specs, and records that change.
    fn remove(self, name: &str, services: &mut [ServicePlan], hidden: &mut HiddenChanges) {
        self.mark_users(name, services, hidden);
        for service in services {
            let task = &mut service.spec.task_template;
            match self {
                Self::Networks => task.networks.retain(|network| network.target != name),
                Self::Secrets => task.container_spec.secrets.retain(|secret| secret.name != name),
                Self::Configs => task.container_spec.configs.retain(|config| config.name != name),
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
    let mut changes = change.changes.clone();
    let mut hosts = change.hosts.clone();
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

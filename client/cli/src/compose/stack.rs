//! The Compose commands that change a stack: `up`, `scale`, `restart` and `down`.

mod changes;
mod dry_run;
mod feasibility;
pub(super) mod releases;
mod removal;
mod rollback;
mod rollout;
mod secrets;
mod stopping;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_compose::stack::{DeployAction, StackService, StackStatus, Target, removal_order};
use berth_compose::{Project, UpOptions, names};
use berth_sdk::EngineClient;
use berth_wire::cluster::ServiceState;
use serde_json::Value;

use super::executor::PlanExecutor;
use super::images::ImageWork;
use super::state::ProjectState;
use super::{binds, summary};
use crate::args::ContainerCreationArgs;
use crate::exit::{Failure, Outcome};
use crate::terminal::print_diagnostic;
use changes::{action_of, plan_changes, read_changes, stored_spec};
pub(super) use dry_run::dry_run;
use feasibility::Proposal;
pub(super) use removal::down;
pub(super) use rollback::rollback;
use rollout::Deploy;
pub(super) use stopping::{resume, start, stop};

/// Deploys the selected services and waits until they are well. Nothing changes unless all specs are valid and
/// their tasks can get hosts.
pub(super) async fn up(
    client: &EngineClient,
    project: &Project,
    mut state: ProjectState,
    options: &UpOptions,
    args: &ContainerCreationArgs,
    timeout: Option<Duration>,
    prints_summary: bool,
) -> Result<(), Failure> {
    // An error in the files should not wait for a build.
    project.plan_stack(&state.stack, &state.plain, &state.images, options)?;
    project.check_stack_renames(&state.stack, &state.tasks, options)?;
    let selected = project.with_dependencies(&options.services, options.no_deps)?;
    let work = ImageWork::for_stack(project, &selected, &state.images, args)?;
    if !work.is_empty() {
        let project = &binds::for_stack(client, project, &state, options, args).await?.project;
        let plan = project.plan_stack(&state.stack, &state.plain, &state.images, options)?;
        Proposal::new(project, &state, &plan, options)
            .check(client, Some(&work))
            .await?;
        work.run(client, &mut state, args.quiet_pull).await?;
    }
    let binds = decide_binds(client, project, &state, options, args).await?;
    binds.print_warnings();
    let project = &binds.project;
    // Only now are the paths of data those that an orphan has.
    project.check_stack_renames(&state.stack, &state.tasks, options)?;
    let plan = project.plan_stack(&state.stack, &state.plain, &state.images, options)?;
    let proposal = Proposal::new(project, &state, &plan, options);
    let (mut verdict, request) = (proposal.check(client, None).await?, proposal.request());

    binds.upload(client).await?;
    PlanExecutor::new(client).execute(plan.networks).await?;
    // New data of a secret already updates services.
    binds.remember(client).await?;
    secrets::store(client, &project.name, &plan.files).await?;
    if verdict.forecast.is_some() && !plan.files.is_empty() {
        // New data updates the services that mount it.
        verdict.forecast = summary::fetch_forecast(client, &project.name, &request).await?;
    }
    let orphans = orphans_to_remove(project, &state.stack, options.remove_orphans);
    let changes = match &verdict.forecast {
        Some(forecast) => read_changes(client, plan.services, forecast),
        None => plan_changes(client, &state.stack, plan.services, &orphans, false).await?,
    };
    let mut deploy = Deploy::new(client, &project.name);
    for (service, change) in changes {
        if verdict.stuck.contains_key(&service.target.name) {
            stopping::resume_partly(client, state.stack.service(&service.target.name)).await?;
        } else if !change.is_skipped {
            stopping::warn_of_rerun(state.stack.service(&service.target.name));
            deploy.add(service.target, Some(service.spec));
        }
    }
    let is_settled = deploy.changes_nothing(&state.stack) && state.stack.services().all(StackService::is_well);
    let is_whole = options.services.is_empty() && verdict.stuck.is_empty();
    let release = releases::deploy(deploy, &state.stack, orphans, is_whole, timeout).await?;
    match &verdict.forecast {
        _ if !prints_summary => {}
        Some(forecast) if is_settled => summary::print(client, forecast, Some(project), &state.images).await,
        Some(_) | None => summary::print_current(client, &project.name, Some(project), &state.images).await,
    }
    release.print();
    verdict.report_stuck()
}

/// See [`binds::following_checkout`].
async fn decide_binds(
    client: &EngineClient,
    project: &Project,
    state: &ProjectState,
    options: &UpOptions,
    args: &ContainerCreationArgs,
) -> Result<binds::Binds, Failure> {
    let binds = binds::for_stack(client, project, state, options, args).await?;
    if !binds.reads_other_checkout {
        return Ok(binds);
    }
    let plan = binds
        .project
        .plan_stack(&state.stack, &state.plain, &state.images, options)?;
    let request = Proposal::new(&binds.project, state, &plan, options).request();
    let forecast = summary::fetch_forecast(client, &project.name, &request).await?;
    let is_unchanged = forecast.is_some_and(|all| all.changes.iter().all(|one| action_of(one) == DeployAction::None));
    if is_unchanged && request.services.iter().all(|service| !service.is_forced) {
        return Ok(binds);
    }
    binds::for_stack(client, project, state, &binds::following_checkout(options), args).await
}

/// The services that no file defines if `removes` is set. Otherwise it warns about them.
fn orphans_to_remove<'a>(project: &Project, stack: &'a StackStatus, removes: bool) -> Vec<&'a StackService> {
    let orphans = stack
        .services()
        .filter(|service| !project.defines(service.compose_name()));
    if removes {
        return orphans.collect();
    }
    let names = orphans
        .map(|service| service.name.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    if !names.is_empty() {
        print_diagnostic(&format!(
            "warning: no file defines these services: {names}; --remove-orphans removes them"
        ));
    }
    Vec::new()
}

/// `berth compose scale`: changes the stored specs, so that edits to the files are not deployed along with it.
pub(super) async fn scale(
    client: &EngineClient,
    project: &str,
    stack: &StackStatus,
    counts: &BTreeMap<String, u32>,
) -> Outcome {
    let (mut deploy, mut stopped) = (Deploy::new(client, project), BTreeSet::new());
    let services = in_start_order(stack, counts.keys())?;
    let starting = services
        .iter()
        .copied()
        .filter(|service| counts[service.compose_name()] > 0);
    releases::refuse_rejected(client, project, &Vec::from_iter(starting)).await?;
    for service in services {
        let name = service.compose_name();
        let (count, mut spec) = (counts[name], stored_spec(client, &service.id).await?);
        let alias = spec["TaskTemplate"]["ContainerSpec"]["Labels"][names::ALIAS_LABEL].as_str();
        if let Some(alias) = alias.filter(|alias| count > 1 && !alias.contains('#')) {
            return Err(Failure::usage(format!(
                "{name}: {count} containers cannot all be called {alias:?}: remove container_name"
            )));
        }
        let Some(replicas) = spec.pointer_mut("/Mode/Replicated/Replicas") else {
            return Err(Failure::usage(format!(
                "service {name}: a job or global service cannot be scaled"
            )));
        };
        if *replicas == count && service.is_stopped {
            stopped.insert(name.to_owned());
        } else if *replicas == count {
            // With the same number, the cluster would take the spec for an update, and deploy a rebuilt image.
            deploy.add(Target::of(service, DeployAction::None), None);
        } else {
            *replicas = count.into();
            deploy.add(Target::of(service, DeployAction::Scale), Some(spec));
        }
    }
    let (started, scaled) = (resume(client, project, stack, &stopped).await, deploy.run(None).await);
    started.and(scaled)?;
    for name in counts.keys() {
        removal::wait_for_scale_down(client, project, name).await?;
    }
    Ok(0)
}

/// `berth compose restart`: replaces the tasks as an update would. A job runs again only if it is named.
pub(super) async fn restart(
    client: &EngineClient,
    project: &str,
    stack: &StackStatus,
    named: &[String],
    timeout: Option<i64>,
) -> Outcome {
    let mut names = named.to_vec();
    if names.is_empty() {
        let rejected = releases::fetch(client, project).await?.unwrap_or_default().rejected;
        let is_left_behind = |service: &StackService| service.is_job_or_finished() && rejected.contains(&service.name);
        let services = stack
            .services()
            .filter(|service| !service.is_job() && !is_left_behind(service));
        names.extend(services.map(|service| service.compose_name().to_owned()));
    }
    let mut deploy = Deploy::new(client, project);
    let services = in_start_order(stack, names.iter())?;
    check_stop_timeout(client, &services, timeout).await?;
    releases::refuse_rejected(client, project, &services).await?;
    stopping::check_data(client, stack, &services).await?;
    for service in services {
        let target = Target {
            is_forced: true,
            ..Target::of(service, DeployAction::Update)
        };
        deploy.add(target, Some(stored_spec(client, &service.id).await?));
    }
    deploy.run(None).await.map(|()| 0)
}

/// The named services, each once and after its dependencies.
fn in_start_order<'a, 'n>(
    stack: &'a StackStatus,
    names: impl Iterator<Item = &'n String>,
) -> Result<Vec<&'a StackService>, Failure> {
    let mut services = BTreeMap::new();
    for name in names {
        let missing = || Failure::usage(format!("service {name} is not deployed: compose up deploys it"));
        services.insert(name, stack.service(name).ok_or_else(missing)?);
    }
    Ok(removal_order(services.into_values().collect())
        .into_iter()
        .rev()
        .flatten()
        .collect())
}

/// The agents stop a stack's tasks, so `--timeout` does not reach them. Fails if they would kill one earlier.
pub(super) async fn check_stop_timeout(
    client: &EngineClient,
    services: &[&StackService],
    timeout: Option<i64>,
) -> Result<(), Failure> {
    const IGNORED: &str = "--timeout does not apply to the tasks of a stack";
    let Some(timeout) = timeout.filter(|_| !services.is_empty()) else {
        return Ok(());
    };
    for service in services
        .iter()
        .filter(|service| service.state != ServiceState::Completed)
    {
        let document = client
            .get_value(&format!("/services/{}?insertDefaults=true", service.id))
            .await?;
        let grace = document.pointer("/Spec/TaskTemplate/ContainerSpec/StopGracePeriod");
        let seconds = grace.and_then(Value::as_i64).unwrap_or_default() / 1_000_000_000;
        if !(0..=seconds).contains(&timeout) {
            let name = service.compose_name();
            return Err(Failure::usage(format!(
                "{IGNORED}, and those of {name} are killed after their stop_grace_period of {seconds} s: omit it"
            )));
        }
    }
    print_diagnostic(&format!("warning: {IGNORED}: set stop_grace_period"));
    Ok(())
}

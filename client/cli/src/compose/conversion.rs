//! Replaces the plain containers of a project by a stack, once its files ask for one.

use berth_compose::{DownOptions, EngineCall, Plan, UpOptions, names};
use berth_wire::docker::NetworkResource;

use super::executor::PlanExecutor;
use super::state::ProjectState;
use super::{binds, stack, up};
use crate::args::ContainerCreationArgs;
use crate::exit::{Failure, Outcome};
use crate::terminal::{print_diagnostic, print_line};

/// Removes the containers, and the networks that services cannot join. It keeps the volumes.
fn removal(request: &stack::Request<'_>, state: &ProjectState) -> Plan {
    let (project, mut existing) = (request.project, state.plain.clone());
    existing.networks.retain(|network| network.driver != "overlay");
    let mut plan = Plan::for_compose_down(&existing, &project.name, Some(project), &DownOptions::default());
    for step in &mut plan.steps {
        // A hook may be new in the files, and not suit the old container.
        step.optional |= matches!(step.call, EngineCall::RunHooks { .. });
    }
    plan
}

/// The state for which the stack is planned while the containers still run.
fn after_removal(request: &stack::Request<'_>, state: &ProjectState) -> ProjectState {
    let mut state = state.clone();
    let stays = |one: &NetworkResource| {
        one.driver == "overlay" || one.labels.get(names::PROJECT_LABEL) != Some(&request.project.name)
    };
    state.plain.networks.retain(stays);
    state.is_converting = true;
    state
}

/// `--dry-run`.
pub(super) async fn print(request: &stack::Request<'_>, state: &ProjectState) -> Outcome {
    for step in &removal(request, state).steps {
        print_line(&format!("{}: {}", step.subject, step.call.status_labels().0))?;
    }
    stack::dry_run(request, &after_removal(request, state)).await
}

/// Builds and plans first, so that the project is down only for one start. If the stack is refused nevertheless, the files run
/// as plain containers again.
pub(super) async fn convert(
    request: &stack::Request<'_>,
    mut state: ProjectState,
    stop_timeout: Option<i64>,
) -> Result<(), Failure> {
    let (client, project, name) = (request.client, request.project, &request.project.name);
    let work = request.image_work(&state)?;
    work.run(client, &mut state, request.args).await?;
    let had_containers = state.plain.has_service_containers();
    if had_containers {
        request.check(&after_removal(request, &state)).await?;
        print_diagnostic(&format!(
            "note: project {name} becomes a stack: its containers stop first, and its volumes stay"
        ));
    }
    binds::before_down(client, name, &state).await;
    let executor = PlanExecutor::new(client).with_stop_timeout(stop_timeout);
    let args = &ContainerCreationArgs {
        build: false,
        pull: None,
        ..request.args.clone()
    };
    let deploy = async {
        executor.execute(removal(request, &state)).await?;
        let state = ProjectState::fetch(client, name, Some(project)).await?;
        stack::up(&stack::Request { args, ..*request }, state, true).await
    };
    let Err(mut failure) = deploy.await else {
        return Ok(());
    };
    let now = ProjectState::fetch(client, name, Some(project)).await?;
    if had_containers && !now.stack.exists() {
        if let Some(error) = failure.error.take() {
            print_diagnostic(&format!("{error:#}"));
        }
        print_diagnostic(&format!(
            "project {name} has not become a stack, so its files are started as plain containers"
        ));
        let options = &UpOptions {
            scale: state.replica_counts(),
            ..UpOptions::default()
        };
        up::bring_services_up(&executor, client, project, now, options, args).await?;
    }
    Err(failure)
}

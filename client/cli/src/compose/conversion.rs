//! Replaces the plain containers of a project by a stack, once its files ask for one.

use berth_compose::{DownOptions, Plan, UpOptions};

use super::executor::PlanExecutor;
use super::state::ProjectState;
use super::{binds, stack, up};
use crate::exit::{Failure, Outcome};
use crate::terminal::{print_diagnostic, print_line};

/// Removes the containers and networks, and keeps the volumes.
fn removal(request: &stack::Request<'_>, state: &ProjectState) -> Plan {
    let project = request.project;
    Plan::for_compose_down(&state.plain, &project.name, Some(project), &DownOptions::default())
}

/// `--dry-run`. The cluster cannot plan the services while the containers have their names and ports.
pub(super) fn print(request: &stack::Request<'_>, state: &ProjectState) -> Outcome {
    request.image_work(state)?.print()?;
    for step in &removal(request, state).steps {
        print_line(&format!("{}: {}", step.subject, step.call.status_labels().0))?;
    }
    for name in request.project.services.keys() {
        print_line(&format!("create {}_{name}", request.project.name))?;
    }
    Ok(0)
}

/// Builds first, so that the project is down only for one start. If the cluster refuses the stack, the containers
/// return.
pub(super) async fn convert(
    request: &stack::Request<'_>,
    mut state: ProjectState,
    stop_timeout: Option<i64>,
) -> Result<(), Failure> {
    let (client, project, name) = (request.client, request.project, &request.project.name);
    request
        .image_work(&state)?
        .run(client, &mut state, request.args)
        .await?;
    let had_containers = state.plain.has_service_containers();
    if had_containers {
        // Mistakes in the files show without the cluster.
        let binds = binds::for_stack(client, project, &state, request.options, request.args).await?;
        let mut without_networks = state.plain.clone();
        without_networks
            .networks
            .retain(|network| project.is_external("networks", &network.name));
        binds
            .project
            .plan_stack(&state.stack, &without_networks, &state.images, request.options)?;
        print_diagnostic(&format!(
            "note: project {name} becomes a stack: its containers stop first, and its volumes stay"
        ));
    }
    binds::before_down(client, name, &state).await;
    let executor = PlanExecutor::new(client).with_stop_timeout(stop_timeout);
    executor.execute(removal(request, &state)).await?;
    let built = &crate::args::ContainerCreationArgs {
        build: false,
        pull: None,
        ..request.args.clone()
    };
    let state = ProjectState::fetch(client, name, Some(project)).await?;
    let Err(mut failure) = stack::up(
        &stack::Request {
            args: built,
            ..*request
        },
        state,
        true,
    )
    .await
    else {
        return Ok(());
    };
    let state = ProjectState::fetch(client, name, Some(project)).await?;
    if had_containers && !state.stack.exists() {
        if let Some(error) = failure.error.take() {
            print_diagnostic(&format!("{error:#}"));
        }
        print_diagnostic(&format!(
            "project {name} has not become a stack, so its containers return"
        ));
        // Replicas of one published port may not fit.
        let scale = project
            .services
            .iter()
            .map(|(name, service)| (name.clone(), service.scale.min(1)));
        let options = &UpOptions {
            scale: scale.collect(),
            ..UpOptions::default()
        };
        up::bring_services_up(&executor, client, project, state, options, built).await?;
    }
    Err(failure)
}

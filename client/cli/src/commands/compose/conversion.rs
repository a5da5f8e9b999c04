//! Replaces the plain containers of a project by a stack, once its files ask for one.

use berth_compose::{DownOptions, EngineCall, Plan, Project, UpOptions, remedies};
use berth_sdk::EngineClient;
use berth_wire::docker::NetworkResource;
use berth_wire::message;
use berth_wire::message::MessageError;

use super::executor::PlanExecutor;
use super::state::ProjectState;
use super::{binds, stack, up};
use crate::args::ContainerCreationArgs;
use crate::plumbing::exit::{self, Failure, Outcome, error_message};
use crate::plumbing::terminal::{StopSignals, print_diagnostic, print_line};

/// Inspects the networks that a stack would replace, since their list does not say who uses them.
pub(super) async fn find_users_of_networks(client: &EngineClient, project: &Project, state: &mut ProjectState) {
    if !state.stack.is_cluster_socket || state.stack.exists() || !project.asks_for_stack() {
        return;
    }
    for network in &mut state.plain.networks {
        if project.replaces_network(network)
            && let Ok(inspected) = client.inspect_network(&network.id).await
        {
            let inspected: NetworkResource = serde_json::from_value(inspected).unwrap_or_default();
            network.containers = inspected.containers;
        }
    }
}

/// Removes the containers, and the networks that services cannot join. It keeps the volumes.
fn removal(request: &stack::Request<'_>, state: &ProjectState) -> Plan {
    let project = request.project;
    let mut existing = state.plain.clone();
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
    state
        .plain
        .networks
        .retain(|network| !request.project.replaces_network(network));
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

/// Fails if a later command covers the project. No stamp protects its plain containers.
async fn refuse_overtaken(request: &stack::Request<'_>) -> Result<(), Failure> {
    let Some(order) = request.order else { return Ok(()) };
    let project = request.project;
    let services = Vec::from_iter(project.services.keys().map(|name| format!("{}_{name}", project.name)));
    let overtaker = order.overtaker(services).await;
    overtaker.map_or(Ok(()), |error| Err(Failure::usage(error)))
}

/// Turns a project of plain containers into a stack.
///
/// Builds and plans first, so that the project is down only for one start. If the stack is refused nevertheless, the
/// files run as plain containers again.
pub(super) async fn convert(
    request: &stack::Request<'_>,
    mut state: ProjectState,
    stop_timeout: Option<i64>,
) -> Result<(), Failure> {
    let stack::Request { client, project, .. } = *request;
    let name = &project.name;
    let work = request.image_work(&state)?;
    work.run(client, &mut state, request.args).await?;

    let had_containers = state.plain.has_service_containers();
    if had_containers {
        refuse_overtaken(request).await?;
        request.check(&after_removal(request, &state)).await?;
        print_diagnostic(format!(
            "note: project {name} becomes a stack: its containers stop first, and its volumes stay"
        ));
    }

    binds::before_down(client, name, &state).await;
    let executor = PlanExecutor::new(client).with_stop_timeout(stop_timeout);
    // The images have just been built or pulled.
    let args = &ContainerCreationArgs {
        build: false,
        pull: None,
        ..request.args.clone()
    };
    let deploy = async {
        executor.execute(removal(request, &state)).await?;
        let state = ProjectState::fetch(client, name, Some(project)).await?;
        let prints_summary = true;
        stack::up(&stack::Request { args, ..*request }, state, prints_summary).await
    };

    let mut signals = StopSignals::new()?;
    let result = tokio::select! {
        result = deploy => result,
        _ = signals.next() => {
            let message = message!(
                "project {name} may be down until it has become a stack. To finish that: {}",
                remedies::up()
            );
            return Err(Failure::new(exit::INTERRUPTED, MessageError(message)));
        }
    };

    let Err(mut failure) = result else {
        return Ok(());
    };
    if !had_containers {
        return Err(failure);
    }

    refuse_overtaken(request).await?;
    let current = ProjectState::fetch(client, name, Some(project)).await?;
    if let Some(error) = failure.error.take() {
        print_diagnostic(error_message(&error));
    }
    if current.stack.exists() {
        print_diagnostic(message!(
            "project {name} has become a stack, and has no release to return to. Correct its files, then: {}",
            remedies::up()
        ));
    } else {
        print_diagnostic(format!(
            "project {name} has not become a stack, so its files are started as plain containers"
        ));
        let options = &UpOptions {
            scale: state.replica_counts(),
            ..UpOptions::default()
        };
        up::bring_services_up(&executor, client, project, current, options, args).await?;
    }
    Err(failure)
}

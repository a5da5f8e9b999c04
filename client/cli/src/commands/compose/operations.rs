//! Compose commands on running services (`pause`, `wait`, `cp`), and `version`.

use std::time::Duration;

use berth_compose::stack::{StackService, StackStatus, is_task};
use berth_compose::{has_unknown_state, names, replica_number, service_name_of};
use berth_sdk::WaitCondition;
use berth_wire::docker::ContainerSummary;
use tokio::task::JoinSet;

use super::ProjectContext;
use super::down::down;
use super::state::confirmed_stack_status;
use crate::args::{ComposeCpArgs, ComposeVersionArgs, ComposeWaitArgs, CpArgs, DownArgs, GlobalFlags};
use crate::commands::docker::containers::files;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::terminal::{eprint_line, print_line};

/// The Docker Compose version that Berth is compatible with. Scripts check it against their minimum.
const COMPOSE_COMPAT_VERSION: &str = "2.40.3";
/// How often `wait` asks whether a deploy has started a task.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `berth compose version`.
pub(super) fn version(args: &ComposeVersionArgs) -> Outcome {
    if args.short {
        print_line(COMPOSE_COMPAT_VERSION)?;
    } else if args.shape.as_deref() == Some("json") {
        print_line(&serde_json::json!({ "version": format!("v{COMPOSE_COMPAT_VERSION}") }).to_string())?;
    } else {
        let version = crate::version::VERSION;
        print_line(&format!(
            "Docker Compose version v{COMPOSE_COMPAT_VERSION}, by berth {version}"
        ))?;
    }
    Ok(0)
}

/// The containers of these services (all if empty), sorted by service and replica number.
pub(super) fn service_containers<'a>(
    containers: &'a [ContainerSummary],
    services: &[String],
) -> Vec<&'a ContainerSummary> {
    let is_selected = |container: &&ContainerSummary| {
        services.is_empty() || services.iter().any(|name| name == service_name_of(container))
    };
    let mut containers: Vec<&ContainerSummary> = containers.iter().filter(is_selected).collect();
    containers.sort_by_key(|container| (service_name_of(container), replica_number(container)));
    containers
}

/// A container's name without the leading slash.
pub(super) fn container_display_name(container: &ContainerSummary) -> &str {
    let name = container.names.first().unwrap_or(&container.id);
    name.trim_start_matches('/')
}

/// `berth compose pause` and `unpause`.
pub(super) async fn pause(context: &ProjectContext, services: &[String], pauses: bool) -> Outcome {
    let project = context.state(services).await?;
    let containers = project.containers();
    let state = if pauses { "running" } else { "paused" };
    for container in service_containers(&containers, services)
        .into_iter()
        .filter(|container| container.state == state || has_unknown_state(container))
    {
        if pauses {
            context.client.pause(&container.id).await?;
            eprint_line(&format!("Container {}: Paused", container_display_name(container)));
        } else {
            context.client.unpause(&container.id).await?;
            eprint_line(&format!("Container {}: Unpaused", container_display_name(container)));
        }
    }
    Ok(0)
}

/// The containers for `wait`, once the deploys of `services` have started one each.
async fn started_containers(context: &ProjectContext, services: &[String]) -> Result<Vec<ContainerSummary>, Failure> {
    let is_named =
        |service: &&StackService| services.is_empty() || services.iter().any(|name| name == service.compose_name());
    let is_starting = |stack: &StackStatus| stack.services().filter(is_named).any(StackService::is_starting);
    let mut state = context.state(services).await?;
    if is_starting(&state.stack) {
        while is_starting(&confirmed_stack_status(&context.client, &context.name).await?) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        state = context.state(services).await?;
    }
    let started: Vec<&str> = state
        .stack
        .services()
        .flat_map(StackService::started_containers)
        .collect();
    let mut containers = state.containers();
    containers.retain(|row| !is_task(row) || started.contains(&row.id.as_str()));
    Ok(containers)
}

/// `berth compose wait`: returns the exit code of the first container to exit.
pub(super) async fn wait(context: &ProjectContext, args: &ComposeWaitArgs) -> Outcome {
    let containers = started_containers(context, &args.services).await?;
    let mut waiting = JoinSet::new();
    for container in service_containers(&containers, &args.services) {
        let client = context.client.clone();
        let id = container.id.clone();
        let name = container_display_name(container).to_owned();
        waiting.spawn(async move {
            let ended = client.wait(&id, WaitCondition::NotRunning).await?;
            Ok::<_, Failure>((name, ended.code().await?))
        });
    }
    let Some(first) = waiting.join_next().await else {
        let services = args.services.join(", ");
        let services = if services.is_empty() { &context.name } else { &services };
        return Err(Failure::usage(format!("{services}: there is no container to wait for")));
    };
    let (name, code) = first??;
    eprint_line(&format!("container {name:?} exited with status code {code}"));
    if args.down_project {
        down(context, &DownArgs::default()).await?;
    }
    Ok(exit::from_container_code(code))
}

/// `berth compose cp`: a service name refers to its containers, running or not.
pub(super) async fn copy(global: &GlobalFlags, context: &ProjectContext, args: &ComposeCpArgs) -> Outcome {
    let state = context.state(&[]).await?;
    let containers = state.containers();

    // Turns `SERVICE:PATH` into a `CONTAINER:PATH` for each container. A local path gives `None`.
    let container_paths = |text: &str| -> Result<Option<Vec<String>>, Failure> {
        let Some((service, path)) = text.split_once(':') else {
            return Ok(None);
        };
        if service.is_empty() || service.contains('/') || service.starts_with('.') {
            return Ok(None);
        }
        context.check_services(&[service.to_owned()], &state)?;

        let is_selected = |container: &&ContainerSummary| {
            let one_off = container.labels.get(names::ONE_OFF_LABEL);
            let is_one_off = one_off.is_some_and(|text| text.eq_ignore_ascii_case("true"));
            if is_one_off && !args.all {
                return false;
            }
            args.index.is_none_or(|index| replica_number(container) == index)
        };
        let selected = service_containers(&containers, &[service.to_owned()])
            .into_iter()
            .filter(is_selected);
        let paths: Vec<String> = selected.map(|container| format!("{}:{path}", container.id)).collect();
        if paths.is_empty() {
            return Err(Failure::usage(format!("service {service:?} has no such container")));
        }
        Ok(Some(paths))
    };

    // A copy reads from a service's first container, but writes to all of them.
    let source = container_paths(&args.from)?.and_then(|paths| paths.into_iter().next());
    let source = source.unwrap_or_else(|| args.from.clone());
    let targets = container_paths(&args.to)?.unwrap_or_else(|| vec![args.to.clone()]);

    for to in targets {
        let copy_args = CpArgs {
            quiet: false,
            from: source.clone(),
            to,
            archive: args.archive,
            follow_link: args.follow_link,
        };
        files::copy(global, copy_args).await?;
    }
    Ok(0)
}

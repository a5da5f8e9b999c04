//! `berth compose exec` and `run`: interactive sessions in a service's container.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;

use berth_compose::stack::ProjectKind;
use berth_compose::{OneOffOptions, Project, Service, UpOptions, has_unknown_state, replica_number, service_name_of};
use berth_sdk::{EngineClient, Size};
use berth_wire::docker::{ContainerSummary, DetachKeys};
use berth_wire::maps::CollectMap as _;

use super::executor::PlanExecutor;
use super::images::ImageWork;
use super::state::ProjectState;
use super::{ProjectContext, binds, print_warnings, stack, up};
use crate::args::{ComposeExecArgs, ComposeRunArgs, ContainerCreationArgs, ExecArgs, GlobalFlags, RunArgs};
use crate::docker::containers::{attach, run as plain};
use crate::docker::proxies;
use crate::exit::{self, Failure, Outcome};
use crate::terminal::{print_diagnostic, print_line};

/// The service's running container with this replica number, or its first running one.
pub(super) fn running_container<'a>(
    containers: &'a [ContainerSummary],
    service: &str,
    index: Option<u32>,
) -> Result<&'a ContainerSummary, Failure> {
    let own = containers
        .iter()
        .filter(|container| service_name_of(container) == service);
    let running = own.filter(|container| container.state == "running" || has_unknown_state(container));
    let matching = running.filter(|container| index.is_none_or(|index| replica_number(container) == index));
    let first = matching.min_by_key(|container| (has_unknown_state(container), replica_number(container)));
    first.ok_or_else(|| match index {
        Some(index) => Failure::usage(format!("service {service:?} has no running container {index}")),
        None => Failure::usage(format!("service {service:?} is not running")),
    })
}

fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// `berth compose exec`.
pub(super) async fn exec(global: &GlobalFlags, context: &ProjectContext, args: &ComposeExecArgs) -> Outcome {
    let containers = context.state(&[args.service().to_owned()]).await?.containers();
    let container = running_container(&containers, args.service(), args.index)?;
    let mut exec = ExecArgs::new(&container.id, args.command());
    exec.tty = !args.no_tty && !args.detach && has_terminal();
    exec.detach = args.detach;
    exec.env.clone_from(&args.env);
    exec.workdir.clone_from(&args.workdir);
    exec.user.clone_from(&args.user);
    exec.privileged = args.privileged;
    attach::exec(global, exec).await
}

/// `berth compose run`.
pub(super) async fn run(client: &EngineClient, project: &Project, args: &ComposeRunArgs) -> Outcome {
    let Some(service) = project.services.get(args.service()) else {
        return Err(Failure::usage(format!("no such service: {}", args.service())));
    };
    let executor = PlanExecutor::new(client);
    let state = prepare_run(client, project, service, args).await?;
    let is_stack = project.kind(&state.stack, &state.plain, None) == Ok(ProjectKind::Stack);
    let mut options = one_off_container_options(args)?;
    let volumes = std::mem::take(&mut options.volumes);
    let project = &binds::for_one_off(client, project, &state, is_stack, &service.name, &volumes).await?;
    let service = &project.services[args.service()];
    executor
        .execute(project.plan_networks_and_volumes(&state.plain, args.service())?)
        .await?;
    let (name, mut request) = project.build_one_off_request(&state.plain, options)?;
    if state.stack.exists() {
        // A link needs a container of that name. A stack's services have the links' aliases instead.
        for settings in request.networking_config.endpoints_config.values_mut().flatten() {
            settings.links = None;
        }
    }
    // A constraint would make a path on the command line mean another host's.
    if volumes.is_empty() && is_stack {
        request
            .config
            .env
            .extend(project.one_off_constraints(service, &state.stack)?);
    }
    if let Some(size) = Size::of_stdout().filter(|_| request.config.tty) {
        request.host_config.console_size = vec![size.rows.into(), size.columns.into()];
    }
    let engine_error = |error| Failure::new(exit::ENGINE_ERROR, error);
    proxies::add_to_environment(client, &mut request.config.env);
    let created = client.create(Some(&name), &request).await.map_err(engine_error)?;
    for warning in &created.warnings {
        print_diagnostic(&format!("warning: {name}: {warning}"));
    }
    for file in &service.uploads {
        executor.upload(&created.id, file).await?;
    }
    if args.detach {
        client.start(&created.id).await.map_err(exit::start_failure)?;
        print_line(&name)?;
        return Ok(0);
    }
    let mut session = RunArgs::default();
    session.rm = args.rm;
    session.interactive = true;
    session.tty = request.config.tty;
    session.more.sig_proxy = true;
    let outcome = plain::run_in_foreground(client, &created.id, &session, DetachKeys::parse("")?).await;
    let mounts = request.host_config.mounts.iter().flatten();
    let secrets = mounts.filter(|mount| args.rm && mount.is_image() && service.has_secret_at(&mount.target));
    binds::remove_copies(client, secrets.map(|mount| &mount.source).collect()).await;
    outcome
}

/// Gets the image of a one-off container and brings up its dependencies. Returns the state after that.
async fn prepare_run(
    client: &EngineClient,
    project: &Project,
    service: &Service,
    args: &ComposeRunArgs,
) -> Result<ProjectState, Failure> {
    let mut state = ProjectState::fetch(client, &project.name, Some(project)).await?;
    let is_stack = match project.kind(&state.stack, &state.plain, None) {
        Err(error) if state.stack.exists() => return Err(error.into()),
        kind => kind == Ok(ProjectKind::Stack),
    };
    print_warnings(project, is_stack);
    let selected = BTreeSet::from([service.name.clone()]);
    let creation = ContainerCreationArgs {
        build: args.build,
        ..ContainerCreationArgs::default()
    };
    let work = if is_stack {
        ImageWork::for_stack(project, &selected, &state.images, &creation)?
    } else {
        ImageWork::for_containers(project, &selected, &state.images, &creation)?
    };
    work.run(client, &mut state, false).await?;
    // Skip dependencies missing from the project: an optional one may belong to an inactive profile.
    let dependencies = service
        .depends_on
        .keys()
        .filter(|name| project.services.contains_key(*name));
    let mut options = UpOptions {
        services: dependencies.cloned().collect(),
        ..UpOptions::default()
    };
    if is_stack
        && !args.no_deps
        && !options.services.is_empty()
        && stack::releases::are_files_rejected(client, &project.name).await?
    {
        print_diagnostic("note: after a failed release or a rollback, the dependencies stay as they are deployed");
        let needed = project.with_dependencies(&options.services, false)?;
        stack::resume(client, &project.name, &state.stack, &needed).await?;
        options.services.clear();
    }
    if args.no_deps || options.services.is_empty() {
        return Ok(state);
    }
    let creation = ContainerCreationArgs::default();
    if is_stack {
        stack::up(client, project, state, &options, &creation, None, false).await?;
    } else {
        up::bring_services_up(&PlanExecutor::new(client), client, project, state, &options, &creation).await?;
    }
    ProjectState::fetch(client, &project.name, Some(project)).await
}

fn one_off_container_options(args: &ComposeRunArgs) -> Result<OneOffOptions, Failure> {
    let line = |text: &String| match text.split_once('=') {
        Some(_) => Some(text.clone()),
        None => std::env::var(text).ok().map(|value| format!("{text}={value}")),
    };
    let label = |text: &String| {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        (name.to_owned(), value.to_owned())
    };
    let entrypoint = args.entrypoint.as_ref().map(|text| {
        berth_compose::shell_split(text)
            .ok_or_else(|| Failure::usage(format!("--entrypoint {text:?}: unterminated quote")))
    });
    let volume = |text: &String| match text.split_once(':') {
        Some((source, rest)) if source.starts_with('.') => {
            let directory = std::path::absolute(source)?;
            Ok(format!("{}:{rest}", directory.display()))
        }
        Some(_) | None => Ok(text.clone()),
    };
    Ok(OneOffOptions {
        service: args.service().to_owned(),
        slug: random_name_suffix()?,
        name: args.name.clone(),
        command: args.command().to_vec(),
        entrypoint: entrypoint.transpose()?,
        env: args.env.iter().filter_map(line).collect(),
        labels: args.label.iter().map(label).collect_map(),
        volumes: args.volume.iter().map(volume).collect::<std::io::Result<_>>()?,
        publish: args.publish.clone(),
        service_ports: args.service_ports,
        aliases: args.use_aliases,
        user: args.user.clone(),
        workdir: args.workdir.clone(),
        cap_add: args.cap_add.clone(),
        cap_drop: args.cap_drop.clone(),
        tty: !args.no_tty && !args.detach && has_terminal(),
        interactive: !args.detach,
        remove: args.rm,
    })
}

/// Twelve random hex digits that make a one-off container's name unique.
fn random_name_suffix() -> std::io::Result<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
    Ok(id.chars().filter(char::is_ascii_hexdigit).take(12).collect())
}

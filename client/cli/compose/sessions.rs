//! `berth compose exec` and `run`: interactive sessions in a service's container.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use berth_compose::{
    ExistingResources, OneOffOptions, Project, UpOptions, has_unknown_state, replica_number, service_name_of,
};
use berth_sdk::{EngineClient, Size};
use berth_wire::docker::{ContainerSummary, DetachKeys};

use super::executor::PlanExecutor;
use super::{ProjectContext, fetch_resources, image_ids, images, up};
use crate::args::{ComposeExecArgs, ComposeRunArgs, ContainerCreationArgs, ExecArgs, GlobalFlags, RunArgs};
use crate::docker::containers::{attach, run as plain};
use crate::exit::{self, Failure, Outcome};
use crate::terminal::print_line;

/// The service's running container with this replica number, or its first running one.
pub(super) fn running_container<'a>(
    resources: &'a ExistingResources,
    service: &str,
    index: Option<u32>,
) -> Result<&'a ContainerSummary, Failure> {
    let own = resources
        .containers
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
    let resources = context.resources().await?;
    context.check_services(&[args.service().to_owned()], &resources)?;
    let container = running_container(&resources, args.service(), args.index)?;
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
    let creation_args = ContainerCreationArgs {
        build: args.build,
        ..ContainerCreationArgs::default()
    };
    let executor = PlanExecutor::new(client);
    // Skip dependencies missing from the project: an optional one may belong to an inactive profile.
    let dependencies = service.depends_on.keys();
    let dependencies: Vec<String> = dependencies
        .filter(|name| project.services.contains_key(*name))
        .cloned()
        .collect();
    let mut resources = fetch_resources(client, &project.name, Some(project)).await?;
    if images::pull_or_build(client, project, &[service], &resources.images, &creation_args).await? {
        resources.images = image_ids(client, Some(project)).await?;
    }
    if !args.no_deps && !dependencies.is_empty() {
        let options = UpOptions {
            services: dependencies,
            ..UpOptions::default()
        };
        up::bring_services_up(&executor, client, project, &options, &ContainerCreationArgs::default()).await?;
    }
    executor
        .execute(project.plan_networks_and_volumes(&resources, args.service())?)
        .await?;
    resources = fetch_resources(client, &project.name, Some(project)).await?;
    let (name, mut request) = project.build_one_off_request(&resources, one_off_container_options(args)?)?;
    if let Some(size) = Size::of_stdout().filter(|_| request.config.tty) {
        request.host_config.console_size = vec![size.rows.into(), size.columns.into()];
    }
    let engine_error = |error| Failure::new(exit::ENGINE_ERROR, error);
    let created = client.create(Some(&name), &request).await.map_err(engine_error)?;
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
    plain::run_in_foreground(client, &created.id, &session, DetachKeys::parse("")?).await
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
        labels: args.label.iter().map(label).collect::<BTreeMap<_, _>>(),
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

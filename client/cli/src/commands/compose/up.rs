//! `berth compose up`, `create` and `scale`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use berth_compose::stack::ProjectKind;
use berth_compose::{ContainerAction, Plan, Project, RecreatePolicy, UpOptions, remedies, service_name_of};
use berth_sdk::{EngineClient, LogsOptions};
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use berth_wire::order::{Command, Ticket};

use super::awaited_ports::PortLabels;
use super::binds::Binds;
use super::executor::PlanExecutor;
use super::images::ImageWork;
use super::logs::{LogFollower, LogStyle, Selection, ServiceExit, follow_stack};
use super::owned_names::StoredNames;
use super::predecessors::{Predecessors, Recreations};
use super::protection::LoneHostWarning;
use super::state::ProjectState;
use super::writers::WriterCheck;
use super::{binds, conversion, own_images, plain_forecast, print_warnings, readiness, stack, summary};
use crate::args::{ContainerCreationArgs, CreateArgs, ScaleArgs, UpArgs};
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::terminal::{
    StopSignals, eprint_line, eprint_message, print_diagnostic, print_line, print_warning,
};

/// `berth compose up`.
pub(super) async fn up(
    client: &EngineClient,
    project: &Project,
    args: &UpArgs,
    lone_host_warning: &mut LoneHostWarning,
) -> Outcome {
    let options = UpOptions {
        no_deps: args.no_deps,
        no_start: args.no_start,
        wait: args.wait,
        awaits_ports: (args.detach || args.wait) && !args.no_start,
        ..build_up_options(&args.services, &args.making)?
    };

    if project.services.is_empty() {
        let is_stack = false;
        print_warnings(project, is_stack);
        return Err(Failure::usage(
            "no service selected: the files define none, or only in inactive profiles".to_owned(),
        ));
    }
    if let Some(name) = &args.exit_code_from {
        project.check_names(std::slice::from_ref(name))?;
    }
    project.check_names(&[args.attach.as_slice(), &args.no_attach].concat())?;

    // Over a slow link, handshakes would take most of the time of a deploy that changes little.
    let pooled = &client.clone().keeping_connections();
    let (warned, fetched) = tokio::join!(
        lone_host_warning.begin(pooled, &project.name),
        ProjectState::fetch_with_names(pooled, project)
    );
    warned?;
    let (mut state, names) = fetched?;
    state.check_other_projects(project)?;
    conversion::find_users_of_networks(client, project, &mut state).await;
    let request = &stack::Request {
        client: pooled,
        project,
        options: &options,
        args: &args.making,
        file_data: &stack::FileData::default(),
        timeout: args.wait_limit(),
        started: Instant::now(),
        canary: args.canary(),
        ticket: None,
        names: None,
    };

    match (choose_kind(project, &mut state, args)?, args.dry_run) {
        (ProjectKind::Stack, true) => stack::dry_run(request, &state).await,
        (ProjectKind::BecomingStack, true) => conversion::print(request, &state).await,
        (kind @ (ProjectKind::Stack | ProjectKind::BecomingStack), false) => {
            let ticket = take_number(request, &state).await?;
            // A store that gives no number takes no names either.
            let names = names.changed(project).filter(|_| ticket.is_some());
            let request = &stack::Request {
                ticket: ticket.as_ref(),
                names: names.as_ref(),
                ..*request
            };
            up_stack(request, state, &kind, args).await
        }
        (ProjectKind::Plain(_), true) => print_plan(client, project, state, &options, &args.making).await,
        (ProjectKind::Plain(_), false) => up_containers(client, project, state, names, &options, args).await,
    }
}

/// A store that refuses writes, as with full disks, gives no number. A deploy that changes nothing needs none.
async fn take_number(request: &stack::Request<'_>, state: &ProjectState) -> Result<Option<Ticket>, Failure> {
    let stack::Request { client, project, .. } = *request;
    let failure = match stack::order::take(client, &project.name, Command::Up, Some(&project.directory)).await {
        Ok(ticket) => return Ok(ticket),
        Err(failure) => failure,
    };

    let is_unavailable = failure.engine_status() == Some(503);
    if !is_unavailable || !Box::pin(request.changes_nothing(state)).await.unwrap_or(false) {
        return Err(failure);
    }
    print_diagnostic("warning: the cluster's store has not recorded this deploy, so it overtakes no earlier one");
    Ok(None)
}

/// The first flag that a stack cannot obey, and what to do instead.
fn plain_only_flag(args: &UpArgs) -> Option<(&'static str, Message)> {
    if args.no_stack {
        return Some((
            "up --no-stack",
            message!("Remove the stack first: {}", remedies::down()),
        ));
    }
    if args.no_start {
        let [build, pull] = ["compose build", "compose pull"].map(Remedy::new);
        return Some(("up --no-start", message!("To prepare the images: {} {}", build, pull)));
    }
    if args.making.no_recreate {
        let alternative = message!("To deploy one service alone: {}", remedies::up_alone("SERVICE"));
        return Some(("up --no-recreate", alternative));
    }
    if args.making.renew_anon_volumes {
        let down = remedies::down().args(["-v", "SERVICE"]);
        return Some((
            "up --renew-anon-volumes",
            message!("To delete a service's volumes: {}", down),
        ));
    }

    let exit_code_flags = [
        (args.abort_on_container_exit, "up --abort-on-container-exit"),
        (args.abort_on_container_failure, "up --abort-on-container-failure"),
        (args.exit_code_from.is_some(), "up --exit-code-from"),
    ];
    let (_, flag) = exit_code_flags.into_iter().find(|(is_set, _)| *is_set)?;
    Some((
        flag,
        message!("For an exit code: {}", Remedy::new("compose run --rm SERVICE")),
    ))
}

/// Decides how the project runs, and prints the warnings for that kind.
fn choose_kind(project: &Project, state: &mut ProjectState, args: &UpArgs) -> Result<ProjectKind, Failure> {
    let plain_flag = plain_only_flag(args);
    if let Some((flag, alternative)) = &plain_flag {
        state.refuse_on_stack(flag, alternative)?;
    } else if let Some(error) = state.stack_error.take()
        && project.asks_for_stack()
        && !state.plain.has_service_containers()
    {
        // The kind must not depend on a passing fault.
        return Err(error.into());
    }

    let mut kind = if args.no_stack {
        ProjectKind::Plain(None)
    } else {
        project.kind(&state.stack, &state.plain, plain_flag.as_ref().map(|(flag, _)| *flag))?
    };
    if kind == ProjectKind::BecomingStack && !args.services.is_empty() && state.plain.has_service_containers() {
        let reason = message!("only an up of all services makes it a stack: {}", remedies::up());
        kind = ProjectKind::Plain(Some(reason));
    }

    if args.canary().is_some() && !state.stack.exists() {
        return Err(Failure::usage(format!(
            "project {} does not run as a stack, so it has no release beside which a canary could run: \
             deploy it without --canary",
            project.name
        )));
    }

    let is_stack = !matches!(kind, ProjectKind::Plain(_));
    print_warnings(project, is_stack);
    if let ProjectKind::Plain(Some(reason)) = &kind {
        print_diagnostic(message!(
            "warning: project {} runs as plain containers: {}",
            project.name,
            reason
        ));
    }

    // Later deploys need no note.
    let is_first_deploy = state.stack.is_cluster_socket && !state.plain.has_service_containers();
    if kind == ProjectKind::Plain(None) && is_first_deploy && plain_flag.is_none() {
        let reason = if project.asks_for_stack() {
            "the cluster network is off"
        } else {
            "no service has deploy.replicas"
        };
        print_diagnostic(format!(
            "note: project {} runs as plain containers, without rolling updates or ports on every host: {reason}",
            project.name
        ));
    }
    Ok(kind)
}

/// Deploys the stack and, unless detached, follows its logs. Ctrl-C then leaves the stack running.
async fn up_stack(request: &stack::Request<'_>, state: ProjectState, kind: &ProjectKind, args: &UpArgs) -> Outcome {
    let stack::Request {
        client,
        project,
        options,
        ..
    } = *request;
    // The time is taken before the deploy, so that the output includes the services' start.
    let logs = LogsOptions {
        follow: true,
        timestamps: args.timestamps,
        since: Some(now_unix_seconds().to_string()),
        ..LogsOptions::default()
    };

    let selected = project.with_dependencies(&options.services, options.no_deps)?;
    own_images::refuse_older(client, project, &state, &selected, &args.making).await?;
    let may_stop = |name: &str| selected.contains(name) || (options.remove_orphans && !project.defines(name));
    let affected: Vec<_> = state
        .stack
        .services()
        .filter(|service| may_stop(service.compose_name()))
        .collect();
    stack::warn_of_stop_timeout(client, &affected, args.timeout).await?;

    if *kind == ProjectKind::BecomingStack {
        conversion::convert(request, state, args.timeout).await?;
    } else {
        conversion::deploy_over_leftovers(request, state).await?;
    }

    let report = async {
        stack::routes::print(client, &stack::routes::services_of_files(project)).await;
        let services = attached_services(project, options, args)?;
        if args.detach || args.wait || services.is_empty() {
            return Ok(0);
        }
        follow_stack(
            client,
            &project.name,
            Selection::live(&services, !args.no_log_prefix),
            logs,
        )
        .await
    };

    let mut signals = StopSignals::new()?;
    tokio::select! {
        outcome = report => outcome,
        _ = signals.next() => {
            eprint_message(message!("The stack keeps running. To remove it: {}", remedies::down()));
            Ok(exit::INTERRUPTED)
        }
    }
}

/// `--dry-run` for plain containers.
async fn print_plan(
    client: &EngineClient,
    project: &Project,
    mut state: ProjectState,
    options: &UpOptions,
    args: &ContainerCreationArgs,
) -> Outcome {
    let is_dry_run = true;
    let (options, binds) = &prepare(client, project, &mut state, options, args, is_dry_run).await?;
    binds.print_warnings();
    let is_stack = false;
    WriterCheck::new(client, &binds.project, &state, is_stack)
        .up(options)
        .await?;

    let plan = binds.project.plan_up(&state.plain, options)?;
    for warning in &plan.warnings {
        print_warning(warning);
    }
    for step in &plan.steps {
        print_line(&format!("{}: {}", step.subject, step.call.status_labels().0))?;
    }
    if state.stack.is_cluster_socket {
        plain_forecast::print(client, &binds.project, &plan, !options.no_start).await?;
    }
    Ok(0)
}

/// Brings plain containers up and, unless detached, follows their logs.
async fn up_containers(
    client: &EngineClient,
    project: &Project,
    state: ProjectState,
    names: StoredNames,
    options: &UpOptions,
    args: &UpArgs,
) -> Outcome {
    let started_at = now_unix_seconds();
    let executor = PlanExecutor::new(client).with_stop_timeout(args.timeout);
    let is_in_cluster = state.stack.is_cluster_socket;
    let mut new_services = BTreeSet::from_iter(project.services.keys().cloned());
    for container in &state.plain.containers {
        new_services.remove(service_name_of(container));
    }

    let converging = bring_services_up(&executor, client, project, state, Some(names), options, &args.making);
    let deployed = match args.wait_limit() {
        None => converging.await?,
        Some(limit) => {
            let seconds = limit.as_secs();
            let result = tokio::time::timeout(limit, converging).await;
            result.map_err(|_| Failure::usage(format!("not all services are ready after {seconds} s")))??
        }
    };

    if is_in_cluster && !args.no_start {
        summary::print_containers(client, &deployed, &new_services).await;
    }
    if args.detach || args.no_start || args.wait {
        return Ok(0);
    }
    run_attached(&executor, client, project, options, args, started_at).await
}

/// `berth compose create`.
pub(super) async fn create(client: &EngineClient, project: &Project, args: &CreateArgs) -> Outcome {
    let options = UpOptions {
        no_start: true,
        ..build_up_options(&args.services, &args.making)?
    };
    let (state, names) = ProjectState::fetch_with_names(client, project).await?;
    state.check_other_projects(project)?;
    state.refuse_on_stack("create", &message!("To deploy it: {}", remedies::up()))?;
    print_warnings(project, false);
    bring_services_up(
        &PlanExecutor::new(client),
        client,
        project,
        state,
        Some(names),
        &options,
        &args.making,
    )
    .await?;
    Ok(0)
}

/// `berth compose scale`.
pub(super) async fn scale(client: &EngineClient, project: &Project, named: Vec<String>, args: &ScaleArgs) -> Outcome {
    let options = UpOptions {
        services: named,
        no_deps: args.no_deps,
        scale: parse_replica_counts(&args.services)?,
        ..UpOptions::default()
    };
    let (state, names) = ProjectState::fetch_with_names(client, project).await?;
    state.check_other_projects(project)?;
    names.store_if_missing(client, project).await;
    print_warnings(project, state.stack.exists());
    if state.stack.exists() {
        let is_stack = true;
        let named_only = UpOptions {
            no_deps: true,
            ..options.clone()
        };
        WriterCheck::new(client, project, &state, is_stack)
            .scale(&named_only)
            .await?;
        return stack::scale(client, &project.name, &state.stack, &options.scale).await;
    }
    bring_services_up(
        &PlanExecutor::new(client),
        client,
        project,
        state,
        None,
        &options,
        &ContainerCreationArgs::default(),
    )
    .await?;
    Ok(0)
}

/// Parses `SERVICE=NUMBER` arguments.
fn parse_replica_counts(texts: &[String]) -> Result<BTreeMap<String, u32>, Failure> {
    let pair = |text: &String| {
        let pair = text.split_once('=');
        let pair = pair.and_then(|(name, number)| Some((name.to_owned(), number.parse().ok()?)));
        pair.ok_or_else(|| Failure::usage(format!("{text:?}: it must be SERVICE=NUMBER")))
    };
    texts.iter().map(pair).collect()
}

fn build_up_options(services: &[String], args: &ContainerCreationArgs) -> Result<UpOptions, Failure> {
    Ok(UpOptions {
        services: services.to_vec(),
        recreate: match (args.force_recreate, args.no_recreate) {
            (true, _) => RecreatePolicy::Always,
            (_, true) => RecreatePolicy::Never,
            _ => RecreatePolicy::Changed,
        },
        recreate_dependencies: args.always_recreate_deps,
        new_volumes: args.renew_anon_volumes,
        scale: parse_replica_counts(&args.scale)?,
        remove_orphans: args.remove_orphans,
        ..UpOptions::default()
    })
}

/// Pulls or builds the images of plain containers, and decides their binds. Only then is it known which are recreated,
/// so the returned options also name the services that run in the namespaces of those.
async fn prepare(
    client: &EngineClient,
    project: &Project,
    state: &mut ProjectState,
    options: &UpOptions,
    args: &ContainerCreationArgs,
    is_dry_run: bool,
) -> Result<(UpOptions, Binds), Failure> {
    let mut options = options.clone();
    let mut prepared = BTreeSet::new();
    loop {
        let selected = project.with_dependencies(&options.services, options.no_deps)?;
        let added = &selected - &prepared;
        let work = ImageWork::for_containers(project, &added, &state.images, args)?;
        if is_dry_run {
            work.print()?;
            for service in project.services.values().filter(|service| work.builds(&service.image)) {
                // A build counts as a new image, so it gets an ID that no container has.
                state.plain.images.insert(service.image.clone(), "new".to_owned());
            }
        } else {
            if !work.is_empty() {
                // A refused bind should not wait for a build.
                binds::for_containers(client, project, state, &options, args).await?;
            }
            work.run(client, state, args).await?;
        }

        let binds = binds::for_containers(client, project, state, &options, args).await?;
        let stranded = binds.project.stranded_services(&state.plain, &options)?;
        if stranded.is_empty() {
            return Ok((options, binds));
        }
        options.services.extend(stranded);
        prepared = selected;
    }
}

/// Pulls or builds the images, then executes the `up` plan. Returns the project with its decided binds.
///
/// Those of the files replace the stored `names` once nothing refuses the plan.
pub(super) async fn bring_services_up(
    executor: &PlanExecutor,
    client: &EngineClient,
    project: &Project,
    mut state: ProjectState,
    names: Option<StoredNames>,
    options: &UpOptions,
    args: &ContainerCreationArgs,
) -> Result<Project, Failure> {
    let is_dry_run = false;
    let (options, binds) = prepare(client, project, &mut state, options, args, is_dry_run).await?;
    let options = &options;
    binds.print_warnings();
    let is_stack = false;
    WriterCheck::new(client, &binds.project, &state, is_stack)
        .up(options)
        .await?;

    let mut plan = binds.project.plan_up(&state.plain, options)?;
    if state.stack.is_cluster_socket && !project.asks_for_stack() {
        plan.mark_as_convertible();
    }

    // Containers that stay as they are need no quorum, and show their binds themselves.
    let creates = binds::creates_containers(&plan);
    if creates && state.stack.is_cluster_socket {
        plain_forecast::refuse_impossible(client, &project.name, &plan).await?;
    }
    let has_bind_flags = args.copy_binds || args.no_copy_binds || !args.forget_bind.is_empty();
    if creates || has_bind_flags {
        binds.upload(client).await?;
        binds.remember(client).await?;
    }
    if let Some(names) = names {
        names.replace(client, project).await;
    }

    let outdated = binds::outdated_secret_copies(project, &state.plain.containers, &plan);
    let selected = project.with_dependencies(&options.services, options.no_deps)?;
    let labels = PortLabels::new(&plan, &state.plain, &selected);

    // A host's own socket behaves like Docker.
    let is_in_cluster = state.stack.is_cluster_socket;
    let recreations = Recreations::of(&plan, &state.plain);
    let replaced = Vec::from_iter(recreations.containers().filter(|_| is_in_cluster));
    let predecessors = Predecessors::observe(client, &replaced, &labels).await;
    labels.record(&mut plan, project, &predecessors)?;

    executor.execute(plan).await?;
    binds::remove_copies(client, outdated).await;
    if options.awaits_ports && is_in_cluster {
        readiness::await_containers(client, project, &predecessors, &recreations, &labels).await?;
    }
    Ok(binds.project)
}

/// The selected services whose output `up` shows.
fn attached_services(project: &Project, options: &UpOptions, args: &UpArgs) -> Result<Vec<String>, Failure> {
    let mut selected = project.with_dependencies(&options.services, options.no_deps)?;
    selected.retain(|name| {
        let is_default = args.attach.is_empty() && project.services.get(name).is_some_and(|service| service.attach);
        (is_default || args.attach.contains(name)) && !args.no_attach.contains(name)
    });
    Ok(Vec::from_iter(selected))
}

/// Returns the exited container's code if it belongs to the `--exit-code-from` service, otherwise `code` unchanged.
fn updated_exit_code(args: &UpArgs, exited: &ServiceExit, code: u8) -> u8 {
    if args.exit_code_from.as_ref() == Some(&exited.service) {
        exit::from_container_code(exited.code)
    } else {
        code
    }
}

/// Streams the logs until all containers exit. An interrupt, or an exit under an `--abort-on-…` flag, first stops the
/// services. `started_at` is the Unix time in seconds from which the logs are shown.
async fn run_attached(
    executor: &PlanExecutor,
    client: &EngineClient,
    project: &Project,
    options: &UpOptions,
    args: &UpArgs,
    started_at: i64,
) -> Outcome {
    let resources = ProjectState::fetch(client, &project.name, None).await?.plain;
    let services = attached_services(project, options, args)?;
    let style = LogStyle {
        timestamps: args.timestamps,
        prefix: !args.no_log_prefix,
    };
    let mut follow = LogFollower::new(client, &resources, &services, style, started_at);
    let mut signals = StopSignals::new()?;

    let abort_on_exit = args.abort_on_container_exit || args.exit_code_from.is_some();
    let mut code = 0;
    loop {
        tokio::select! {
            _ = signals.next() => {
                code = exit::INTERRUPTED;
                break;
            }
            exited = follow.next() => {
                let Some(exited) = exited? else { return Ok(code) };
                let abort_on_failure = args.abort_on_container_failure && exited.code != 0;
                if abort_on_exit || abort_on_failure {
                    if args.exit_code_from.as_ref().is_none_or(|name| *name == exited.service) {
                        code = exit::from_container_code(exited.code);
                    }
                    break;
                }
            }
        }
    }

    eprint_line("Stopping the services; Ctrl-C once more kills them");
    let plan = Plan::for_existing_containers(&resources, Some(project), &[], ContainerAction::Stop);
    let stopping = executor.execute(plan);
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            stopped = &mut stopping => {
                stopped?;
                while let Some(exited) = follow.next().await? {
                    code = updated_exit_code(args, &exited, code);
                }
                return Ok(code);
            }
            _ = signals.next() => {
                let plan = Plan::for_existing_containers(&resources, Some(project), &[], ContainerAction::Kill);
                executor.execute(plan).await?;
                return Ok(exit::INTERRUPTED);
            }
            // Keep printing logs while the containers shut down.
            exited = follow.next() => match exited? {
                Some(exited) => code = updated_exit_code(args, &exited, code),
                None => {
                    (&mut stopping).await?;
                    return Ok(code);
                }
            },
        }
    }
}

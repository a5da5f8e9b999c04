//! `berth compose`: loads the project, has the `berth-compose` crate compute the required Engine API calls,
//! and executes them.

mod architectures;
mod awaited_ports;
mod binds;
mod calls;
mod causes;
mod context;
mod conversion;
mod down;
mod events;
mod executor;
mod files;
mod image_removal;
mod images;
mod lists;
mod local_volumes;
mod logs;
mod one_off;
mod operations;
mod other_projects;
mod own_images;
mod owned_names;
mod pack;
mod plain_forecast;
mod predecessors;
mod protection;
mod readiness;
mod sessions;
mod stack;
pub(crate) mod state;
mod stats;
mod summary;
mod up;
mod writers;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use berth_compose::stack::ProjectKind;
use berth_compose::{LoadOptions, Project};
use berth_sdk::EngineClient;

use crate::args::{
    ComposeArgs, ComposeCommand, ComposePushArgs, ContainerCreationArgs, ContainersCommand, GlobalFlags, UpArgs,
};
use crate::commands::docker::containers::engine_client;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::progress::ProgressMode;
use crate::plumbing::terminal::{print_diagnostic, print_warning, shell_line};
use context::ProjectContext;
use files::LocalEnvironment;
use protection::LoneHostWarning;
use state::ProjectState;

/// `--parallel`, if it sets a limit.
static PARALLEL: OnceLock<usize> = OnceLock::new();

/// How many pulls or calls may run at a time, where Berth's own limit is `max`.
fn parallelism(max: usize) -> usize {
    PARALLEL.get().map_or(max, |limit| max.min(*limit))
}

pub(crate) async fn run(global: &GlobalFlags, args: ComposeArgs) -> Outcome {
    progress_style(&args).set_global();
    if let Some(limit) = args.parallel
        && let Ok(limit) = usize::try_from(limit)
        && limit > 0
    {
        PARALLEL.get_or_init(|| limit);
    }

    if args.dry_run && !matches!(args.command, ComposeCommand::Up(_) | ComposeCommand::Rollback(_)) {
        return Err(Failure::usage("--dry-run works only with up and rollback".to_owned()));
    }
    if let ComposeCommand::Version(args) = &args.command {
        return operations::version(args);
    }

    warn_about_docker_host(global);
    run_with_engine(global, args).await
}

/// Runs a command that may need the engine. Only the commands that read the project's definition load its files.
async fn run_with_engine(global: &GlobalFlags, args: ComposeArgs) -> Outcome {
    let client = engine_client(global)?;
    let load_options = load_options(&args)?;
    let find_name = || project_name(&load_options);

    match args.command {
        ComposeCommand::Releases(args) => stack::releases::run(global, &client, &find_name()?, &args).await,
        ComposeCommand::Promote => stack::releases::promote(&client, &find_name()?).await,
        ComposeCommand::Rollback(rollback_args) => {
            let is_dry_run = args.dry_run || rollback_args.dry_run;
            stack::rollback(&client, &find_name()?, rollback_args.release, is_dry_run).await
        }
        ComposeCommand::Protect => protection::protect(&client, &find_name()?).await,
        ComposeCommand::Unprotect => protection::unprotect(&client, &find_name()?).await,
        ComposeCommand::Config(args) => {
            let project = load_project(&load_options, &args.selected)?;
            let is_stack = false;
            print_warnings(&project, is_stack);
            lists::config(global, project, &args)
        }
        ComposeCommand::Ls(args) => lists::list_projects(global, &client, &args).await,
        ComposeCommand::Up(mut up_args) => {
            up_args.dry_run |= args.dry_run;
            let project = load_project(&load_options, &up_args.services)?;
            let project = own_images::rename(&client, project, &up_args.making).await?;
            run_up(&client, &project, &up_args).await
        }
        ComposeCommand::Create(args) => up::create(&client, &load_project(&load_options, &args.services)?, &args).await,
        ComposeCommand::Run(args) => {
            let project = load_project(&load_options, &[args.service().to_owned()])?;
            let project = own_images::rename(&client, project, &one_off::image_args(&args)).await?;
            one_off::run(&client, &project, &args).await
        }
        ComposeCommand::Build(args) => {
            let (project, is_stack) = load_for_images(&client, &load_options, &args.services).await?;
            images::build(&client, &project, &args, is_stack).await?;
            if !args.push {
                return Ok(0);
            }

            let push = ComposePushArgs {
                services: args.services,
                include_deps: args.with_dependencies,
                quiet: args.quiet,
                ..ComposePushArgs::default()
            };
            images::push(global, &project, &push).await
        }
        ComposeCommand::Pull(args) => {
            let (project, _) = load_for_images(&client, &load_options, &args.services).await?;
            images::pull(&client, &project, &args).await
        }
        ComposeCommand::Push(args) => {
            let (project, _) = load_for_images(&client, &load_options, &args.services).await?;
            images::push(global, &project, &args).await
        }
        ComposeCommand::Scale(args) => {
            let named = args.services.iter().filter_map(|text| text.split('=').next());
            let named: Vec<String> = named.map(ToOwned::to_owned).collect();
            let project = load_project(&load_options, &named)?;
            up::scale(&client, &project, named, &args).await
        }
        ComposeCommand::Version(args) => operations::version(&args),
        ComposeCommand::OnContainers(command) => run_on_containers(global, client, &load_options, command).await,
    }
}

/// `up`, with what is printed around it whatever its outcome.
async fn run_up(client: &EngineClient, project: &Project, args: &UpArgs) -> Outcome {
    let mut lone_host_warning = LoneHostWarning::default();
    let outcome = up::up(client, project, args, &mut lone_host_warning).await;
    if outcome.is_err() && args.wait_limit().is_some() {
        causes::report_open_checks(client, &project.name).await;
    }
    lone_host_warning.repeat();
    outcome
}

fn warn_about_docker_host(global: &GlobalFlags) {
    let is_cluster = |host: &str| host == "cluster" || host.ends_with(berth_wire::cluster::SOCKET);
    let uses_host_socket = !global.host_typed && !crate::remote::is_redirected(global) && !is_cluster(&global.host);
    if uses_host_socket && std::env::var("DOCKER_HOST").is_ok_and(|host| is_cluster(&host)) {
        print_diagnostic(
            "note: DOCKER_HOST names the cluster socket, but this uses the host's own: add -H cluster for the cluster",
        );
    }
}

/// Runs the commands that operate on existing containers.
async fn run_on_containers(
    global: &GlobalFlags,
    client: EngineClient,
    load_options: &LoadOptions,
    command: ContainersCommand,
) -> Outcome {
    use ContainersCommand as C;

    // Without the files, these commands would also remove the services that the files do not define.
    let needs_files =
        matches!(command, C::Down(_) | C::Rm(_)) || matches!(&command, C::Wait(args) if args.down_project);
    let context = ProjectContext::new(client, load_options, needs_files)?;

    match command {
        C::Down(args) => down::down(&context, &args).await,
        C::Ps(args) => lists::ps(global, &context, &args).await,
        C::Logs(args) => logs::logs(&context, &args).await,
        C::Exec(args) => sessions::exec(global, &context, &args).await,
        C::Attach(args) => sessions::attach(global, &context, args).await,
        C::Commit(args) => sessions::commit(global, &context, args).await,
        C::Export(args) => sessions::export(global, &context, args).await,
        C::Start(args) => context.start(&args).await,
        C::Stop(args) => context.stop(&args).await,
        C::Restart(args) => context.restart(&args).await,
        C::Kill(args) => context.kill(&args).await,
        C::Rm(args) => context.remove(&args).await,
        C::Pause(args) => operations::pause(&context, &args.services, true).await,
        C::Unpause(args) => operations::pause(&context, &args.services, false).await,
        C::Wait(args) => operations::wait(&context, &args).await,
        C::Cp(args) => operations::copy(global, &context, &args).await,
        C::Stats(args) => stats::stats(global, &context, &args).await,
        C::Images(args) => lists::images(global, &context, &args).await,
        C::Volumes(args) => lists::volumes(global, &context, &args).await,
        C::Top(args) => lists::top(&context, &args.services).await,
        C::Port(args) => lists::print_published_port(&context, &args).await,
        C::Events(args) => events::events(global, &context, &args).await,
    }
}

/// The progress style, from flags or from `COMPOSE_ANSI` and `COMPOSE_PROGRESS`.
fn progress_style(args: &ComposeArgs) -> ProgressMode {
    let flag_or_env = |flag: &Option<String>, name: &str| flag.clone().or_else(|| std::env::var(name).ok());
    let ansi = flag_or_env(&args.ansi, "COMPOSE_ANSI");
    let has_no_color = matches!(&args.command, ComposeCommand::Up(up) if up.no_color)
        || matches!(&args.command, ComposeCommand::OnContainers(ContainersCommand::Logs(logs)) if logs.no_color);

    match flag_or_env(&args.progress, "COMPOSE_PROGRESS").as_deref() {
        Some("quiet") => ProgressMode::Quiet,
        _ if matches!(&args.command, ComposeCommand::Run(run) if run.quiet) => ProgressMode::Quiet,
        Some("plain") => ProgressMode::Plain,
        _ if args.no_ansi || has_no_color || ansi.as_deref() == Some("never") => ProgressMode::Plain,
        _ => ProgressMode::Auto,
    }
}

fn load_options(args: &ComposeArgs) -> Result<LoadOptions, Failure> {
    Ok(LoadOptions {
        current_dir: std::env::current_dir()?,
        files: args.files.clone(),
        directory: args.project_directory.clone(),
        name: args.project_name.clone(),
        env_files: args.env_files.clone(),
        profiles: args.profiles.clone(),
        services: Vec::new(),
        compatibility: args.compatibility,
        includes_inactive: false,
        tolerates_mistakes: false,
    })
}

/// Loads the compose files. The caller prints their warnings, which depend on how the project runs.
fn load_project(load_options: &LoadOptions, services: &[String]) -> Result<Project, Failure> {
    let load_options = LoadOptions {
        services: services.to_vec(),
        ..load_options.clone()
    };
    let project = Project::load(&load_options, &LocalEnvironment)?;
    remember_flags(&load_options, &project.name);
    Ok(project)
}

/// Finds the project's name, even in files that cannot be loaded.
fn project_name(load_options: &LoadOptions) -> Result<String, Failure> {
    let name = load_options.project_name(&LocalEnvironment)?;
    remember_flags(load_options, &name);
    Ok(name)
}

/// Keeps the flags that an advised command must repeat.
fn remember_flags(typed: &LoadOptions, project: &str) {
    fn flag_for_each<'a>(flag: &'a str, paths: &'a [PathBuf]) -> impl Iterator<Item = &'a str> {
        let paths = paths.iter().filter_map(|path| path.to_str());
        paths.flat_map(move |path| [flag, path])
    }

    let mut arguments = vec!["compose"];
    arguments.extend(flag_for_each("-f", &typed.files));
    arguments.extend(flag_for_each("--project-directory", typed.directory.as_slice()));
    arguments.extend(flag_for_each("--env-file", &typed.env_files));
    arguments.extend(typed.profiles.iter().flat_map(|name| ["--profile", name]));

    // The name may come from standard input, or from a variable that was set for one command only.
    let reads_input = typed.files.iter().any(|file| file == Path::new("-"));
    if typed.name.is_some() || reads_input || !typed.current_dir.ends_with(project) {
        arguments.extend(["-p", project]);
    }
    crate::advice::remember_project(shell_line(&arguments));
}

fn print_warnings(project: &Project, is_stack: bool) {
    let warnings = if is_stack {
        &project.stack_warnings
    } else {
        &project.warnings
    };
    for warning in warnings {
        print_warning(warning);
    }
}

/// Loads the project for a command on images, and says whether `up` is known to deploy it as a stack.
async fn load_for_images(
    client: &EngineClient,
    options: &LoadOptions,
    services: &[String],
) -> Result<(Project, bool), Failure> {
    let renewal = ContainerCreationArgs {
        build: true,
        pull: Some("always".to_owned()),
        ..ContainerCreationArgs::default()
    };
    let project = own_images::rename(client, load_project(options, services)?, &renewal).await?;
    let state = ProjectState::fetch(client, &project.name, None).await;
    let is_stack = state.is_ok_and(|state| project.kind(&state.stack, &state.plain, None) == Ok(ProjectKind::Stack));
    print_warnings(&project, is_stack);
    Ok((project, is_stack))
}

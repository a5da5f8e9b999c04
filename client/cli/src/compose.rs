//! `berth compose`: loads the project, has the `berth-compose` crate compute the required Engine API calls,
//! and executes them.

mod binds;
mod causes;
mod down;
mod events;
mod executor;
mod files;
mod images;
mod lists;
mod logs;
mod operations;
mod pack;
mod plain_forecast;
mod sessions;
mod stack;
pub(crate) mod state;
mod summary;
mod up;

use berth_compose::stack::ProjectKind;
use berth_compose::{ComposeError, ContainerAction, LoadOptions, Plan, Project, service_name_of};
use berth_sdk::EngineClient;

use crate::args::{ComposeArgs, ComposeCommand, ComposeRmArgs, ComposeStopArgs, GlobalFlags};
use crate::docker::containers::engine_client;
use crate::exit::{Failure, Outcome};
use crate::progress::ProgressMode;
use crate::terminal::{confirm_removal, print_diagnostic};
use executor::PlanExecutor;
use files::LocalEnvironment;
use state::ProjectState;

/// The project that a command operates on, with its engine client.
struct ProjectContext {
    client: EngineClient,
    name: String,
    /// The parsed compose files; without them, container labels are enough for most commands.
    project: Option<Project>,
}

pub(crate) async fn run(global: &GlobalFlags, args: ComposeArgs) -> Outcome {
    progress_style(&args).set_global();
    if args.dry_run && !matches!(args.command, ComposeCommand::Up(_)) {
        return Err(Failure::usage("--dry-run works only with up".to_owned()));
    }
    if let ComposeCommand::Version(args) = &args.command {
        return operations::version(args);
    }
    warn_about_docker_host(global);
    run_with_engine(global, args).await
}

async fn run_with_engine(global: &GlobalFlags, args: ComposeArgs) -> Outcome {
    let client = engine_client(global)?;
    let load_options = load_options(&args)?;
    stack::releases::remember_flags(&load_options);
    let name = || load_options.project_name(&LocalEnvironment);
    match args.command {
        ComposeCommand::Releases => stack::releases::list(global, &client, &name()?).await,
        ComposeCommand::Rollback(args) => stack::rollback(&client, &name()?, args.release).await,
        ComposeCommand::Config(args) => {
            let project = load_project(&load_options, &[])?;
            print_warnings(&project, false);
            lists::config(global, &project, &args)
        }
        ComposeCommand::Ls(args) => lists::list_projects(global, &client, &args).await,
        ComposeCommand::Up(mut up_args) => {
            up_args.dry_run |= args.dry_run;
            let project = load_project(&load_options, &up_args.services)?;
            let outcome = up::up(&client, &project, &up_args).await;
            if outcome.is_err() && up_args.wait_timeout.is_some() {
                causes::report_open_checks(&client, &project.name).await;
            }
            outcome
        }
        ComposeCommand::Create(args) => up::create(&client, &load_project(&load_options, &args.services)?, &args).await,
        ComposeCommand::Run(args) => {
            let project = load_project(&load_options, &[args.service().to_owned()])?;
            sessions::run(&client, &project, &args).await
        }
        ComposeCommand::Build(args) => {
            let (project, is_stack) = load_for_images(&client, &load_options, &args.services).await?;
            images::build(&client, &project, &args, is_stack).await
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
        command @ (ComposeCommand::Down(_)
        | ComposeCommand::Ps(_)
        | ComposeCommand::Logs(_)
        | ComposeCommand::Exec(_)
        | ComposeCommand::Start(_)
        | ComposeCommand::Stop(_)
        | ComposeCommand::Restart(_)
        | ComposeCommand::Kill(_)
        | ComposeCommand::Rm(_)
        | ComposeCommand::Pause(_)
        | ComposeCommand::Unpause(_)
        | ComposeCommand::Wait(_)
        | ComposeCommand::Cp(_)
        | ComposeCommand::Stats(_)
        | ComposeCommand::Images(_)
        | ComposeCommand::Version(_)
        | ComposeCommand::Top(_)
        | ComposeCommand::Port(_)
        | ComposeCommand::Events(_)) => {
            run_on_containers(global, ProjectContext::new(client, &load_options)?, command).await
        }
    }
}

fn warn_about_docker_host(global: &GlobalFlags) {
    let is_cluster = |host: &str| host == "cluster" || host.ends_with(berth_wire::cluster::SOCKET);
    if !global.host_typed
        && !crate::remote::is_redirected(global)
        && !is_cluster(&global.host)
        && std::env::var("DOCKER_HOST").is_ok_and(|host| is_cluster(&host))
    {
        crate::terminal::eprint_line(
            "DOCKER_HOST names the cluster socket, but berth compose uses this host's own. For the cluster: berth -H cluster compose",
        );
    }
}

/// Runs the commands that operate on existing containers.
async fn run_on_containers(global: &GlobalFlags, context: ProjectContext, command: ComposeCommand) -> Outcome {
    let executor = PlanExecutor::new(&context.client);
    match command {
        ComposeCommand::Down(args) => down::down(&context, &args).await,
        ComposeCommand::Ps(args) => lists::ps(global, &context, &args).await,
        ComposeCommand::Logs(args) => logs::logs(&context, &args).await,
        ComposeCommand::Exec(args) => sessions::exec(global, &context, &args).await,
        ComposeCommand::Start(args) => {
            let state = context.state(&args.services).await?;
            if state.stack.exists() {
                return stack::start(&context, &state.stack, &args.services).await;
            }
            context
                .apply(&executor, &state, &args.services, ContainerAction::Start)
                .await
        }
        ComposeCommand::Stop(args) => {
            let state = context.state(&args.services).await?;
            if state.stack.exists() {
                return stack::stop(&context, &state.stack, &args).await;
            }
            let executor = executor.with_stop_timeout(args.timeout);
            context
                .apply(&executor, &state, &args.services, ContainerAction::Stop)
                .await
        }
        ComposeCommand::Restart(args) => context.restart(&args).await,
        ComposeCommand::Kill(args) => {
            let state = context.state(&args.services).await?;
            let berth = crate::remote::cluster_command();
            state.refuse_on_stack("kill", &format!("use stop or restart, or {berth} kill for one task"))?;
            let executor = executor.with_kill_signal(args.signal.as_deref());
            context
                .apply(&executor, &state, &args.services, ContainerAction::Kill)
                .await
        }
        ComposeCommand::Rm(args) => context.remove(&args).await,
        ComposeCommand::Pause(args) => operations::pause(&context, &args.services, true).await,
        ComposeCommand::Unpause(args) => operations::pause(&context, &args.services, false).await,
        ComposeCommand::Wait(args) => operations::wait(&context, &args).await,
        ComposeCommand::Cp(args) => operations::copy(global, &context, &args).await,
        ComposeCommand::Stats(args) => operations::stats(global, &context, args).await,
        ComposeCommand::Images(args) => lists::images(global, &context, &args).await,
        ComposeCommand::Version(args) => operations::version(&args),
        ComposeCommand::Top(args) => lists::top(&context, &args.services).await,
        ComposeCommand::Port(args) => lists::print_published_port(&context, &args).await,
        ComposeCommand::Events(args) => events::events(global, &context, &args).await,
        ComposeCommand::Config(_)
        | ComposeCommand::Ls(_)
        | ComposeCommand::Up(_)
        | ComposeCommand::Create(_)
        | ComposeCommand::Run(_)
        | ComposeCommand::Build(_)
        | ComposeCommand::Push(_)
        | ComposeCommand::Scale(_)
        | ComposeCommand::Releases
        | ComposeCommand::Rollback(_)
        | ComposeCommand::Pull(_) => Err(Failure::usage("this command needs a compose file".to_owned())),
    }
}

/// The progress style, from flags or from `COMPOSE_ANSI` and `COMPOSE_PROGRESS`.
fn progress_style(args: &ComposeArgs) -> ProgressMode {
    let flag_or_env = |flag: &Option<String>, name: &str| flag.clone().or_else(|| std::env::var(name).ok());
    let ansi = flag_or_env(&args.ansi, "COMPOSE_ANSI");
    match flag_or_env(&args.progress, "COMPOSE_PROGRESS").as_deref() {
        Some("quiet") => ProgressMode::Quiet,
        Some("plain") => ProgressMode::Plain,
        _ if args.no_ansi || ansi.as_deref() == Some("never") => ProgressMode::Plain,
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
    })
}

/// Loads the compose files. The caller prints their warnings, which depend on how the project runs.
fn load_project(load_options: &LoadOptions, services: &[String]) -> Result<Project, Failure> {
    let load_options = LoadOptions {
        services: services.to_vec(),
        ..load_options.clone()
    };
    Ok(Project::load(&load_options, &LocalEnvironment)?)
}

fn print_warnings(project: &Project, is_stack: bool) {
    let warnings = if is_stack {
        &project.stack_warnings
    } else {
        &project.warnings
    };
    for warning in warnings {
        print_diagnostic(&format!("warning: {warning}"));
    }
}

/// Loads the project for a command on images, and says whether `up` is known to deploy it as a stack.
async fn load_for_images(
    client: &EngineClient,
    options: &LoadOptions,
    services: &[String],
) -> Result<(Project, bool), Failure> {
    let project = load_project(options, services)?;
    let state = ProjectState::fetch(client, &project.name, None).await;
    let is_stack = state.is_ok_and(|state| project.kind(&state.stack, &state.plain, None) == Ok(ProjectKind::Stack));
    print_warnings(&project, is_stack);
    Ok((project, is_stack))
}

impl ProjectContext {
    fn new(client: EngineClient, load_options: &LoadOptions) -> Result<Self, Failure> {
        // Enable all profiles, to cover running containers regardless of the profile that started them.
        let all = LoadOptions {
            profiles: vec!["*".to_owned()],
            ..load_options.clone()
        };
        let variable = std::env::var("COMPOSE_PROJECT_NAME").ok();
        let named = load_options.name.clone().or(variable).filter(|name| !name.is_empty());
        let project = match (Project::load(&all, &LocalEnvironment), named) {
            (Ok(project), _) => Some(project),
            (Err(ComposeError::NoFile(_)), Some(name)) => {
                return Ok(Self {
                    client,
                    name,
                    project: None,
                });
            }
            (Err(error), _) => return Err(error.into()),
        };
        let name = project.as_ref().map(|project| project.name.clone()).unwrap_or_default();
        Ok(Self { client, name, project })
    }

    /// Fetches the project's state, and checks the names of `services`.
    async fn state(&self, services: &[String]) -> Result<ProjectState, Failure> {
        let state = ProjectState::fetch(&self.client, &self.name, None).await?;
        self.check_services(services, &state)?;
        Ok(state)
    }

    /// Rejects service names that match neither the compose files nor anything that is deployed.
    fn check_services(&self, services: &[String], state: &ProjectState) -> Result<(), Failure> {
        if let Some(error) = &state.stack_error
            && !state.plain.has_service_containers()
        {
            // The project may be a stack on other hosts, which must not look empty.
            return Err(Failure::usage(error.chain()));
        }
        if state.stack.is_cluster_socket && !state.stack.exists() && !state.plain.has_service_containers() {
            state.stack.refuse_docker_stack(&self.name)?;
        }
        let is_known = |name: &String| {
            self.project.as_ref().is_some_and(|project| project.defines(name))
                || state.stack.service(name).is_some()
                || state.plain.containers.iter().any(|row| service_name_of(row) == name)
        };
        match services.iter().find(|name| !is_known(name)) {
            Some(name) => Err(Failure::usage(format!("no such service: {name}"))),
            None => Ok(()),
        }
    }

    async fn apply(
        &self,
        executor: &PlanExecutor,
        state: &ProjectState,
        services: &[String],
        action: ContainerAction,
    ) -> Outcome {
        let plan = Plan::for_existing_containers(&state.plain, self.project.as_ref(), services, action);
        executor.execute(plan).await.map(|()| 0)
    }

    async fn restart(&self, args: &ComposeStopArgs) -> Outcome {
        let state = self.state(&args.services).await?;
        if state.stack.exists() {
            return stack::restart(&self.client, &self.name, &state.stack, &args.services, args.timeout).await;
        }
        let executor = PlanExecutor::new(&self.client).with_stop_timeout(args.timeout);
        self.apply(&executor, &state, &args.services, ContainerAction::Restart)
            .await
    }

    async fn remove(&self, args: &ComposeRmArgs) -> Outcome {
        let mut state = self.state(&args.services).await?;
        state.refuse_on_stack("rm", "use down SERVICE")?;
        if !args.force {
            let (which, name) = (if args.stop { "all" } else { "stopped" }, &self.name);
            if !confirm_removal(&format!("WARNING! This will remove {which} containers of {name}\n"))? {
                return Ok(0);
            }
            // A container may have started during the prompt.
            state = self.state(&args.services).await?;
        }
        let action = ContainerAction::Remove {
            volumes: args.volumes,
            stop: args.stop,
        };
        self.apply(&PlanExecutor::new(&self.client), &state, &args.services, action)
            .await
    }
}

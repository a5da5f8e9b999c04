//! `berth compose`: loads the project, has the `berth-compose` crate compute the required Engine API calls,
//! and executes them.

mod down;
mod events;
mod executor;
mod files;
mod images;
mod lists;
mod logs;
mod operations;
mod sessions;
mod up;

use std::collections::BTreeMap;

use berth_compose::{
    ComposeError, ContainerAction, ExistingResources, LoadOptions, Plan, Project, names, service_name_of,
};
use berth_sdk::{EngineClient, ListOptions, SdkError};
use tokio::task::JoinSet;

use crate::args::{ComposeArgs, ComposeCommand, GlobalFlags};
use crate::docker::containers::engine_client;
use crate::exit::{Failure, Outcome};
use crate::progress::ProgressMode;
use crate::terminal::{confirm_removal, print_diagnostic};
use executor::PlanExecutor;
use files::LocalEnvironment;

/// The project that a command operates on, with its engine client.
struct ProjectContext {
    client: EngineClient,
    name: String,
    /// The parsed compose files; without them, container labels are enough for most commands.
    project: Option<Project>,
}

pub(crate) async fn run(global: &GlobalFlags, args: ComposeArgs) -> Outcome {
    progress_style(&args).set_global();
    if let ComposeCommand::Version(args) = &args.command {
        return operations::version(args);
    }
    let is_cluster = |host: &str| host == "cluster" || host.ends_with(berth_wire::cluster::SOCKET);
    if !global.host_typed
        && !is_cluster(&global.host)
        && std::env::var("DOCKER_HOST").is_ok_and(|host| is_cluster(&host))
    {
        crate::terminal::eprint_line(
            "DOCKER_HOST names the cluster socket, but berth compose uses this host's own. For the cluster: berth -H cluster compose",
        );
    }
    let client = engine_client(global)?;
    let load_options = load_options(&args)?;
    match args.command {
        ComposeCommand::Config(args) => lists::config(global, &load_project(&load_options, &[])?, &args),
        ComposeCommand::Ls(args) => lists::list_projects(global, &client, &args).await,
        ComposeCommand::Up(args) => up::up(&client, &load_project(&load_options, &args.services)?, &args).await,
        ComposeCommand::Create(args) => up::create(&client, &load_project(&load_options, &args.services)?, &args).await,
        ComposeCommand::Run(args) => {
            let project = load_project(&load_options, &[args.service().to_owned()])?;
            sessions::run(&client, &project, &args).await
        }
        ComposeCommand::Build(args) => {
            let project = load_project(&load_options, &args.services)?;
            images::build(&client, &project, &args).await
        }
        ComposeCommand::Pull(args) => {
            let project = load_project(&load_options, &args.services)?;
            images::pull(&client, &project, &args).await
        }
        ComposeCommand::Push(args) => {
            let project = load_project(&load_options, &args.services)?;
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

/// Runs the commands that operate on existing containers.
async fn run_on_containers(global: &GlobalFlags, context: ProjectContext, command: ComposeCommand) -> Outcome {
    match command {
        ComposeCommand::Down(args) => down::down(&context, &args).await,
        ComposeCommand::Ps(args) => lists::ps(global, &context, &args).await,
        ComposeCommand::Logs(args) => logs::logs(&context, &args).await,
        ComposeCommand::Exec(args) => sessions::exec(global, &context, &args).await,
        ComposeCommand::Start(args) => {
            context
                .apply_container_action(&args.services, ContainerAction::Start, None)
                .await
        }
        ComposeCommand::Stop(args) => {
            context
                .apply_container_action(&args.services, ContainerAction::Stop, args.timeout)
                .await
        }
        ComposeCommand::Restart(args) => {
            context
                .apply_container_action(&args.services, ContainerAction::Restart, args.timeout)
                .await
        }
        ComposeCommand::Kill(args) => context.kill(&args.services, args.signal.as_deref()).await,
        ComposeCommand::Rm(args) => {
            let (which, name) = (if args.stop { "all" } else { "stopped" }, &context.name);
            let what = format!("WARNING! This will remove {which} containers of {name}\n");
            if !args.force && !confirm_removal(&what)? {
                return Ok(0);
            }
            let what = ContainerAction::Remove {
                volumes: args.volumes,
                stop: args.stop,
            };
            context.apply_container_action(&args.services, what, None).await
        }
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

/// Loads the compose files and prints their warnings.
fn load_project(load_options: &LoadOptions, services: &[String]) -> Result<Project, Failure> {
    let load_options = LoadOptions {
        services: services.to_vec(),
        ..load_options.clone()
    };
    let project = Project::load(&load_options, &LocalEnvironment)?;
    for note in &project.warnings {
        print_diagnostic(&format!("warning: {note}"));
    }
    Ok(project)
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

    async fn resources(&self) -> Result<ExistingResources, Failure> {
        fetch_resources(&self.client, &self.name, None).await
    }

    /// Rejects service names that match neither the compose files nor a container.
    fn check_services(&self, services: &[String], resources: &ExistingResources) -> Result<(), Failure> {
        let is_known = |name: &String| {
            let project = self.project.as_ref();
            project.is_some_and(|project| project.services.contains_key(name))
                || resources
                    .containers
                    .iter()
                    .any(|container| service_name_of(container) == name)
        };
        match services.iter().find(|name| !is_known(name)) {
            Some(name) => Err(Failure::usage(format!("no such service: {name}"))),
            None => Ok(()),
        }
    }

    async fn apply_container_action(
        &self,
        services: &[String],
        operation: ContainerAction,
        grace: Option<i64>,
    ) -> Outcome {
        let resources = self.resources().await?;
        self.check_services(services, &resources)?;
        let plan = Plan::for_existing_containers(&resources, self.project.as_ref(), services, operation);
        PlanExecutor::new(&self.client)
            .with_stop_timeout(grace)
            .execute(plan)
            .await?;
        Ok(0)
    }

    async fn kill(&self, services: &[String], signal: Option<&str>) -> Outcome {
        let resources = self.resources().await?;
        self.check_services(services, &resources)?;
        let plan = Plan::for_existing_containers(&resources, self.project.as_ref(), services, ContainerAction::Kill);
        PlanExecutor::new(&self.client)
            .with_kill_signal(signal)
            .execute(plan)
            .await?;
        Ok(0)
    }
}

/// Fetches a project's existing resources from the engine, and the IDs of the images it needs.
async fn fetch_resources(
    client: &EngineClient,
    name: &str,
    project: Option<&Project>,
) -> Result<ExistingResources, Failure> {
    let options = ListOptions {
        all: true,
        filters: vec![("label".to_owned(), format!("{}={name}", names::PROJECT_LABEL))],
        ..ListOptions::default()
    };
    let (containers, networks, volumes, images) = tokio::join!(
        client.list(&options),
        client.networks(&[]),
        client.volumes(&[]),
        image_ids(client, project),
    );
    Ok(ExistingResources {
        containers: containers?,
        networks: networks?,
        volumes: volumes?,
        images: images?,
    })
}

/// Maps image names to IDs, omitting images that are not present locally.
async fn image_ids(client: &EngineClient, project: Option<&Project>) -> Result<BTreeMap<String, String>, SdkError> {
    let mut tasks = JoinSet::new();
    let mut ids = BTreeMap::new();
    for service in project.into_iter().flat_map(|project| project.services.values()) {
        if ids.insert(service.image.clone(), String::new()).is_none() {
            let (client, image) = (client.clone(), service.image.clone());
            tasks.spawn(async move {
                let inspected = client.inspect_image(&image).await;
                (image, inspected)
            });
        }
    }
    while let Some(joined) = tasks.join_next().await {
        let Ok((image, inspected)) = joined else { continue };
        match inspected {
            Ok(inspected) => drop(ids.insert(image, inspected.id)),
            Err(error) if error.engine_status() == Some(404) => drop(ids.remove(&image)),
            Err(error) => return Err(error),
        }
    }
    Ok(ids)
}

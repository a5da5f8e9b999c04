//! `berth compose`: finds the project, asks `berth-compose` for a plan, and carries it out.

mod calls;
mod down;
mod events;
mod files;
mod images;
mod lists;
mod logs;
mod operations;
mod sessions;
mod up;

use std::collections::BTreeMap;

use berth_compose::{Asked, ComposeError, Found, OnExisting, Plan, Project, names, service_of};
use berth_sdk::{EngineClient, ListOptions, SdkError};
use tokio::task::JoinSet;

use crate::args::{ComposeArgs, ComposeCommand, Global};
use crate::docker::containers::client;
use crate::exit::{Failure, Outcome};
use crate::progress::Look;
use crate::terminal::{agrees, report};
use calls::Carrier;
use files::Here;

/// The project that a command is about.
struct Scene {
    client: EngineClient,
    name: String,
    /// What its files say; without files the labels of its containers are enough for most commands.
    project: Option<Project>,
}

pub(crate) async fn run(global: &Global, args: ComposeArgs) -> Outcome {
    look(&args).choose();
    if let ComposeCommand::Version(args) = &args.command {
        return operations::version(args);
    }
    let is_cluster = |host: &str| host == "cluster" || host.ends_with(berth_wire::cluster::SOCKET);
    if !global.host_typed
        && !is_cluster(&global.host)
        && std::env::var("DOCKER_HOST").is_ok_and(|host| is_cluster(&host))
    {
        crate::terminal::note(
            "DOCKER_HOST names the cluster socket, but berth compose uses this host's own. For the cluster: berth -H cluster compose",
        );
    }
    let client = client(global)?;
    let asked = asked(&args)?;
    match args.command {
        ComposeCommand::Config(args) => lists::config(global, &project(&asked, &[])?, &args),
        ComposeCommand::Ls(args) => lists::projects(global, &client, &args).await,
        ComposeCommand::Up(args) => {
            let project = project(&asked, &args.services)?;
            up::up(&client, &project, &args).await
        }
        ComposeCommand::Create(args) => {
            let project = project(&asked, &args.services)?;
            up::create(&client, &project, &args).await
        }
        ComposeCommand::Run(args) => {
            let project = project(&asked, &[args.service().to_owned()])?;
            sessions::run(&client, &project, &args).await
        }
        ComposeCommand::Build(args) => {
            let project = project(&asked, &args.services)?;
            images::build(&client, &project, &args).await
        }
        ComposeCommand::Pull(args) => {
            let project = project(&asked, &args.services)?;
            images::pull(&client, &project, &args).await
        }
        ComposeCommand::Push(args) => {
            let project = project(&asked, &args.services)?;
            images::push(global, &project, &args).await
        }
        ComposeCommand::Scale(args) => {
            let named = args.services.iter().filter_map(|text| text.split('=').next());
            let named: Vec<String> = named.map(ToOwned::to_owned).collect();
            let project = project(&asked, &named)?;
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
        | ComposeCommand::Events(_)) => on_existing(global, Scene::of(client, &asked)?, command).await,
    }
}

/// Commands for what is there already.
async fn on_existing(global: &Global, scene: Scene, command: ComposeCommand) -> Outcome {
    match command {
        ComposeCommand::Down(args) => down::down(&scene, &args).await,
        ComposeCommand::Ps(args) => lists::ps(global, &scene, &args).await,
        ComposeCommand::Logs(args) => logs::logs(&scene, &args).await,
        ComposeCommand::Exec(args) => sessions::exec(global, &scene, &args).await,
        ComposeCommand::Start(args) => scene.each(&args.services, OnExisting::Start, None).await,
        ComposeCommand::Stop(args) => scene.each(&args.services, OnExisting::Stop, args.timeout).await,
        ComposeCommand::Restart(args) => {
            scene
                .each(&args.services, OnExisting::Restart, args.timeout)
                .await
        }
        ComposeCommand::Kill(args) => scene.kill(&args.services, args.signal.as_deref()).await,
        ComposeCommand::Rm(args) => {
            let (which, name) = (if args.stop { "all" } else { "stopped" }, &scene.name);
            let what = format!("WARNING! This will remove {which} containers of {name}\n");
            if !args.force && !agrees(&what)? {
                return Ok(0);
            }
            let what = OnExisting::Remove {
                volumes: args.volumes,
                stop: args.stop,
            };
            scene.each(&args.services, what, None).await
        }
        ComposeCommand::Pause(args) => operations::pause(&scene, &args.services, true).await,
        ComposeCommand::Unpause(args) => operations::pause(&scene, &args.services, false).await,
        ComposeCommand::Wait(args) => operations::wait(&scene, &args).await,
        ComposeCommand::Cp(args) => operations::copy(global, &scene, &args).await,
        ComposeCommand::Stats(args) => operations::stats(global, &scene, args).await,
        ComposeCommand::Images(args) => lists::images(global, &scene, &args).await,
        ComposeCommand::Version(args) => operations::version(&args),
        ComposeCommand::Top(args) => lists::top(&scene, &args.services).await,
        ComposeCommand::Port(args) => lists::port(&scene, &args).await,
        ComposeCommand::Events(args) => events::events(global, &scene, &args).await,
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

/// How things are shown; `COMPOSE_ANSI` and `COMPOSE_PROGRESS` say it, too.
fn look(args: &ComposeArgs) -> Look {
    let said = |flag: &Option<String>, name: &str| flag.clone().or_else(|| std::env::var(name).ok());
    let ansi = said(&args.ansi, "COMPOSE_ANSI");
    match said(&args.progress, "COMPOSE_PROGRESS").as_deref() {
        Some("quiet") => Look::Quiet,
        Some("plain") => Look::Plain,
        _ if args.no_ansi || ansi.as_deref() == Some("never") => Look::Plain,
        _ => Look::Usual,
    }
}

fn asked(args: &ComposeArgs) -> Result<Asked, Failure> {
    Ok(Asked {
        current: std::env::current_dir()?,
        files: args.files.clone(),
        directory: args.project_directory.clone(),
        name: args.project_name.clone(),
        env_files: args.env_files.clone(),
        profiles: args.profiles.clone(),
        services: Vec::new(),
        compatibility: args.compatibility,
    })
}

/// Reads the files, and tells what was noticed.
fn project(asked: &Asked, services: &[String]) -> Result<Project, Failure> {
    let asked = Asked {
        services: services.to_vec(),
        ..asked.clone()
    };
    let project = Project::load(&asked, &Here)?;
    for note in &project.notes {
        report(&format!("warning: {note}"));
    }
    Ok(project)
}

impl Scene {
    fn of(client: EngineClient, asked: &Asked) -> Result<Self, Failure> {
        // All profiles: what runs is meant, however it was started.
        let all = Asked {
            profiles: vec!["*".to_owned()],
            ..asked.clone()
        };
        let variable = std::env::var("COMPOSE_PROJECT_NAME").ok();
        let named = asked.name.clone().or(variable).filter(|name| !name.is_empty());
        let project = match (Project::load(&all, &Here), named) {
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
        let name = project
            .as_ref()
            .map(|project| project.name.clone())
            .unwrap_or_default();
        Ok(Self {
            client,
            name,
            project,
        })
    }

    async fn found(&self) -> Result<Found, Failure> {
        found(&self.client, &self.name, None).await
    }

    /// Refuses names that neither a file nor a container has.
    fn check(&self, services: &[String], found: &Found) -> Result<(), Failure> {
        let is_known = |name: &String| {
            let project = self.project.as_ref();
            project.is_some_and(|project| project.services.contains_key(name))
                || found
                    .containers
                    .iter()
                    .any(|container| service_of(container) == name)
        };
        match services.iter().find(|name| !is_known(name)) {
            Some(name) => Err(Failure::usage(format!("no such service: {name}"))),
            None => Ok(()),
        }
    }

    async fn each(&self, services: &[String], what: OnExisting, grace: Option<i64>) -> Outcome {
        let found = self.found().await?;
        self.check(services, &found)?;
        let plan = Plan::on_existing(&found, self.project.as_ref(), services, what);
        Carrier::new(&self.client).grace(grace).carry_out(plan).await?;
        Ok(0)
    }

    async fn kill(&self, services: &[String], signal: Option<&str>) -> Outcome {
        let found = self.found().await?;
        self.check(services, &found)?;
        let plan = Plan::on_existing(&found, self.project.as_ref(), services, OnExisting::Kill);
        Carrier::new(&self.client).signal(signal).carry_out(plan).await?;
        Ok(0)
    }
}

/// What the engine has of a project, and the ids of the images that it needs.
async fn found(client: &EngineClient, name: &str, project: Option<&Project>) -> Result<Found, Failure> {
    let options = ListOptions {
        all: true,
        filters: vec![("label".to_owned(), format!("{}={name}", names::PROJECT))],
        ..ListOptions::default()
    };
    let (containers, networks, volumes, images) = tokio::join!(
        client.list(&options),
        client.networks(&[]),
        client.volumes(&[]),
        image_ids(client, project),
    );
    Ok(Found {
        containers: containers?,
        networks: networks?,
        volumes: volumes?,
        images: images?,
    })
}

/// The ids of images by their names; those that are not here are left out.
async fn image_ids(
    client: &EngineClient,
    project: Option<&Project>,
) -> Result<BTreeMap<String, String>, SdkError> {
    let mut asking = JoinSet::new();
    let mut ids = BTreeMap::new();
    for service in project.into_iter().flat_map(|project| project.services.values()) {
        if ids.insert(service.image.clone(), String::new()).is_none() {
            let (client, image) = (client.clone(), service.image.clone());
            asking.spawn(async move {
                let found = client.inspect_image(&image).await;
                (image, found)
            });
        }
    }
    while let Some(asked) = asking.join_next().await {
        let Ok((image, found)) = asked else { continue };
        match found {
            Ok(found) => drop(ids.insert(image, found.id)),
            Err(error) if error.engine_status() == Some(404) => drop(ids.remove(&image)),
            Err(error) => return Err(error),
        }
    }
    Ok(ids)
}

//! `berth compose run`: a one-off container of a service. It deploys nothing that is deployed already.

mod files;

use std::collections::BTreeSet;

use berth_compose::names::STARTS_SERVICE_LABEL;
use berth_compose::stack::{ProjectKind, StackService};
use berth_compose::{
    ContainerAction, DeployedVersion, OneOffOptions, Plan, Project, RecreatePolicy, Service, UpOptions,
    released_constraints, remedies, service_name_of,
};
use berth_sdk::{EngineClient, SdkError, Size};
use berth_wire::docker::container_files::{self, RequestedFiles};
use berth_wire::docker::service::ServiceSpec;
use berth_wire::docker::{CreateRequest, CreateResponse, DetachKeys};
use berth_wire::forecast::ForecastRequest;
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use berth_wire::message::shell_word;
use serde::Deserialize as _;
use serde_json::json;

use super::executor::PlanExecutor;
use super::images::ImageWork;
use super::sessions::has_terminal;
use super::stack::stored::StoredService;
use super::state::{ProjectState, percent_encode};
use super::writers::WriterCheck;
use super::{binds, print_warnings, stack, summary, up};
use crate::args::{ComposeRunArgs, ContainerCreationArgs, RunArgs};
use crate::commands::docker::containers::run as plain;
use crate::commands::docker::proxies;
use crate::commands::docker::run_request::{ClientEnvironment, collect_container_env};
use crate::commands::documents;
use crate::config_file::read_text_file;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::terminal::{print_diagnostic, print_line};

/// One `run`, with what it has found of its project.
struct OneOff<'a> {
    client: &'a EngineClient,
    args: &'a ComposeRunArgs,
    state: ProjectState,
    is_stack: bool,
    /// `None` unless the service is deployed in a stack.
    deployed: Option<Deployed>,
    /// The secrets and configs that the cluster is to provide.
    files: Vec<RequestedFiles>,
}

/// What a service's replicas run, or what it ran before an update or a run that has failed.
struct Deployed {
    spec: ServiceSpec,
    /// The ID that its image's name meant then.
    image: String,
    /// The request for its secrets and configs.
    files: RequestedFiles,
}

/// Provides the service's image, dependencies and resources, and runs the container. Returns its exit code.
pub(super) async fn run(client: &EngineClient, project: &Project, args: &ComposeRunArgs) -> Outcome {
    let name = args.service();
    project.check_names(&[name.to_owned()])?;
    let mut options = one_off_container_options(args)?;
    let mut one_off = OneOff::new(client, project, args).await?;
    let mounts_host_path = options.volumes.iter().any(|volume| volume.starts_with('/'));

    one_off.get_image(project).await?;
    one_off.remove_orphans(project).await?;
    if !args.no_deps {
        one_off.provide_dependencies(project).await?;
    }

    let flags = std::mem::take(&mut options.volumes);
    let volumes = Vec::from_iter(flags.iter().map(|flag| project.resolve_volume_flag(flag)));
    let project = &one_off.provide_resources(project, &volumes).await?;
    let service = &project.services[name];
    let state = &one_off.state;
    let further_volumes = project.plan_further_volumes(&state.plain, service, &flags)?;
    PlanExecutor::new(client).execute(further_volumes).await?;

    one_off.choose_version(project, service, &mut options);
    if let Some(deployed) = &mut options.deployed {
        deployed.give_way_to(&volumes);
    }
    let (name, mut request) = project.build_one_off_request(&state.plain, options.clone())?;
    let image = state.images.get(&service.image).map(|image| &image.config);
    if service.is_started_by(&options, image) {
        WriterCheck::new(client, project, state, one_off.is_stack)
            .run(service, &options)
            .await?;
        let labels = &mut request.config.labels;
        labels.insert(STARTS_SERVICE_LABEL.to_owned(), "true".to_owned());
    }

    if state.stack.exists() {
        // A link needs a container of that name. In a stack, hosts find the aliases by the container's labels.
        for settings in request.networking_config.endpoints_config.values_mut().flatten() {
            settings.links = None;
        }
    }

    let env = &mut request.config.env;
    env.extend(one_off.constraints(project, service, !volumes.is_empty(), mounts_host_path)?);
    one_off.start(service, &name, request).await
}

/// The flags that decide which images the command builds or pulls.
pub(super) fn image_args(args: &ComposeRunArgs) -> ContainerCreationArgs {
    ContainerCreationArgs {
        build: args.build,
        no_build: args.no_build,
        pull: args.pull.clone(),
        quiet_pull: args.quiet_pull,
        quiet_build: args.quiet_build || args.quiet,
        ..ContainerCreationArgs::default()
    }
}

impl Deployed {
    /// `None` if the service has been removed meanwhile.
    async fn fetch(client: &EngineClient, project: &str, service: &StackService) -> Result<Option<Self>, Failure> {
        let new = |spec, image, is_previous| {
            let id = service.id.clone();
            let files = RequestedFiles::Service { id, is_previous };
            Some(Self { spec, image, files })
        };

        if let Some(image) = stack::releases::image_before_failure(client, project, service).await? {
            let stored = StoredService::fetch(client, &service.id).await?;
            let is_previous = stored.previous_spec.is_some();
            let spec = stored.previous_spec.as_ref().unwrap_or(&stored.spec);
            return Ok(new(spec.clone(), image, is_previous));
        }

        let forecast = summary::fetch_forecast(client, project, &ForecastRequest::default()).await?;
        let Some(running) = forecast.service(service.compose_name()) else {
            return Ok(None);
        };
        let is_previous = false;
        let spec = ServiceSpec::deserialize(&running.spec)?;
        Ok(new(spec, running.image.clone(), is_previous))
    }

    fn version(&self) -> DeployedVersion {
        DeployedVersion::new(self.spec.task_template.clone(), self.image.clone())
    }
}

impl<'a> OneOff<'a> {
    async fn new(client: &'a EngineClient, project: &Project, args: &'a ComposeRunArgs) -> Result<Self, Failure> {
        let (state, names) = ProjectState::fetch_with_names(client, project).await?;
        if !state.plain.has_service_containers() {
            state.check_other_projects(project)?;
        }
        names.store_if_missing(client, project).await;

        let is_stack = match project.kind(&state.stack, &state.plain, None) {
            Err(error) if state.stack.exists() => return Err(error.into()),
            kind => kind == Ok(ProjectKind::Stack),
        };
        print_warnings(project, is_stack);

        let mut deployed = None;
        if let Some(service) = state.stack.service(args.service()) {
            let version = Deployed::fetch(client, &project.name, service).await;
            // Without quorum the checkout's version still runs.
            deployed = if args.no_build {
                version?
            } else {
                version.ok().flatten()
            };
        }
        Ok(Self {
            client,
            args,
            state,
            is_stack,
            deployed,
            files: Vec::new(),
        })
    }

    /// The release from which the container takes everything; `None` if the checkout has a part in it.
    fn release(&self) -> Option<&Deployed> {
        self.deployed.as_ref().filter(|_| self.args.no_build)
    }

    /// Provides the service's networks, volumes and copies, and chooses its secrets and configs. Returns the project
    /// that describes the container, which also has `volumes`.
    async fn provide_resources(&mut self, project: &Project, volumes: &[String]) -> Result<Project, Failure> {
        let (client, name) = (self.client, self.args.service());
        let mut project = project.clone();
        if let Some(release) = self.release() {
            project.adopt_release(name, &release.spec, &self.state.plain.networks)?;
            self.files = vec![release.files.clone()];
            let stack = &self.state.stack;
            stack::check_written_binds(client, stack, stack.service(name).as_slice()).await?;
            if volumes.is_empty() {
                return Ok(project);
            }
            if let Some(service) = project.services.get_mut(name) {
                service.give_way_to(volumes);
            }
            return binds::for_one_off(client, &project, &self.state, self.is_stack, name, volumes).await;
        }

        if let Some(service) = project.services.get_mut(name) {
            service.give_way_to(volumes);
            if self.is_stack {
                self.files = files::take_from_checkout(service);
            }
        }
        let project = binds::for_one_off(client, &project, &self.state, self.is_stack, name, volumes).await?;
        let resources = project.plan_for_one_off(&self.state.plain, name, self.is_stack)?;
        PlanExecutor::new(client).execute(resources).await?;
        Ok(project)
    }

    /// The environment entries that keep the container on the hosts of its service. With `--volume` it has none, since
    /// they would make a path on the command line mean another host's.
    fn constraints(
        &self,
        project: &Project,
        service: &Service,
        has_volumes: bool,
        mounts_host_path: bool,
    ) -> Result<Vec<String>, Failure> {
        let Some(Deployed { spec, .. }) = self.release() else {
            if has_volumes || !self.is_stack {
                return Ok(Vec::new());
            }
            return Ok(project.one_off_constraints(service, &self.state.stack)?);
        };

        // On another host, a path that the release writes would be empty. Then both must agree.
        let mut mounts = spec.task_template.container_spec.mounts.iter();
        if has_volumes && !mounts.any(|mount| mount.kind == "bind" && !mount.read_only) {
            return Ok(Vec::new());
        }
        let mut constraints = released_constraints(spec);
        constraints.extend(mounts_host_path.then(|| format!("constraint:node=={}", self.state.stack.host_id)));
        Ok(constraints)
    }

    /// The flags for its dependencies, which `--build` leaves alone.
    fn creation(&self) -> ContainerCreationArgs {
        ContainerCreationArgs {
            build: false,
            ..image_args(self.args)
        }
    }

    async fn get_image(&mut self, project: &Project) -> Result<(), Failure> {
        if self.args.no_build && self.deployed.is_some() {
            return Ok(());
        }
        let selected = BTreeSet::from([self.args.service().to_owned()]);
        let creation = &image_args(self.args);
        let work = if self.is_stack {
            ImageWork::for_stack(project, &selected, &self.state.images, creation)?
        } else {
            ImageWork::for_containers(project, &selected, &self.state.images, creation)?
        };
        work.run(self.client, &mut self.state, creation).await
    }

    async fn remove_orphans(&self, project: &Project) -> Result<(), Failure> {
        let names = self.state.plain.containers.iter().map(service_name_of);
        let orphans = Vec::from_iter(names.filter(|name| !project.defines(name)).map(str::to_owned));
        let mut services = self.state.stack.services();
        if self.args.remove_orphans && services.any(|service| !project.defines(service.compose_name())) {
            print_diagnostic(message!(
                "note: run removes no service of a stack. For that: {}",
                remedies::up_without_orphans()
            ));
        }
        if !self.args.remove_orphans || orphans.is_empty() {
            return Ok(());
        }
        let action = ContainerAction::Remove {
            volumes: false,
            stop: true,
        };
        let plan = Plan::for_existing_containers(&self.state.plain, Some(project), &orphans, action);
        PlanExecutor::new(self.client).execute(plan).await
    }

    /// Starts the dependencies that are missing or stopped, and fetches the state after that.
    async fn provide_dependencies(&mut self, project: &Project) -> Result<(), Failure> {
        let client = self.client;
        let name = self.args.service();
        let mut needed = project.with_dependencies(&[name.to_owned()], false)?;
        needed.remove(name);
        if needed.is_empty() {
            return Ok(());
        }

        let state = self.state.clone();
        let creation = &self.creation();
        if self.is_stack {
            stack::provide(client, project, state, &needed, creation).await?;
        } else {
            let mut scale = state.replica_counts();
            scale.retain(|name, _| needed.contains(name));
            let options = &UpOptions {
                scale,
                services: Vec::from_iter(needed),
                recreate: RecreatePolicy::Never,
                ..UpOptions::default()
            };
            let executor = &PlanExecutor::new(client);
            up::bring_services_up(executor, client, project, state, None, options, creation).await?;
        }
        self.state = ProjectState::fetch(client, &project.name, Some(project)).await?;
        Ok(())
    }

    /// Takes the deployed version for `--no-build`. Otherwise it says so if the checkout's is another.
    fn choose_version(&self, project: &Project, service: &Service, options: &mut OneOffOptions) {
        let stack = &self.state.stack;
        if self.args.no_build && stack.exists() && stack.service(&service.name).is_none() {
            let name = shell_word(&service.name);
            print_diagnostic(format!(
                "note: the release lacks {name}, so this runs it from your checkout"
            ));
        }
        let Some(deployed) = &self.deployed else { return };
        if self.args.no_build {
            options.deployed = Some(deployed.version());
            return;
        }
        let differences = project.differences(service, &self.state.plain, &deployed.version());
        let differences = differences.join(", ");
        if !differences.is_empty() {
            let name = shell_word(&service.name);
            print_diagnostic(format!(
                "note: this runs {name} from your checkout, which differs from the release in: {differences}. For the \
                 release's version, add --no-build"
            ));
        }
    }

    async fn create(&self, name: &str, request: &CreateRequest) -> Result<CreateResponse, SdkError> {
        if self.files.is_empty() {
            return self.client.create(Some(name), request).await;
        }
        let mut body = json!(request);
        body[container_files::FIELD] = json!(self.files);
        let path = format!("/containers/create?name={}", percent_encode(name));
        documents::post_or_default(self.client, &path, &body).await
    }

    /// Creates the container and starts it, attached unless `--detach` is given.
    async fn start(&self, service: &Service, name: &str, mut request: CreateRequest) -> Outcome {
        let Self { client, args, .. } = *self;
        if let Some(size) = Size::of_stdout().filter(|_| request.config.tty) {
            request.host_config.console_size = vec![size.rows.into(), size.columns.into()];
        }
        let engine_error = |error| Failure::new(exit::ENGINE_ERROR, error);

        proxies::add_to_environment(client, &mut request.config.env);
        let created = self.create(name, &request).await.map_err(engine_error)?;
        for warning in &created.warnings {
            print_diagnostic(message!("warning: {name}: {}", created.remedies.message(warning)));
        }
        for file in &service.uploads {
            PlanExecutor::new(client).upload(&created.id, file).await?;
        }

        let session = async {
            if args.detach {
                client.start(&created.id).await.map_err(exit::start_failure)?;
                return Ok(print_line(name).map(|()| 0)?);
            }
            let mut session = RunArgs::default();
            session.rm = args.rm;
            session.interactive = request.config.open_stdin;
            session.tty = request.config.tty;
            session.more.sig_proxy = true;
            plain::run_in_foreground(client, &created.id, &session, DetachKeys::parse("")?).await
        };
        let executor = PlanExecutor::new(client);
        let outcome = executor.with_post_start(&created.id, service, session).await;

        // The copies of secrets can go only once the container is gone.
        let is_removed = args.rm && !args.detach;
        if is_removed {
            let mounts = request.host_config.mounts.iter().flatten();
            let secrets = mounts.filter(|mount| mount.is_image() && service.has_secret_at(&mount.target));
            binds::remove_copies(client, secrets.map(|mount| &mount.source).collect()).await;
        }
        outcome
    }
}

/// Converts the flags of `compose run`, reading its env files and making relative volume sources absolute.
fn one_off_container_options(args: &ComposeRunArgs) -> Result<OneOffOptions, Failure> {
    let local = ClientEnvironment {
        variable: &|name| std::env::var(name).ok(),
        file: &|path| read_text_file(path),
    };
    let mut env = collect_container_env(&args.env, &args.env_from_file, &local)?;
    // A name that this environment lacks leaves the service's value.
    env.retain(|line| line.contains('='));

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
        env,
        labels: args.label.iter().map(label).collect_map(),
        volumes: args.volume.iter().map(volume).collect::<std::io::Result<_>>()?,
        publish: args.publish.clone(),
        service_ports: args.service_ports,
        aliases: args.use_aliases,
        user: args.user.clone(),
        workdir: args.workdir.clone(),
        cap_add: args.cap_add.clone(),
        cap_drop: args.cap_drop.clone(),
        tty: args.terminal.allows_tty() && !args.detach && has_terminal(),
        interactive: args.terminal.reads_input() && !args.detach,
        remove: args.rm,
        ..OneOffOptions::default()
    })
}

/// Twelve random hex digits that make a one-off container's name unique.
fn random_name_suffix() -> std::io::Result<String> {
    crate::plumbing::random::hex::<6>()
}

//! Gathers what the decision on a project's binds needs, and carries it out.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use berth_compose::{BindPlanner, BindRequest, Checkout, CopyRequest, Project, UpOptions, service_name_of};
use berth_images::{path_digest, path_state};
use berth_sdk::{Endpoint, EngineClient};
use berth_wire::binds::{BindRecord, PathState, SurveyRequest, SurveyedHost};
use berth_wire::docker::{ContainerSummary, Mount};
use serde_json::json;

use super::pack::{self, CopySource, MountPoint, PackedCopy};
use super::state::{ProjectState, percent_encode};
use crate::args::ContainerCreationArgs;
use crate::exit::Failure;
use crate::terminal::print_diagnostic;

/// The decision on a project's binds. Nothing has changed or been printed yet.
pub(super) struct Binds {
    /// The project to deploy.
    pub(super) project: Project,
    record: Option<BindRecord>,
    warnings: Vec<String>,
    /// Those that the hosts may lack.
    copies: Vec<PackedCopy>,
}

/// The command that needs the decision.
struct Command<'a> {
    is_stack: bool,
    options: &'a UpOptions,
    args: &'a ContainerCreationArgs,
    /// For `run`, the values of `--volume`.
    one_off_volumes: Option<&'a [String]>,
}

/// This machine's files. Each source is read once, however many services mount it.
#[derive(Default)]
struct LocalCheckout {
    digests: RefCell<BTreeMap<String, String>>,
    copies: RefCell<BTreeMap<CopySource, PackedCopy>>,
}

impl Checkout for LocalCheckout {
    fn state(&self, path: &str) -> PathState {
        path_state(Path::new(path))
    }

    fn digest(&self, path: &str) -> String {
        let mut digests = self.digests.borrow_mut();
        digests
            .entry(path.to_owned())
            .or_insert_with(|| path_digest(Path::new(path)))
            .clone()
    }

    fn copy(&self, request: CopyRequest) -> Result<(Mount, Vec<String>), String> {
        let kind = |is_file| {
            if is_file {
                MountPoint::File
            } else {
                MountPoint::Directory
            }
        };
        let points = request.mount_points.into_iter();
        let source = CopySource {
            project_dir: request.root,
            path: request.source,
            mount_points: points.map(|(path, is_file)| (path, kind(is_file))).collect(),
            user: request.user,
        };
        let mut copies = self.copies.borrow_mut();
        let copy = match copies.entry(source) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let copy = pack::pack(entry.key()).map_err(|error| error.to_string())?;
                entry.insert(copy)
            }
        };
        Ok((
            Mount::image(&copy.id, pack::SUBPATH, &request.target),
            copy.warnings.clone(),
        ))
    }
}

/// [`resolve`] for the `up` of a stack.
pub(super) async fn for_stack(
    client: &EngineClient,
    project: &Project,
    state: &ProjectState,
    options: &UpOptions,
    args: &ContainerCreationArgs,
) -> Result<Binds, Failure> {
    resolve(
        client,
        project,
        state,
        Command {
            is_stack: true,
            options,
            args,
            one_off_volumes: None,
        },
    )
    .await
}

/// [`resolve`] for the `up` of plain containers.
pub(super) async fn for_containers(
    client: &EngineClient,
    project: &Project,
    state: &ProjectState,
    options: &UpOptions,
    args: &ContainerCreationArgs,
) -> Result<Binds, Failure> {
    resolve(
        client,
        project,
        state,
        Command {
            is_stack: false,
            options,
            args,
            one_off_volumes: None,
        },
    )
    .await
}

/// For `run`: uploads the copies of one service, and returns the project in which that also has `volumes`.
pub(super) async fn for_one_off(
    client: &EngineClient,
    project: &Project,
    state: &ProjectState,
    is_stack: bool,
    service: &str,
    volumes: &[String],
) -> Result<Project, Failure> {
    let options = &UpOptions {
        services: vec![service.to_owned()],
        no_deps: true,
        ..UpOptions::default()
    };
    let args = &ContainerCreationArgs::default();
    let binds = resolve(
        client,
        project,
        state,
        Command {
            is_stack,
            options,
            args,
            one_off_volumes: Some(volumes),
        },
    )
    .await?;
    binds.print_warnings();
    binds.upload(client).await?;
    Ok(binds.project)
}

/// Decides with at most one request. The result depends on the volumes of the images, so a pull or build outdates it.
async fn resolve(
    client: &EngineClient,
    project: &Project,
    state: &ProjectState,
    command: Command<'_>,
) -> Result<Binds, Failure> {
    let (args, containers) = (command.args, state.containers());
    let request = BindRequest {
        is_stack: command.is_stack,
        options: command.options,
        one_off_volumes: command.one_off_volumes,
        copies: (args.copy_binds || args.no_copy_binds).then_some(args.copy_binds),
        forgotten: &args.forget_bind,
        status: &state.stack,
        containers: &containers,
        images: &state.images,
    };
    let planner = BindPlanner::new(project, request)?;
    let survey = planner.survey(&LocalCheckout::default());
    let hosts = ask_hosts(client, state, &survey).await?;
    let is_blind = !survey.paths.is_empty() && hosts.iter().all(|host| host.id.is_empty() && host.paths.is_empty());
    if is_blind && args.copy_binds {
        return Err(Failure::usage(
            "--copy-binds needs a newer berth on the host".to_owned(),
        ));
    }
    let checkout = LocalCheckout::default();
    let mut plan = planner.decide(&hosts, &checkout)?;
    if is_blind && !matches!(client.endpoint(), Endpoint::Unix(path) if path.exists()) {
        let paths = Vec::from_iter(survey.paths.into_keys()).join(", ");
        plan.warnings.push(format!(
            "without a newer berth on the host, nothing is copied, and these paths may be empty: {paths}"
        ));
    }
    let copies = checkout.copies.into_inner().into_values();
    Ok(Binds {
        project: plan.project,
        record: plan.record,
        warnings: plan.warnings,
        copies: copies.filter(|copy| !is_in_use(state, copy)).collect(),
    })
}

async fn ask_hosts(
    client: &EngineClient,
    state: &ProjectState,
    survey: &SurveyRequest,
) -> Result<Vec<SurveyedHost>, Failure> {
    if survey.paths.is_empty() {
        return Ok(Vec::new());
    }
    if state.stack.bind_record().is_some() {
        return Ok(serde_json::from_value(
            client.post_value("/berth/surveys", &json!(survey)).await?,
        )?);
    }
    let mut host = SurveyedHost {
        name: "the host".to_owned(),
        is_available: true,
        ..SurveyedHost::default()
    };
    match client.post_value("/berth/paths", &json!(survey.paths)).await {
        Ok(document) => host.paths = serde_json::from_value(document)?,
        // Docker and older versions lack the route, and a proxy of the socket may deny it.
        Err(error) if !error.may_pass() || error.engine_status() == Some(501) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(vec![host])
}

/// Whether a service that is well mounts the copy, so that asking for it would only cost a round trip.
fn is_in_use(state: &ProjectState, copy: &PackedCopy) -> bool {
    let is_well = |task: &&ContainerSummary| {
        let service = state.stack.service(service_name_of(task));
        service.is_some_and(|service| service.is_well() && service.wants_task(&task.id))
    };
    let mut mounts = state.tasks.iter().filter(is_well).flat_map(|task| &task.mounts);
    mounts.any(|mount| mount.source == copy.id)
}

impl Binds {
    pub(super) fn print_warnings(&self) {
        for warning in &self.warnings {
            print_diagnostic(&format!("warning: {warning}"));
        }
    }

    /// Uploads the copies that no host has.
    pub(super) async fn upload(&self, client: &EngineClient) -> Result<(), Failure> {
        pack::upload(client, &Vec::from_iter(&self.copies)).await
    }

    /// Stores the record if it has changed. This belongs after all checks, and before a service changes.
    pub(super) async fn remember(&self, client: &EngineClient) -> Result<(), Failure> {
        match &self.record {
            Some(record) => store(client, &self.project.name, record).await,
            None => Ok(()),
        }
    }
}

/// `down --forget-binds`.
pub(super) async fn forget(client: &EngineClient, project: &str) -> Result<(), Failure> {
    store(client, project, &BindRecord::default()).await
}

async fn store(client: &EngineClient, project: &str, record: &BindRecord) -> Result<(), Failure> {
    let path = format!("/berth/binds/{}", percent_encode(project));
    client.post_value(&path, &json!(record)).await?;
    Ok(())
}

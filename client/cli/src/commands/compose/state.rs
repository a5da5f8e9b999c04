//! Reads what a project has in the engine and, as a stack, in the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_compose::stack::{StackStatus, is_task};
use berth_compose::{ExistingResources, Project, names, service_name_of};
use berth_sdk::{EngineClient, ListOptions, SdkError};
use berth_wire::docker::{ContainerSummary, ImageInspect};
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use berth_wire::message::Message;
use berth_wire::network::Cidr;
use berth_wire::reasons::Reason;
use serde_json::Value;
use tokio::task::JoinSet;

use super::architectures::{judge_variants, keep_runnable};
use super::other_projects::OtherProjects;
use super::owned_names::StoredNames;
use crate::plumbing::exit::Failure;

/// Images by the names that services use. Those that no engine has are missing.
pub(super) type Images = BTreeMap<String, ImageInspect>;

/// What exists of a project.
#[derive(Clone)]
pub(super) struct ProjectState {
    /// The input of plans for plain containers. It never has a task.
    pub(super) plain: ExistingResources,
    /// The containers of the stack's tasks, including replaced ones.
    pub(super) tasks: Vec<ContainerSummary>,
    pub(super) other_projects: OtherProjects,
    pub(super) images: Images,
    /// Empty except at the cluster socket.
    pub(super) stack: StackStatus,
    /// Whether a stack is planned in place of the plain containers.
    pub(super) is_converting: bool,
    /// In a dry run of that: the subnets of the bridges that will be gone when the stack is deployed.
    pub(super) leaving_subnets: Vec<Cidr>,
    /// Why the cluster did not report on the stack. A plain project works without it.
    pub(super) stack_error: Option<Arc<SdkError>>,
}

impl ProjectState {
    /// Fetches the state, with the images of `project`. Fails for a stack at a host's own socket.
    pub(super) async fn fetch(client: &EngineClient, name: &str, project: Option<&Project>) -> Result<Self, Failure> {
        let (containers, networks, volumes, images, stack) = tokio::join!(
            list_with_other_projects(client, name),
            client.networks(&[]),
            client.volumes(&[]),
            inspect_images(client, project),
            stack_document(client, name),
        );

        let (tasks, containers): (Vec<_>, Vec<_>) = containers?.into_iter().partition(is_task);
        let images = images?;
        let mut plain = ExistingResources {
            containers,
            networks: networks?,
            volumes: volumes?,
            images: image_ids(&images),
            is_variant_current: BTreeMap::new(),
        };

        let other_projects = OtherProjects::take_from(&mut plain, name);

        let (mut stack, stack_error) = match stack {
            Ok(document) => (serde_json::from_value::<StackStatus>(document)?, None),
            Err(error) if lacks_route(&error) => (StackStatus::default(), None),
            // Without tasks the project may be a plain one, so the caller decides whether the error matters.
            Err(error) if tasks.is_empty() => (StackStatus::default(), Some(Arc::new(error))),
            Err(error) => return Err(error.into()),
        };

        if stack.exists() && !stack.is_cluster_socket {
            if !plain.has_service_containers() {
                return Err(Failure::usage(format!(
                    "project {name} runs as a stack: repeat the command with -H cluster"
                )));
            }
            // This host has a project of its own with that name.
            stack = StackStatus::default();
        }

        let mut state = Self {
            plain,
            tasks,
            other_projects,
            images,
            stack,
            is_converting: false,
            leaving_subnets: Vec::new(),
            stack_error,
        };
        if let Some(project) = project {
            state.apply_architectures(client, project).await;
        }
        Ok(state)
    }

    async fn apply_architectures(&mut self, client: &EngineClient, project: &Project) {
        if !self.stack.is_cluster_socket {
            return;
        }
        keep_runnable(&mut self.images, &self.stack.architectures);
        if self.stack.architectures.len() > 1 {
            self.plain.is_variant_current = judge_variants(client, project, &self.images, &self.plain.containers).await;
        }
    }

    /// Like [`Self::fetch`], and meanwhile gets the project's stored names.
    pub(super) async fn fetch_with_names(
        client: &EngineClient,
        project: &Project,
    ) -> Result<(Self, StoredNames), Failure> {
        let name = &project.name;
        let (state, names) = tokio::join!(
            Self::fetch(client, name, Some(project)),
            StoredNames::fetch(client, name)
        );
        Ok((state?, names))
    }

    /// Refuses to deploy over another host's own project. A stack's tasks have names of their own, and stay with their
    /// volumes.
    pub(super) fn check_other_projects(&self, project: &Project) -> Result<(), Failure> {
        if self.stack.exists() {
            return Ok(());
        }
        self.other_projects.check_deploy(project)
    }

    /// Inspects the images again, after a pull or build.
    pub(super) async fn refresh_images(&mut self, client: &EngineClient, project: &Project) -> Result<(), Failure> {
        self.images = inspect_images(client, Some(project)).await?;
        self.plain.images = image_ids(&self.images);
        self.apply_architectures(client, project).await;
        Ok(())
    }

    /// Whether the project has no service or container.
    pub(super) fn is_empty(&self) -> bool {
        !self.stack.exists() && self.tasks.is_empty() && self.plain.containers.is_empty()
    }

    /// The containers that commands address: each slot's current one, and the plain ones.
    pub(super) fn containers(&self) -> Vec<ContainerSummary> {
        let mut containers = self.stack.current_containers(&self.tasks);
        containers.extend_from_slice(&self.plain.containers);
        containers
    }

    /// How many plain containers each service has, apart from one-off ones.
    pub(super) fn replica_counts(&self) -> BTreeMap<String, u32> {
        let mut counts = BTreeMap::new();
        for container in &self.plain.containers {
            let one_off = container.labels.get(names::ONE_OFF_LABEL);
            if !one_off.is_some_and(|text| text.eq_ignore_ascii_case("true")) {
                *counts.entry(service_name_of(container).to_owned()).or_default() += 1;
            }
        }
        counts
    }

    /// Refuses a command that would work against the scheduler.
    pub(super) fn refuse_on_stack(&self, command: &str, alternative: &Message) -> Result<(), Failure> {
        if self.stack.exists() {
            return Err(Failure::usage(message!(
                "compose {command} does not work on a stack. {}",
                alternative
            )));
        }
        Ok(())
    }
}

/// All containers of a project, including tasks.
pub(super) async fn list_containers(client: &EngineClient, name: &str) -> Result<Vec<ContainerSummary>, SdkError> {
    let mut containers = list_with_other_projects(client, name).await?;
    containers.retain(|container| !container.is_of_other_project);
    Ok(containers)
}

async fn list_with_other_projects(client: &EngineClient, name: &str) -> Result<Vec<ContainerSummary>, SdkError> {
    let options = ListOptions {
        all: true,
        filters: vec![("label".to_owned(), format!("{}={name}", names::PROJECT_LABEL))],
        ..ListOptions::default()
    };
    client.list(&options).await
}

pub(super) async fn stack_status(client: &EngineClient, name: &str) -> Result<StackStatus, Failure> {
    Ok(serde_json::from_value(stack_document(client, name).await?)?)
}

/// The status for a command that waits. Fails without quorum, since then no deadline passes.
pub(super) async fn confirmed_stack_status(client: &EngineClient, name: &str) -> Result<StackStatus, Failure> {
    let path = format!("/berth/stacks/{}?quorum=1", percent_encode(name));
    crate::commands::documents::get(client, &path).await
}

pub(super) async fn stack_document(client: &EngineClient, name: &str) -> Result<Value, SdkError> {
    client
        .get_value(&format!("/berth/stacks/{}", percent_encode(name)))
        .await
}

/// Whether the engine lacks or denies one of Berth's own routes, or belongs to no cluster.
pub(super) fn lacks_route(error: &SdkError) -> bool {
    !error.may_pass()
        || error.engine_status() == Some(501)
        || matches!(error, SdkError::Engine { message, .. } if message.reason() == Some(&Reason::NoCluster))
}

/// Encodes a path segment or the value of a query parameter.
pub(crate) fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-_".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(encode).collect()
}

async fn inspect_images(client: &EngineClient, project: Option<&Project>) -> Result<Images, Failure> {
    let services = project.into_iter().flat_map(|project| project.services.values());
    inspect_all(client, services.map(|service| service.image.clone()).collect()).await
}

/// Inspects images concurrently.
pub(super) async fn inspect_all(client: &EngineClient, names: BTreeSet<String>) -> Result<Images, Failure> {
    let mut calls = JoinSet::new();
    for name in names {
        let client = client.clone();
        calls.spawn(async move {
            let inspected = client.inspect_image(&name).await;
            (name, inspected)
        });
    }
    let mut images = Images::new();
    while let Some(joined) = calls.join_next().await {
        match joined? {
            (name, Ok(image)) => drop(images.insert(name, image)),
            (_, Err(error)) if error.engine_status() == Some(404) => {}
            (_, Err(error)) => return Err(error.into()),
        }
    }
    Ok(images)
}

fn image_ids(images: &Images) -> BTreeMap<String, String> {
    images
        .iter()
        .map(|(name, image)| (name.clone(), image.id.clone()))
        .collect_map()
}

//! Gives the images of a deployer's project their own names, as `berth.internal/shop/postgres:17` (ADR 58).

use std::collections::BTreeSet;

use berth_compose::stack::StackStatus;
use berth_compose::{ComposeError, Project, PullPolicy, remedies};
use berth_sdk::{Endpoint, EngineClient, SdkError};
use berth_wire::clock::Timestamp;
use berth_wire::docker::ImageInspect;
use berth_wire::message;
use berth_wire::reasons::Reason;
use berth_wire::reference::Reference;
use serde::Deserialize as _;

use super::images::ImageWork;
use super::state::{ProjectState, inspect_all, stack_document};
use crate::args::ContainerCreationArgs;
use crate::plumbing::exit::Failure;

/// Returns the project as its caller may deploy it. Unless that is a deployer, it stays as it is.
///
/// An image that an admin has deployed keeps its name for as long as `args` ask for no other, so that the first deploy
/// of a deployer restarts nothing.
pub(super) async fn rename(
    client: &EngineClient,
    mut project: Project,
    args: &ContainerCreationArgs,
) -> Result<Project, Failure> {
    if !matches!(client.endpoint(), Endpoint::Tcp { .. }) {
        return Ok(project);
    }
    // Unless the grant lacks the project, the command itself reports the error.
    let status = match stack_document(client, &project.name).await {
        Err(SdkError::Engine { status, message }) if message.reason() == Some(&Reason::RoleTooLow) => {
            return Err(SdkError::Engine { status, message }.into());
        }
        document => StackStatus::deserialize(document.unwrap_or_default()).unwrap_or_default(),
    };
    if !status.has_own_images {
        return Ok(project);
    }

    let kept = kept_names(client, &project, &status, args).await?;
    for service in project.services.values_mut() {
        if kept.contains(&service.image) {
            (service.build, service.pull) = (None, PullPolicy::Never);
            continue;
        }
        for tag in service.build.iter_mut().flat_map(|build| &mut build.tags) {
            *tag = own_name(&project.name, tag)?;
        }
        service.rename_image(own_name(&project.name, &service.image)?);
    }
    Ok(project)
}

/// Refuses an admin's `up` that would replace a deployer's image by an older one with the same name in the files.
/// Keeping the deployer's would be no better, since the admin may give it privileges.
pub(super) async fn refuse_older(
    client: &EngineClient,
    project: &Project,
    state: &ProjectState,
    selected: &BTreeSet<String>,
    args: &ContainerCreationArgs,
) -> Result<(), Failure> {
    // What has a build is compared with its files.
    let services = project.services.values();
    for service in services.filter(|service| selected.contains(&service.name) && service.build.is_none()) {
        let name = &service.image;
        let own = own_name(&project.name, name).ok().filter(|own| own != name);
        let running = own.filter(|own| state.stack.deployed_images.contains_key(own));
        let Some((running, image)) = running.zip(state.images.get(name)) else {
            continue;
        };

        let running = inspect_all(client, [running].into()).await?;
        let is_renewed = ImageWork::for_stack(project, selected, &state.images, args)?.provides(name);
        if !is_renewed && running.values().any(|running| is_newer(running, image)) {
            return Err(Failure::from(ComposeError::Usage(message!(
                "service {}: a deployer has deployed a newer {name} than yours. Build or pull it first, as with: {}",
                service.name,
                remedies::up().args(["--pull", "always"])
            ))));
        }
    }
    Ok(())
}

/// The later tag counts, as it does between hosts. A reproducible or cached build has an old date of creation.
fn is_newer(image: &ImageInspect, other: &ImageInspect) -> bool {
    let tagged = |image: &ImageInspect| image.metadata.last_tag_time.parse::<Timestamp>().ok();
    image.id != other.id && tagged(image) > tagged(other)
}

fn own_name(project: &str, name: &str) -> Result<String, Failure> {
    let name = Reference::parse(name)?;
    // The cluster decides whether the grant has that project too.
    if name.project().is_some() {
        return Ok(name.to_string());
    }
    Ok(name.in_project(project)?.to_string())
}

/// The names in the files under which the stack runs what the files mean.
async fn kept_names(
    client: &EngineClient,
    project: &Project,
    status: &StackStatus,
    args: &ContainerCreationArgs,
) -> Result<BTreeSet<String>, Failure> {
    let is_deployed = |name: &String| {
        status.deployed_images.contains_key(name) && Reference::parse(name).is_ok_and(|name| name.project().is_none())
    };
    let users = project.services.values().filter(|service| is_deployed(&service.image));
    let (selected, names): (BTreeSet<String>, BTreeSet<String>) = users
        .map(|service| (service.name.clone(), service.image.clone()))
        .unzip();
    if names.is_empty() {
        return Ok(names);
    }

    let deployed = inspect_all(client, names.clone()).await?;
    let own_names = names.iter().map(|name| own_name(&project.name, name));
    let own = inspect_all(client, own_names.collect::<Result<_, _>>()?).await?;
    let work_for = |args| ImageWork::for_stack(project, &selected, &deployed, args);
    let without_flags = ContainerCreationArgs::default();
    let (asked, needed) = (work_for(args)?, work_for(&without_flags)?);

    let mut kept = BTreeSet::new();
    for name in names {
        let is_kept = if status.admins_images.contains(&name) {
            // If its files have changed, the cluster says that this needs an admin.
            !needed.builds(&name)
        } else {
            let own = own.get(&own_name(&project.name, &name)?);
            let has_newer = own.is_some_and(|own| deployed.get(&name).is_none_or(|deployed| is_newer(own, deployed)));
            !asked.provides(&name) && !has_newer
        };
        kept.extend(is_kept.then_some(name));
    }
    Ok(kept)
}

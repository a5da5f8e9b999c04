//! `berth compose rollback`: carries out the cluster's plan for returning a stack to a release.

use std::collections::BTreeMap;

use berth_compose::names;
use berth_compose::stack::{StackService, Target};
use berth_sdk::{EngineClient, SdkError};
use berth_wire::releases::RollbackPlan;

use super::releases::{self, OpenRelease};
use super::removal::remove_services;
use super::rollout::Deploy;
use crate::compose::state::confirmed_stack_status;
use crate::compose::summary;
use crate::docker::containers::files::split_name_and_tag;
use crate::exit::{Failure, Outcome};
use crate::terminal::{eprint_line, print_diagnostic};

pub(in crate::compose) async fn rollback(client: &EngineClient, project: &str, number: Option<u64>) -> Outcome {
    let Some(number) = number.or(releases::require(client, project).await?.rollback_target) else {
        return Err(Failure::usage(format!(
            "project {project} has no earlier release that succeeded: see compose releases"
        )));
    };
    let route = format!("{}/{number}", releases::path(project));
    let plan: RollbackPlan = serde_json::from_value(client.get_value(&format!("{route}/plan")).await?)?;
    eprint_line(&format!("Returning {project} to release {number}"));
    for warning in &plan.warnings {
        print_diagnostic(&format!("warning: {warning}"));
    }
    let release = OpenRelease::begin(client, project, Some(number)).await?;
    let result = execute(client, project, &route, &plan).await;
    let released = release.finish(client, project, true, result).await?;
    for (name, id) in &plan.images {
        if let Err(error) = restore_tag(client, name, id).await {
            print_diagnostic(&format!(
                "warning: image {name} is not that of release {number}: {}",
                error.chain()
            ));
        }
    }
    summary::print_current(client, project, None, &BTreeMap::new()).await;
    released.print();
    Ok(0)
}

/// Returns the version that each service should have now.
async fn execute(
    client: &EngineClient,
    project: &str,
    route: &str,
    plan: &RollbackPlan,
) -> Result<BTreeMap<String, u64>, Failure> {
    let stack = confirmed_stack_status(client, project).await?;
    let named = |names: &[String]| Vec::from_iter(stack.services().filter(|service| names.contains(&service.name)));
    remove_services(client, project, named(&plan.remove_first)).await?;
    let mut deploy = Deploy::new(client, project);
    for service in &plan.services {
        let name = releases::compose_name(project, &service.name);
        let query = [("version", service.version), ("replicas", service.replicas)];
        let query = query
            .into_iter()
            .filter_map(|(key, value)| Some(format!("{key}={}", value?)));
        let path = format!("{route}/services/{}?{}", service.name, Vec::from_iter(query).join("&"));
        deploy.add_return(Target::restoring(name, service.version, &service.depends_on), path);
    }
    let mut versions = deploy.run_for_versions(None).await?;
    for (name, cause) in &plan.postponed {
        print_diagnostic(&format!("service {name} has not returned: {cause}"));
    }
    if !plan.postponed.is_empty() {
        let message = "the other services have returned: repeat the rollback when the missing host is back";
        return Err(Failure::usage(message.to_owned()));
    }
    remove_services(client, project, named(&plan.remove_last)).await?;
    for service in stack.services() {
        versions.entry(service.name.clone()).or_insert(service.version);
    }
    // A service that the releases share must not hold up a rollback, but may be what is wrong.
    let is_unwell = |service: &&StackService| !service.is_well() && !service.is_job();
    for service in confirmed_stack_status(client, project)
        .await?
        .services()
        .filter(is_unwell)
    {
        print_diagnostic(&format!(
            "warning: service {}: {}",
            service.compose_name(),
            service.problem()
        ));
    }
    Ok(versions)
}

/// Gives an image that Compose has built its name back, so that `up` builds nothing for the release's files.
/// Any other name is the user's, and may be shared with other projects.
async fn restore_tag(client: &EngineClient, name: &str, id: &str) -> Result<(), SdkError> {
    let (image, named) = tokio::join!(client.inspect_image(id), client.inspect_image(name));
    let is_built = image?.config.labels.contains_key(names::BUILD_DIGEST_LABEL);
    if !is_built || named.is_ok_and(|named| named.id == id) {
        return Ok(());
    }
    let (repository, tag) = split_name_and_tag(name);
    client.tag(id, &repository, tag.as_deref().unwrap_or("latest")).await
}

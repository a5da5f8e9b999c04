//! `berth compose rollback`: carries out the cluster's plan for returning a stack to a release.

use std::collections::{BTreeMap, BTreeSet};

use berth_compose::names;
use berth_compose::stack::{StackService, StackStatus, Target};
use berth_sdk::{EngineClient, SdkError};
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::order::{BuiltImage, Claim, Command};
use berth_wire::releases::{ReleaseList, RollbackPlan};

use super::order::{Order, refuse_overtaken};
use super::plan::{DeployPlan, Write};
use super::releases::{self, Record};
use super::routes;
use crate::commands::compose::state::confirmed_stack_status;
use crate::commands::compose::summary;
use crate::commands::docker::containers::files::split_name_and_tag;
use crate::commands::documents;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::terminal::{eprint_line, print_diagnostic, print_line, print_warning};

/// Returns the stack to the `requested` release, or else to the cluster's rollback target.
pub(in crate::commands::compose) async fn rollback(
    client: &EngineClient,
    project: &str,
    requested: Option<u64>,
    is_dry_run: bool,
) -> Outcome {
    let mut number = target(project, requested, &releases::require(client, project).await?)?;
    let mut order = None;
    if !is_dry_run {
        order = Order::take(client, project, Command::Rollback, None).await?;
    }

    let route_of = |number: u64| format!("{}/{number}", releases::path(project));
    let plan_path = |number: u64| format!("{}/plan", route_of(number));
    let mut plan: RollbackPlan = documents::get(client, &plan_path(number)).await?;
    if is_dry_run {
        return print_plan(project, number, &plan);
    }
    if let Some(order) = &mut order {
        refuse_overtaken(&order.stamp(claim_of(&plan)).await?)?;

        // An earlier command may have changed the stack and its releases until the stamp.
        let stamped_number = number;
        let list = releases::fetch(client, project).await?;
        number = target(project, requested, &list)?;
        plan = documents::get(client, &plan_path(number)).await?;
        if number != stamped_number {
            refuse_overtaken(&order.stamp(claim_of(&plan)).await?)?;
        }
    }

    eprint_line(&format!("Returning {project} to release {number}"));
    for warning in &plan.warnings {
        print_warning(plan.remedies.message(warning));
    }

    let stack = &confirmed_stack_status(client, project).await?;
    let mut deploy = DeployPlan::new(Order::client_or(order.as_ref(), client), project, stack);
    deploy.order = order.as_ref();
    deploy.record = Record::Rollback(number);
    add_steps(&mut deploy, &route_of(number), &plan);
    let released = deploy.apply(None).await?;

    // The services are back, so what follows only warns.
    let stack = confirmed_stack_status(client, project).await.unwrap_or_default();
    warn_of_unwell(&stack);
    for (name, id) in &plan.images {
        if let Err(error) = restore_tag(client, name, id).await {
            print_diagnostic(message!(
                "warning: image {name} is not that of release {number}: {}",
                error
            ));
        }
    }

    let context = summary::Context {
        files: None,
        images: &BTreeMap::new(),
        news: Some(&BTreeSet::new()),
    };
    summary::print_current(client, project, context).await;
    released.print();
    routes::print(client, &routes::services_of_stack(&stack)).await;
    Ok(0)
}

fn target(project: &str, requested: Option<u64>, list: &ReleaseList) -> Result<u64, Failure> {
    requested.or(list.rollback_target).ok_or_else(|| {
        Failure::usage(message!(
            "project {project} has no earlier release that succeeded. List its releases: {}",
            Remedy::new("compose releases")
        ))
    })
}

/// Prints what a rollback would do. Exits with 1 if a service could not return.
fn print_plan(project: &str, number: u64, plan: &RollbackPlan) -> Outcome {
    print_line(&format!("return {project} to release {number}"))?;
    for name in &plan.remove_first {
        print_line(&format!("remove {name}"))?;
    }
    for service in &plan.services {
        let verb = if service.version.is_some() { "update" } else { "create" };
        print_line(&format!("{verb} {}", service.name))?;
    }
    // A rollback that has to postpone a service ends before these.
    for name in plan.remove_last.iter().filter(|_| plan.postponed.is_empty()) {
        print_line(&format!("remove {name}"))?;
    }

    for warning in &plan.warnings {
        print_warning(plan.remedies.message(warning));
    }
    for (name, cause) in &plan.postponed {
        print_diagnostic(message!(
            "service {name} cannot return: {}",
            plan.remedies.message(cause)
        ));
    }
    Ok(if plan.postponed.is_empty() { 0 } else { FAILED })
}

/// A rollback covers the project. Its images are stamped, so that an overtaken build gives their names back.
fn claim_of(plan: &RollbackPlan) -> Claim {
    let mut claim = Claim {
        is_whole: true,
        ..Claim::default()
    };
    for (name, id) in &plan.images {
        let image = BuiltImage {
            id: id.clone(),
            ..BuiltImage::default()
        };
        claim.images.insert(name.clone(), image);
    }
    claim
}

fn add_steps(deploy: &mut DeployPlan<'_>, route: &str, plan: &RollbackPlan) {
    let DeployPlan { stack, project, .. } = *deploy;
    let named = |names: &[String]| Vec::from_iter(stack.services().filter(|service| names.contains(&service.name)));
    deploy.remove_first = named(&plan.remove_first);
    deploy.remove_last = named(&plan.remove_last);
    for (name, cause) in &plan.postponed {
        deploy.postponed.insert(name.clone(), plan.remedies.message(cause));
    }

    for service in &plan.services {
        let name = releases::compose_name(project, &service.name);
        let query = [("version", service.version), ("replicas", service.replicas)];
        let query = query
            .into_iter()
            .filter_map(|(key, value)| Some(format!("{key}={}", value?)));
        let path = format!("{route}/services/{}?{}", service.name, Vec::from_iter(query).join("&"));
        deploy.add(
            Target::restoring(name, service.version, &service.depends_on),
            Write::Return(path),
        );
    }
}

/// A service that the releases share must not hold up a rollback, but may be what is wrong.
fn warn_of_unwell(stack: &StackStatus) {
    let is_unwell = |service: &&StackService| !service.is_well() && !service.is_job();
    for service in stack.services().filter(is_unwell) {
        print_diagnostic(message!(
            "warning: service {}: {}",
            service.compose_name(),
            service.problem()
        ));
    }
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

//! Submits the return to a release, after asking the hosts for its binds and images.

use berth_cluster_model::services::{releases, swarm_id};
use berth_cluster_model::submit::Draft;
use berth_cluster_model::{Scheduler, State};
use berth_wire::binds::{SurveyRequest, SurveyedHost};
use berth_wire::deploys::Submitted;
use berth_wire::ids::ServiceId;
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::releases::RollbackPlan;
use sha2::{Digest as _, Sha256};

use super::commit::{Attempt, Submitter};
use crate::api::binds::survey_hosts;
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::identity::random_id;

/// Without a `requested` release, it returns to the stack's rollback target.
pub(super) async fn submit(
    submitter: &Submitter,
    state: &State,
    requested: Option<u64>,
) -> Result<Attempt, ClusterError> {
    let Submitter { joined, request, .. } = submitter;
    let project = &request.project;
    let target = |state: &State| requested.or_else(|| releases::list(state, project).rollback_target);
    let number = target(state).ok_or_else(|| {
        ClusterError::not_found(message!(
            "project {project} has no earlier release that succeeded. List its releases: {}",
            Remedy::new("compose releases")
        ))
    })?;

    let hosts = survey(joined, state, project, number).await?;
    let plan_in = |state: &State| releases::plan_rollback(state, project, number, &hosts, Scheduler::preview_hosts);
    let plan = plan_in(state)?;
    submitter.admit_rollback(state, number, &plan).await?;
    check_images(joined, state, project, number, &plan).await?;

    // A service that is created again gets the same ID in each draft, so that the stored parts stay valid.
    let seed = random_id()?;
    let new_id = |service: &str| ServiceId::new(swarm_id(&hex::encode(Sha256::digest(format!("{seed}{service}")))));
    let draft = |state: &State| {
        // An earlier command may have made a release meanwhile.
        if target(state) != Some(number) {
            return Ok(None);
        }
        Draft::rollback(state, request, number, &plan_in(state)?, &mut |service| new_id(service)).map(Some)
    };

    let submitted = Submitted {
        rollback: Some((number, plan)),
        ..Submitted::default()
    };
    submitter.commit(&draft, submitted).await
}

/// What the hosts have at the paths that the release binds.
async fn survey(
    joined: &JoinedHost,
    state: &State,
    project: &str,
    number: u64,
) -> Result<Vec<SurveyedHost>, ClusterError> {
    let request = SurveyRequest {
        paths: releases::paths_to_survey(state, project, number),
        trees: releases::trees_to_survey(state, project, number),
        ..SurveyRequest::default()
    };
    if request.paths.is_empty() {
        return Ok(Vec::new());
    }
    survey_hosts(joined, &request).await
}

/// Fails if no reachable host has one of the release's images any more.
async fn check_images(
    joined: &JoinedHost,
    state: &State,
    project: &str,
    number: u64,
    plan: &RollbackPlan,
) -> Result<(), ClusterError> {
    // The hosts' reports may lack an image that they have, so ask them.
    for (id, image) in releases::unreported_images(state, project, number, plan) {
        if joined.router.resolve_on_all_hosts(&id).await?.0.is_none() {
            return Err(ClusterError::conflict(format!(
                "release {number}: no reachable host has its image {} ({id:.19})",
                image.name
            )));
        }
    }
    Ok(())
}

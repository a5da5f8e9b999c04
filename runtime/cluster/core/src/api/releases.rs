//! The routes with which `berth compose` records the releases of a stack, lists them and returns to one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, Query};
use axum::routing::{get, post};
use berth_cluster_model::services::order::{self, Subject};
use berth_cluster_model::services::releases::{self, ServiceInRelease, Step};
use berth_cluster_model::services::swarm_id;
use berth_cluster_model::{CommandError, Scheduler, State};
use berth_wire::access::Identity;
use berth_wire::binds::SurveyRequest;
use berth_wire::ids::ServiceId;
use berth_wire::releases::{Beginning, Ending, ReleaseNumber, ReturnedService};
use http::HeaderMap;
use serde::Deserialize;

use super::access_change::client_of;
use super::binds::survey_hosts;
use super::order::Numbered;
use super::{ApiResult, InCluster, json_response, parse};
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now_nanos;
use crate::identity::random_id;

/// One transaction for each service and secret that a cluster can have. A request that needs more fails.
const MAX_STEPS: usize = 2_000;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/releases/{stack}", get(list).post(begin).delete(remove))
        .route("/berth/releases/{stack}/{number}/end", post(finish))
        .route("/berth/releases/{stack}/{number}/plan", get(plan_rollback))
        .route(
            "/berth/releases/{stack}/{number}/services/{name}",
            post(restore_service),
        )
}

async fn list(InCluster(joined): InCluster, Path(stack): Path<String>) -> ApiResult {
    let view = joined.store.services_view().await?;
    json_response(&releases::list(&view, &stack))
}

async fn begin(
    InCluster(joined): InCluster,
    Path(stack): Path<String>,
    Numbered(ticket): Numbered,
    headers: HeaderMap,
    body: Bytes,
) -> ApiResult {
    let mut request: Beginning = parse(&body)?;
    if let Identity::Person(person) = client_of(&headers).identity {
        request.who = person.name;
    }
    let next = |state: &State| {
        let (transaction, number) = releases::begin(state, &stack, &request, now_nanos())?;
        order::fence(state, ticket.as_ref(), Subject::Shared, transaction).map(|fenced| (fenced, number))
    };
    record(&joined, &stack, &next).await
}

async fn finish(InCluster(joined): InCluster, Path((stack, number)): Path<(String, u64)>, body: Bytes) -> ApiResult {
    let ending: Ending = parse(&body)?;
    let next = |state: &State| releases::finish(state, &stack, number, &ending);
    record(&joined, &stack, &next).await
}

/// Commits the steps of `next`, deletes what they have dropped, and responds with the release's number.
async fn record(
    joined: &JoinedHost,
    stack: &str,
    next: &(dyn Fn(&State) -> Result<Step, CommandError> + Sync),
) -> ApiResult {
    // It is 0 until the last step.
    let number = AtomicU64::new(0);
    let write = |state: &State| {
        next(state).map(|(transaction, result)| {
            number.store(result.unwrap_or(0), Ordering::Relaxed);
            transaction
        })
    };
    let clean_up = |state: &State| Ok::<_, CommandError>(releases::delete_unused(state, stack));
    for _ in 0..MAX_STEPS {
        let has_unused = releases::has_unused(&joined.store.snapshot(), stack);
        // Write until the release has its number, then delete what has become unused.
        match number.load(Ordering::Relaxed) {
            0 => joined.store.commit_guarded(&write).await?,
            _ if has_unused => joined.store.commit_guarded(&clean_up).await?,
            number => return json_response(&ReleaseNumber { number }),
        }
    }
    Err(ClusterError::conflict(format!(
        "project {stack}: other clients keep changing it"
    )))
}

async fn remove(InCluster(joined): InCluster, Path(stack): Path<String>, Numbered(ticket): Numbered) -> ApiResult {
    // The write would mark a cluster without services as one that has them.
    if joined.store.services_view().await?.services.has_releases(&stack) {
        let decide = |state: &State| {
            order::fence(
                state,
                ticket.as_ref(),
                Subject::Shared,
                releases::delete_all(state, &stack),
            )
        };
        joined.store.commit_guarded(&decide).await?;
    }
    json_response(&())
}

/// Plans the return to a release. Fails if no reachable host has one of its images any more.
async fn plan_rollback(InCluster(joined): InCluster, Path((stack, number)): Path<(String, u64)>) -> ApiResult {
    let view = joined.store.confirmed_services_view().await?;
    let survey = SurveyRequest {
        paths: releases::paths_to_survey(&view, &stack, number),
        trees: releases::trees_to_survey(&view, &stack, number),
        ..SurveyRequest::default()
    };
    let hosts = if survey.paths.is_empty() {
        Vec::new()
    } else {
        survey_hosts(&joined, &survey).await?
    };
    let plan = releases::plan_rollback(&view, &stack, number, &hosts, Scheduler::preview_hosts)?;

    // The hosts' reports may lack an image that they have, so ask them before refusing.
    for (id, image) in releases::unreported_images(&view, &stack, number, &plan) {
        if joined.router.resolve_on_all_hosts(&id).await?.0.is_none() {
            let message = format!(
                "release {number}: no reachable host has its image {} ({id:.19})",
                image.name
            );
            return Err(ClusterError::conflict(message));
        }
    }
    json_response(&plan)
}

#[derive(Debug, Deserialize)]
struct RestoreQuery {
    /// Without it, the service is created.
    version: Option<u64>,
    /// Limits the release's number.
    replicas: Option<u64>,
}

async fn restore_service(
    InCluster(joined): InCluster,
    Path((stack, number, name)): Path<(String, u64, String)>,
    Query(RestoreQuery { version, replicas }): Query<RestoreQuery>,
    Numbered(ticket): Numbered,
) -> ApiResult {
    let new_id = ServiceId::new(swarm_id(&random_id()?));
    let decide = |state: &State| {
        let transaction = releases::restore_service(
            state,
            ServiceInRelease {
                stack: &stack,
                number,
                service: &name,
            },
            version,
            replicas,
            &new_id,
            now_nanos(),
        )?;
        order::fence(state, ticket.as_ref(), Subject::Service(&name), transaction)
    };
    joined.store.commit_guarded(&decide).await?;
    let view = joined.store.snapshot();
    let id = view.find_service(&name)?.id.to_string();
    json_response(&ReturnedService { id })
}

//! `/berth/deploys`: a client submits a deploy, and follows, cancels or promotes it. The scheduler carries it out.

mod commit;
mod limited;
mod resources;
mod rollback;
mod services;
mod stream;
mod up;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, Query};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use berth_cluster_model::report::deploys::{list, progress};
use berth_cluster_model::services::canary;
use berth_cluster_model::services::deploys::{self, order};
use berth_cluster_model::submit::{Draft, Request};
use berth_cluster_model::{CommandError, State};
use berth_wire::access::Identity;
use berth_wire::deploys::{Adjustment, DeployProgress, Goal, Submission, Submitted};
use berth_wire::forecast::MAX_REQUEST_BYTES;
use berth_wire::message;
use berth_wire::message::Message;
use berth_wire::transaction::Transaction;
use http::HeaderMap;
use serde::Deserialize;

use self::commit::{Attempt, Submitter};
use super::specs::{ImageResolver, messages};
use super::{ApiResult, BoolQueryParam, InCluster, json_response, parse};
use crate::caller::{Limit, client_of};
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now_nanos;

/// A submission is resolved again if other deploys have changed what it refers to. After this many attempts it fails.
const MAX_ATTEMPTS: usize = 8;

/// Who has cancelled or promoted a deploy, if the request has come without a grant.
const ANONYMOUS: &str = "a client";

pub(super) fn routes() -> Router<Arc<Cluster>> {
    let limit = DefaultBodyLimit::max(MAX_REQUEST_BYTES);
    Router::new()
        .route("/berth/deploys/{project}", get(list_deploys).post(submit).layer(limit))
        .route("/berth/deploys/{project}/{id}", get(inspect))
        .route("/berth/deploys/{project}/{id}/cancel", post(cancel))
        .route("/berth/deploys/{project}/{id}/promote", post(promote))
}

async fn list_deploys(InCluster(joined): InCluster, Path(project): Path<String>) -> ApiResult {
    let view = joined.store.confirmed_services_view().await?;
    json_response(&list(&view, &project))
}

async fn submit(
    InCluster(joined): InCluster,
    Path(project): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> ApiResult {
    let submission: Submission = parse(&body)?;
    let submitter = Submitter {
        request: read_request(project, &submission, person_of(&headers))?,
        joined,
        limit: Limit::of(client_of(&headers)),
    };

    let mut submitted = Box::pin(submit_goal(&submitter, &submission.goal)).await?;
    if let Some(ticket) = &submitter.request.ticket {
        submitted.images = order::latest_images(&submitter.joined.store.snapshot(), ticket);
    }
    json_response(&submitted)
}

/// The name in the grant with which a request has come.
fn person_of(headers: &HeaderMap) -> Option<String> {
    let Identity::Person(person) = client_of(headers).identity else {
        return None;
    };
    Some(person.name)
}

/// The name of the `person` replaces what the client says of itself.
fn read_request(project: String, submission: &Submission, person: Option<String>) -> Result<Request, ClusterError> {
    let mut ticket = submission.ticket.clone();
    if let Some((ticket, person)) = ticket.as_mut().zip(person.clone()) {
        ticket.who = person;
    }
    let ticket = ticket.map(order::accept).transpose()?;

    let (who, commit) = match (&ticket, &submission.goal) {
        (Some(ticket), _) => (ticket.who.clone(), ticket.commit.clone()),
        (None, Goal::Up(up)) => (up.who.clone(), up.commit.clone()),
        (None, Goal::Rollback { .. } | Goal::Down(_) | Goal::Adjust { .. }) => Default::default(),
    };
    let request = Request {
        project,
        id: submission.id.clone(),
        ticket,
        who: person.unwrap_or(who),
        commit,
        timeout_ms: submission.timeout_ms,
        is_dry_run: submission.is_dry_run,
        now: now_nanos(),
    };
    request.check()?;
    Ok(request)
}

async fn submit_goal(submitter: &Submitter, goal: &Goal) -> Result<Submitted, ClusterError> {
    let Submitter { joined, request, .. } = submitter;
    for _ in 0..MAX_ATTEMPTS {
        // No write follows a dry run, or a deploy without changes, so nothing else would notice an outdated state.
        let view = joined.store.confirmed_services_view().await?;
        if let Some(stored) = progress(&view, &request.project, &request.id).filter(|_| !request.is_dry_run) {
            // The response to an earlier request was lost.
            return Ok(Submitted {
                deploy: Some(stored),
                ..Submitted::default()
            });
        }

        if let Some(deployer) = submitter.limit.deployer(&view, &request.project) {
            deployer.check_goal(goal)?;
        }

        let attempt = match goal {
            Goal::Up(files) => up::submit(submitter, &view, files).await?,
            Goal::Rollback { release } => rollback::submit(submitter, &view, *release).await?,
            Goal::Down(down) => {
                let draft = |state: &State| Draft::down(state, request, down).map(Some);
                submitter.commit(&draft, Submitted::default()).await?
            }
            Goal::Adjust { services } => {
                let submitted = Submitted {
                    warnings: adjustment_warnings(submitter, &view, services).await?,
                    ..Submitted::default()
                };
                let draft = |state: &State| Draft::adjust(state, request, services).map(Some);
                submitter.commit(&draft, submitted).await?
            }
        };
        if let Attempt::Done(submitted) = attempt {
            return Ok(*submitted);
        }
    }
    Err(ClusterError::conflict(format!(
        "project {}: other clients keep changing it: repeat the command",
        request.project
    )))
}

/// Warns of a restart that deploys no rebuilt image, and of hosts that follow late.
async fn adjustment_warnings(
    Submitter { joined, request, .. }: &Submitter,
    state: &State,
    adjustments: &[Adjustment],
) -> Result<Vec<Message>, ClusterError> {
    let resolver = ImageResolver::new(Arc::clone(joined), BTreeMap::new());
    let of_store = messages(joined.store.warnings(&joined.store.snapshot(), &joined.identity.id));

    let mut warnings = Vec::new();
    for Adjustment { name, replicas } in adjustments {
        let service = state.services.named(&format!("{}_{name}", request.project));
        let of_images = match (service, replicas) {
            (Some(service), None) => resolver.warn_of_kept(service).await?,
            // Scaling asks no host.
            (Some(_), Some(_)) | (None, _) => Vec::new(),
        };

        let all = of_images.iter().chain(&of_store);
        warnings.extend(all.map(|warning| message!("service {name}: {}", warning)));
    }
    Ok(warnings)
}

#[derive(Debug, Deserialize)]
struct InspectQuery {
    #[serde(default)]
    follow: BoolQueryParam,
}

async fn inspect(
    InCluster(joined): InCluster,
    limit: Limit,
    Path((project, id)): Path<(String, String)>,
    Query(query): Query<InspectQuery>,
) -> Result<Response, ClusterError> {
    // Another host may just have accepted it.
    let view = joined.store.confirmed_services_view().await?;
    let found = find(&view, &project, &id)?;
    if query.follow.0 {
        return Ok(stream::follow(Arc::clone(&joined.store), limit, project, found));
    }
    Ok(json_response(&found)?.into_response())
}

async fn cancel(
    InCluster(joined): InCluster,
    Path((project, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> ApiResult {
    let who = person_of(&headers).unwrap_or_else(|| ANONYMOUS.to_owned());
    intervene(&joined, &headers, &project, &id, &|state| {
        deploys::cancel(state, &project, &id, &who)
            .or_else(|unknown| deploys::cancel_early(&project, &id, &who, now_nanos()).ok_or(unknown))
    })
    .await
}

async fn promote(
    InCluster(joined): InCluster,
    Path((project, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> ApiResult {
    let who = person_of(&headers).unwrap_or_else(|| ANONYMOUS.to_owned());
    intervene(&joined, &headers, &project, &id, &|state| {
        canary::promote(state, &project, &id, &who)
    })
    .await
}

/// Commits what `decide` asks of a deploy, unless that is so already, and responds with its progress.
async fn intervene(
    joined: &JoinedHost,
    headers: &HeaderMap,
    project: &str,
    id: &str,
    decide: &(dyn Fn(&State) -> Result<Transaction, CommandError> + Sync),
) -> ApiResult {
    let view = joined.store.confirmed_services_view().await?;
    if let Some(deployer) = Limit::of(client_of(headers)).deployer(&view, project) {
        deployer.check_intervention()?;
    }

    let decide = |state: &State| Ok(((), Some(decide(state)?).filter(|request| !request.writes.is_empty())));
    joined.store.commit_decision(&decide).await?;
    json_response(&find(&joined.store.snapshot(), project, id)?)
}

fn find(state: &State, project: &str, id: &str) -> Result<DeployProgress, ClusterError> {
    progress(state, project, id).ok_or_else(|| ClusterError::not_found(format!("project {project} has no deploy {id}")))
}

/// Names the object that an error is about, such as `service web`.
fn in_context(object: &str, error: &ClusterError) -> ClusterError {
    ClusterError::Upstream(error.status(), message!("{object}: {}", error))
}

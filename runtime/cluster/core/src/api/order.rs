//! The routes at which `berth compose` takes and stamps its number, and the ticket that its writes carry.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{FromRequestParts, Path};
use axum::routing::post;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_cluster_model::services::order::{self, Subject};
use berth_cluster_model::{CommandError, State};
use berth_wire::access::Identity;
use berth_wire::order::{Claim, NumberRequest, TICKET_HEADER, TakenNumber, Ticket};
use http::request::Parts;
use tokio::time::{Instant, sleep};

use super::access_change::client_of;
use super::{ApiResult, InCluster, json_response, parse};
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now_nanos;
use crate::state::view::View;

/// Two commands with the same files wait for the same things, so they send a write at about the same time. If the later
/// one has not sent it after this time, that of the earlier one is refused.
pub(super) const TWIN_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const TWIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A host that has just been upgraded is ready a moment before its record shows its release.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/order/numbers/{project}", post(take_number))
        .route("/berth/order/stamps", post(stamp))
        .route("/berth/order/checks", post(check))
}

/// Axum extractor for the ticket of a request. Most clients have none.
#[derive(Debug)]
pub(super) struct Numbered(pub(super) Option<Ticket>);

impl FromRequestParts<Arc<Cluster>> for Numbered {
    type Rejection = ClusterError;

    async fn from_request_parts(parts: &mut Parts, _: &Arc<Cluster>) -> Result<Self, ClusterError> {
        let Some(header) = parts.headers.get(TICKET_HEADER) else {
            return Ok(Self(None));
        };
        let json = STANDARD.decode(header.as_bytes()).ok();
        let ticket = json.and_then(|json| serde_json::from_slice::<Ticket>(&json).ok());
        let mut ticket = ticket.ok_or_else(invalid_ticket)?;

        if let Identity::Person(person) = client_of(&parts.headers).identity {
            ticket.who = person.name;
        }
        Ok(Self(Some(order::accept(ticket)?)))
    }
}

pub(super) fn invalid_ticket() -> ClusterError {
    ClusterError::bad_request(format!(
        "the header {TICKET_HEADER} must be a ticket, as JSON in base64"
    ))
}

async fn take_number(InCluster(joined): InCluster, Path(project): Path<String>, body: Bytes) -> ApiResult {
    let NumberRequest { command } = parse(&body)?;
    let take = |state: &State| order::take_number(state, &project, command, now_nanos());
    let view = joined.store.services_view().await?;
    match take(&view) {
        Ok(Some(_)) => {}
        Ok(None) => return json_response(&TakenNumber::default()),
        Err(_) => {
            let is_upgraded = |view: &View| take(view).is_ok().then_some(());
            joined.store.wait_for_cached_state(UPGRADE_TIMEOUT, is_upgraded).await;
        }
    }
    // Without a majority, this fails sooner than a write, and says more.
    joined.store.confirmed_services_view().await?;

    let taken = Mutex::new(None);
    let decide = |state: &State| {
        let (transaction, ticket) = take(state)?.unzip();
        *taken.lock().unwrap_or_else(PoisonError::into_inner) = ticket;
        Ok::<_, CommandError>(transaction.unwrap_or_default())
    };
    joined.store.commit_guarded(&decide).await?;
    let ticket = taken.into_inner().unwrap_or_else(PoisonError::into_inner);
    json_response(&TakenNumber { ticket })
}

/// An overtaken command gets a response like any other, since it has to put the tags of its images right.
async fn stamp(InCluster(joined): InCluster, Numbered(ticket): Numbered, body: Bytes) -> ApiResult {
    let ticket = ticket.ok_or_else(invalid_ticket)?;
    let claim: Claim = parse(&body)?;
    let decide = |state: &State| order::stamp(state, &ticket, &claim);
    let result = joined.store.commit_guarded(&decide).await;

    let standing = order::standing(&joined.store.snapshot(), &ticket, &claim);
    if standing.error.is_none() {
        result?;
    }
    json_response(&standing)
}

async fn check(InCluster(joined): InCluster, Numbered(ticket): Numbered, body: Bytes) -> ApiResult {
    let ticket = ticket.ok_or_else(invalid_ticket)?;
    let claim: Claim = parse(&body)?;
    let view = joined.store.confirmed_services_view().await?;
    json_response(&order::standing(&view, &ticket, &claim))
}

/// Decides the outcome of a write that has failed with `error`. If its command is overtaken, the write succeeds without
/// a change once `find_same` finds what it wanted to store.
pub(super) async fn settle_overtaken<T>(
    joined: &JoinedHost,
    ticket: Option<&Ticket>,
    subject: Subject<'_>,
    error: ClusterError,
    find_same: &(dyn Fn(&State) -> Option<T> + Sync),
) -> Result<T, ClusterError> {
    let Some(ticket) = ticket else { return Err(error) };
    let deadline = Instant::now() + TWIN_TIMEOUT;
    loop {
        let view = joined.store.snapshot();
        let Some(later) = order::overtaker(&view, ticket, subject) else {
            return Err(error);
        };
        if let Some(same) = find_same(&view) {
            return Ok(same);
        }
        if !order::is_twin(ticket, later) || Instant::now() >= deadline {
            order::check(&view, Some(ticket), subject)?;
        }
        sleep(TWIN_POLL_INTERVAL).await;
    }
}

//! `/berth/transaction`: applies several v2 writes atomically.

use crate::api::auth::RequestCredentials;
use crate::api::body::{self, Body};
use crate::api::error::{KeysError, request_error, require_method};
use crate::api::{ApiResponse, AppState};
use crate::budget::Permit;
use crate::http::timeouts::ConnectionState;
use crate::keys_render;
use crate::v2::auth::KeyAccess;
use crate::v2::keys::{KeysResponse, finish_audit, read_body};
use crate::v2::{auth, keys_parse, members};
use axum::response::IntoResponse as _;
use berth_store::{Condition, Key, Kind, MAX_TTL_SECONDS, Precondition, Put, StoreError, Transaction, code};
use berth_wire::access::Identity;
use berth_wire::transaction::{self as wire, DeleteWrite, SetWrite, Write};
use http::{Request, StatusCode, header};
use hyper::body::Incoming;
use std::sync::Arc;

/// Maximum conditions plus writes per transaction, since applying it blocks other requests.
const MAX_CONDITIONS_AND_WRITES: usize = 100;

pub(crate) const ENDPOINT_PATH: &[u8] = b"/berth/transaction";

/// Handles a request to `/berth/transaction`.
pub(crate) async fn respond(app: &AppState, state: &Arc<ConnectionState>, request: Request<Incoming>) -> ApiResponse {
    let acceptable = require_method(request.method(), "POST").and_then(|()| members::require_json(request.headers()));
    if let Err(error) = acceptable {
        let expects_continue = request.headers().contains_key(header::EXPECT);
        state.set_reading_body();
        body::drain_unused(request.into_body(), expects_continue).await;
        state.set_processing();
        return error.into_response().map(Body::Routed);
    }
    match try_respond(app, state, request).await {
        Ok(success) => success.into_api_response(app),
        Err(failure) => failure.into_api_response(&app.cluster_id),
    }
}

/// Reads, authorizes and proposes the transaction, and renders its events.
async fn try_respond(
    app: &AppState,
    state: &Arc<ConnectionState>,
    request: Request<Incoming>,
) -> Result<KeysResponse, KeysError> {
    let (head, incoming) = request.into_parts();
    let (document, body_memory) = read_body(app, state, &head, incoming).await?;
    let transaction = parse(&document)?;
    drop(document);

    let credentials = RequestCredentials::new(&head.headers, &head.extensions);
    auth::authorize_all(app, credentials, "v2.transaction", &required_permissions(&transaction)).await?;
    let audited = state.client.audit_change(|| {
        let keys = transaction.writes.iter().filter_map(Kind::key);
        ("v2.transaction".to_owned(), keys.map(Key::to_string).collect())
    });

    let kind = Kind::Transaction(transaction);
    let reply = app
        .handle
        .propose_as(state.account.connection_class(), kind, Permit::default())
        .await?;
    drop(body_memory);
    finish_audit(audited, &reply);
    let applied = reply.outcome?;

    let times = app.handle.shared.published.load().times;
    let index = applied.events.last().map_or(reply.index, |event| event.index);
    let mut events = applied.events;
    let is_host = state.client.info.identity == Identity::Host;
    // A host reads only the index. For others the response would exceed the size limit; the writes are already applied,
    // so omit the values instead of failing.
    if is_host || keys_render::estimate_events_json_len(&events) > app.handle.shared.budget.shares.max_response {
        for event in events.iter_mut().map(Arc::make_mut) {
            event.node.value = None;
            if let Some(prev) = &mut event.prev {
                prev.value = None;
            }
        }
    }

    let reservation = state
        .account
        .reserve(keys_render::estimate_events_json_len(&events))
        .await;
    Ok(KeysResponse {
        status: StatusCode::OK,
        index,
        raft_index: reply.applied,
        raft_term: reply.term,
        body: Body::Full(reservation.attach_to_buffer(keys_render::render_transaction(index, &events, times))),
    })
}

/// The permissions that a transaction needs.
fn required_permissions(transaction: &Transaction) -> Vec<KeyAccess<'_>> {
    let conditions = transaction.conditions.iter().map(|condition| &condition.key);
    let leases = transaction
        .writes
        .iter()
        .filter_map(|kind| kind.single_put()?.lease.as_ref());
    let read = conditions
        .chain(leases)
        .map(|key| KeyAccess::read(key.as_bytes(), false));
    let written = transaction
        .writes
        .iter()
        .filter_map(|kind| Some(KeyAccess::write(kind.key()?.as_bytes(), kind)));

    written.chain(read).collect()
}

/// Parses and validates a transaction request.
pub(crate) fn parse(document: &[u8]) -> Result<Transaction, StoreError> {
    let wire::Transaction { conditions, writes } =
        serde_json::from_slice(document).map_err(|error| request_error(code::INVALID_FORM, error))?;
    let parts = conditions.len() + writes.len();
    if parts > MAX_CONDITIONS_AND_WRITES {
        let cause = format!("{parts} conditions and writes are more than {MAX_CONDITIONS_AND_WRITES}");
        return Err(request_error(code::INVALID_FORM, cause));
    }
    if writes.is_empty() {
        return Err(request_error(code::INVALID_FORM, "there is no write"));
    }
    Ok(Transaction {
        conditions: conditions
            .into_iter()
            .map(parse_requirement)
            .collect::<Result<_, _>>()?,
        writes: writes
            .into_iter()
            .map(|write| match write {
                Write::Set(write) => parse_set(write),
                Write::Delete(write) => parse_delete(write),
            })
            .collect::<Result<_, _>>()?,
    })
}

fn parse_requirement(requested: wire::Condition) -> Result<Precondition, StoreError> {
    let invalid = |reason: &str| request_error(code::INVALID_FIELD, format_args!("{}: {reason}", requested.key));
    let compares = requested.prev_value.is_some() || requested.prev_index.is_some();
    match requested.prev_exist {
        None if !compares => return Err(invalid("a condition needs prevExist, prevValue or prevIndex")),
        Some(false) if compares => {
            return Err(invalid("a key that is not there has no prevValue or prevIndex"));
        }
        None | Some(_) => {}
    }
    Ok(Precondition {
        key: parse_key(&requested.key)?,
        exists: requested.prev_exist,
        condition: parse_condition(&requested.key, requested.prev_value.as_deref(), requested.prev_index)?,
    })
}

/// Validates one set of a transaction, and converts it to the store operation that its preconditions call for.
fn parse_set(write: SetWrite) -> Result<Kind, StoreError> {
    let name = &write.key;
    let refuse = |code, reason: &str| Err(request_error(code, format_args!("{name}: {reason}")));

    if write.ttl.is_some() && write.lease.is_some() {
        return refuse(code::INVALID_FIELD, "either ttl or lease, not both");
    }
    if write.ttl.is_some_and(|ttl| ttl > MAX_TTL_SECONDS) {
        return refuse(code::TTL_NOT_A_NUMBER, "ttl is too long");
    }
    if write.refresh && !write.value.is_empty() {
        return refuse(code::REFRESH_WITH_VALUE, "a refresh keeps the value");
    }
    if write.refresh && write.ttl.is_none() && write.lease.is_none() {
        return refuse(code::REFRESH_WITHOUT_TTL, "a refresh needs ttl or lease");
    }
    if write.dir && !write.value.is_empty() {
        return refuse(code::INVALID_FIELD, "a directory has no value");
    }

    let condition = parse_condition(name, write.prev_value.as_deref(), write.prev_index)?;
    if write.prev_exist == Some(false) && condition != Condition::default() {
        return refuse(
            code::INVALID_FIELD,
            "a key that is not there has no prevValue or prevIndex",
        );
    }

    let put = Put {
        key: parse_key(name)?,
        value: write.value.as_bytes().into(),
        dir: write.dir,
        ttl: write.ttl,
        refresh: write.refresh,
        lease: write.lease.as_deref().map(parse_key).transpose()?,
    };
    Ok(keys_parse::put_operation(put, write.prev_exist, condition))
}

fn parse_delete(write: DeleteWrite) -> Result<Kind, StoreError> {
    let condition = parse_condition(&write.key, write.prev_value.as_deref(), write.prev_index)?;
    if condition != Condition::default() && (write.dir || write.recursive) {
        let cause = format!("{}: only a file is compared before it is deleted", write.key);
        return Err(request_error(code::INVALID_FIELD, cause));
    }
    let key = parse_key(&write.key)?;
    Ok(keys_parse::delete_operation(key, write.dir, write.recursive, condition))
}

fn parse_condition(key: &str, value: Option<&str>, index: Option<u64>) -> Result<Condition, StoreError> {
    if value.is_some_and(str::is_empty) {
        let cause = format!("{key}: prevValue cannot be empty");
        return Err(request_error(code::PREV_VALUE_REQUIRED, cause));
    }
    if index == Some(0) {
        let cause = format!("{key}: prevIndex cannot be 0");
        return Err(request_error(code::INDEX_NOT_A_NUMBER, cause));
    }
    Ok(Condition {
        prev_value: value.map(|value| value.as_bytes().into()),
        prev_index: index.unwrap_or(0),
    })
}

fn parse_key(text: &str) -> Result<Key, StoreError> {
    if !text.starts_with('/') {
        let cause = format!("key {text:?} does not begin with a slash");
        return Err(request_error(code::INVALID_FIELD, cause));
    }
    Key::parse(text).map_err(|error| request_error(code::INVALID_FIELD, error))
}

#[cfg(test)]
mod tests;

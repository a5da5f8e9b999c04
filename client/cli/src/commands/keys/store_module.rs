//! Client for the lock and leader modules (`/mod/v2/…`), which respond with one line of text. etcd had them
//! up to version 0.4.

use std::time::Duration;

use berth_sdk::{Answer, EtcdClient, Failures, Method, SdkError, StatusCode};
use berth_wire::etcd::ErrorBody;
use berth_wire::message::Message;

use crate::commands::lease::{Lease, RenewalResult};
use crate::plumbing::boot_time::BootTime;
use crate::plumbing::exit::{self, Failure, STORE_ERROR};
use crate::plumbing::terminal::log_store_problem;
use berth_services::error_codes::{FIRST_RAFT_ERROR, KEY_NOT_FOUND};
use berth_services::follow::StoreBackoff;

/// Timeout of the long poll that waits for a lock. After a timeout the request is resent, and the client
/// keeps its position in the queue.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Two lock request failures within this interval trigger a backoff. A single failure is retried immediately
/// on another member.
const BACKOFF_WINDOW: Duration = Duration::from_secs(1);

/// Status shown to the user while the store is unreachable.
pub(crate) const STORE_UNREACHABLE_STATUS: &str = "waiting";

/// Response text of the lock and leader APIs when waiting times out; the store has then removed the client
/// from the queue.
const ACQUIRE_TIMED_OUT_MESSAGE: &str = "the lock was not free in time";

/// The result of a request to `/mod/v2/lock` or `/mod/v2/leader`.
pub(crate) enum LockApiReply {
    Done(String),
    /// This client's entry in the lock or election queue does not exist or has expired.
    Gone,
    /// The store is unavailable, with the reason.
    Unavailable(Message),
    Rejected(Failure),
}

/// Sends a request to the store's `/mod/v2/lock` or `/mod/v2/leader` API.
pub(crate) async fn send_lock_api_request(client: &EtcdClient, method: Method, path: &str) -> LockApiReply {
    match client.request(method, path).await {
        Ok(response) => parse_reply(&response),
        Err(failures) => classify_failure(failures),
    }
}

/// Blocks until the lock is acquired. Returns the queue entry's index and a lease of `ttl` seconds. `request`
/// includes the owner's name, so retries are idempotent.
pub(crate) async fn acquire(
    client: &EtcdClient,
    method: Method,
    request: &str,
    ttl: u64,
) -> Result<(String, Lease), Failure> {
    let long_poll_client = client.clone().with_limit(ACQUIRE_TIMEOUT);
    let mut retry = StoreBackoff::with_logger(log_store_problem);
    let mut last_failure: Option<BootTime> = None;

    loop {
        let sent = BootTime::now();
        match send_lock_api_request(&long_poll_client, method.clone(), request).await {
            LockApiReply::Done(index) => {
                retry.reset();
                let lease = Lease::new(ttl, sent);
                // The lock's TTL started at an unknown point during the long poll, so after a long wait it
                // may be nearly over. In that case repeat the request, which returns immediately and restarts
                // the TTL.
                if lease.is_fresh() {
                    return Ok((index, lease));
                }
            }
            LockApiReply::Gone => {}
            LockApiReply::Unavailable(reason) => {
                let now = BootTime::now();
                let previous_failure = last_failure.replace(now);
                let is_repeated = previous_failure.is_some_and(|previous| now < previous + BACKOFF_WINDOW);
                if is_repeated {
                    retry.wait_with_reason(STORE_UNREACHABLE_STATUS, &reason).await;
                    // Probe with a GET, so that the user learns promptly when the store is reachable again;
                    // the lock request itself may block much longer.
                    supports_module_api(client, request, &mut retry).await;
                }
            }
            LockApiReply::Rejected(failure) => return Err(failure),
        }
    }
}

/// Whether the store supports the `/mod/v2` lock or leader API at `path`. Retries until the store is reachable.
pub(crate) async fn supports_module_api(client: &EtcdClient, path: &str, retry: &mut StoreBackoff) -> bool {
    loop {
        let reply = match client.request(Method::GET, path).await {
            Ok(response) if response.status == StatusCode::NOT_FOUND => {
                retry.reset();
                return false;
            }
            Ok(response) => parse_reply(&response),
            Err(failures) => classify_failure(failures),
        };
        match reply {
            LockApiReply::Unavailable(reason) => retry.wait_with_reason(STORE_UNREACHABLE_STATUS, &reason).await,
            // Even a permission error shows that the lock or leader API exists. Do not fail on it: a user
            // without read access may still be allowed to acquire the lock.
            LockApiReply::Done(_) | LockApiReply::Gone | LockApiReply::Rejected(_) => {
                retry.reset();
                return true;
            }
        }
    }
}

fn classify_failure(failures: Failures) -> LockApiReply {
    let is_transient = failures.may_pass();
    let error = failures.into_error();
    if is_transient {
        LockApiReply::Unavailable(Message::from(&error))
    } else {
        LockApiReply::Rejected(exit::store_failure(error))
    }
}

fn parse_reply(response: &Answer) -> LockApiReply {
    let text = response.text().trim().to_owned();
    if response.status.is_success() {
        return LockApiReply::Done(text);
    }
    // Extract the etcd error code from a body of the form `CODE: message`.
    let number = text.split_once(':').and_then(|(number, _)| number.parse().ok());
    match number {
        Some(KEY_NOT_FOUND) => LockApiReply::Gone,
        None if text == ACQUIRE_TIMED_OUT_MESSAGE => LockApiReply::Gone,
        _ if response.status.is_server_error() && number.is_none_or(|number| number >= FIRST_RAFT_ERROR) => {
            LockApiReply::Unavailable(text.into())
        }
        _ => LockApiReply::Rejected(Failure::new(STORE_ERROR, rejection_error(response.status, text))),
    }
}

/// The error in a response's body. Authentication and parameter errors arrive as JSON.
fn rejection_error(status: StatusCode, text: String) -> anyhow::Error {
    match berth_wire::json::from_str::<ErrorBody>(&text) {
        Ok(body) => SdkError::from_store_response(status.as_u16(), body).into(),
        Err(_) => anyhow::Error::msg(text),
    }
}

impl LockApiReply {
    /// Converts the reply to a lock release or leader resignation into a `Result`. On error, this client's
    /// key remains in the store.
    pub(crate) fn into_release_result(self) -> Result<(), Message> {
        match self {
            Self::Done(_) | Self::Gone => Ok(()),
            Self::Unavailable(reason) => Err(reason),
            Self::Rejected(failure) => Err(failure_message(failure)),
        }
    }
}

impl From<LockApiReply> for RenewalResult {
    fn from(reply: LockApiReply) -> Self {
        match reply {
            LockApiReply::Done(_) => Self::Done,
            LockApiReply::Gone => Self::Gone,
            LockApiReply::Unavailable(reason) => Self::Failed(reason),
            LockApiReply::Rejected(failure) => Self::Failed(failure_message(failure)),
        }
    }
}

fn failure_message(failure: Failure) -> Message {
    failure.error.as_ref().map(exit::error_message).unwrap_or_default()
}

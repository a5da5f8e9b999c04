//! The lock and leader modules of a store, `/mod/v2/…`: each answers with a line of text. etcd had them up to version 0.4.

use std::time::Duration;

use berth_sdk::{Answer, EtcdClient, Failures, Method, SdkError, StatusCode};
use berth_wire::etcd::ErrorBody;

use crate::boot_time::BootTime;
use crate::exit::{self, Failure, STORE_ERROR};
use crate::lease::{Lease, Renewal};
use crate::terminal::report;
use berth_discovery::error_codes::{FIRST_RAFT_ERROR, KEY_NOT_FOUND};
use berth_discovery::follow::StoreBackoff;

/// Longest wait in a queue: a module answers only when the turn has come. After it the same place is asked for again.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// After a failure another member is asked at once, unless the last failure is younger than this.
const BACKOFF_WINDOW: Duration = Duration::from_secs(1);

/// What holds while the store is away.
pub(crate) const OUTAGE_STATUS: &str = "waiting";

/// What a module says when a limit on the wait has passed. The place in the queue is gone then.
const ACQUIRE_TIMED_OUT_MESSAGE: &str = "the lock was not free in time";

/// What a module said.
pub(crate) enum ModuleReply {
    Done(String),
    /// It does not know the place in the queue, or no longer.
    Gone,
    /// It could not be asked, for this reason.
    Unavailable(String),
    Rejected(Failure),
}

/// Asks a module for something.
pub(crate) async fn call_module(client: &EtcdClient, method: Method, path: &str) -> ModuleReply {
    match client.request(method, path).await {
        Ok(response) => parse_reply(&response),
        Err(failures) => classify_failure(failures),
    }
}

/// Waits in a queue until the turn has come; gives the index of the place, and since when it is held for `ttl` seconds. `request` has
/// the name of the place in it, so that asking again is no second place.
pub(crate) async fn acquire(
    client: &EtcdClient,
    method: Method,
    request: &str,
    ttl: u64,
) -> Result<(String, Lease), Failure> {
    let long_poll_client = client.clone().with_limit(ACQUIRE_TIMEOUT);
    let mut retry = StoreBackoff::with_logger(report);
    let mut last_failure: Option<BootTime> = None;
    loop {
        let sent = BootTime::now();
        match call_module(&long_poll_client, method.clone(), request).await {
            ModuleReply::Done(index) => {
                retry.reset();
                let lease = Lease::new(ttl, sent);
                // It is held from some moment of the wait on. After a long one the next request is answered at once, and renews it.
                if lease.is_fresh() {
                    return Ok((index, lease));
                }
            }
            ModuleReply::Gone => {}
            ModuleReply::Unavailable(reason) => {
                let now = BootTime::now();
                let last = last_failure.replace(now);
                if last.is_some_and(|last| now < last + BACKOFF_WINDOW) {
                    retry.wait_with_reason(OUTAGE_STATUS, &reason).await;
                    // Says when the store is back: the turn may come much later.
                    has_module(client, request, &mut retry).await;
                }
            }
            ModuleReply::Rejected(failure) => return Err(failure),
        }
    }
}

/// Whether the store has the module of a path. Waits until the store is there.
pub(crate) async fn has_module(client: &EtcdClient, path: &str, retry: &mut StoreBackoff) -> bool {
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
            ModuleReply::Unavailable(reason) => retry.wait_with_reason(OUTAGE_STATUS, &reason).await,
            // Who may not read a queue may still stand in it, and gets the refusal there.
            ModuleReply::Done(_) | ModuleReply::Gone | ModuleReply::Rejected(_) => {
                retry.reset();
                return true;
            }
        }
    }
}

fn classify_failure(failures: Failures) -> ModuleReply {
    let is_transient = failures.may_pass();
    let error = failures.into_error();
    if is_transient {
        ModuleReply::Unavailable(error.chain())
    } else {
        ModuleReply::Rejected(exit::store_failure(error))
    }
}

fn parse_reply(response: &Answer) -> ModuleReply {
    let text = response.text().trim().to_owned();
    if response.status.is_success() {
        return ModuleReply::Done(text);
    }
    // As the store writes its refusals: the number comes first.
    let number = text.split_once(':').and_then(|(number, _)| number.parse().ok());
    match number {
        Some(KEY_NOT_FOUND) => ModuleReply::Gone,
        None if text == ACQUIRE_TIMED_OUT_MESSAGE => ModuleReply::Gone,
        _ if response.status.is_server_error() && number.is_none_or(|number| number >= FIRST_RAFT_ERROR) => {
            ModuleReply::Unavailable(text)
        }
        _ => ModuleReply::Rejected(Failure::new(
            STORE_ERROR,
            anyhow::Error::msg(format_error_body(text)),
        )),
    }
}

/// Logins and parameters are refused with a document.
fn format_error_body(text: String) -> String {
    let Ok(document) = serde_json::from_str::<ErrorBody>(&text) else {
        return text;
    };
    let store_error = SdkError::Store {
        status: 0,
        code: document.error_code,
        message: document.message,
        cause: document.cause,
        index: document.index,
    };
    store_error.to_string()
}

impl ModuleReply {
    /// For who gives a place up: the error is why it stays.
    pub(crate) fn into_release_result(self) -> Result<(), String> {
        match self {
            Self::Done(_) | Self::Gone => Ok(()),
            Self::Unavailable(reason) => Err(reason),
            Self::Rejected(failure) => Err(failure_message(failure)),
        }
    }
}

impl From<ModuleReply> for Renewal {
    fn from(reply: ModuleReply) -> Self {
        match reply {
            ModuleReply::Done(_) => Self::Done,
            ModuleReply::Gone => Self::Gone,
            ModuleReply::Unavailable(reason) => Self::Failed(reason),
            ModuleReply::Rejected(failure) => Self::Failed(failure_message(failure)),
        }
    }
}

fn failure_message(failure: Failure) -> String {
    failure
        .error
        .map_or_else(String::new, |error| format!("{error:#}"))
}

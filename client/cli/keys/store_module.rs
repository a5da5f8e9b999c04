//! The lock and leader modules of a store, `/mod/v2/…`: each answers with a line of text. etcd had them up to version 0.4.

use std::time::Duration;

use berth_sdk::{Answer, EtcdClient, Failures, Method, SdkError, StatusCode};
use berth_wire::etcd::ErrorBody;

use crate::boot_time::BootTime;
use crate::exit::{self, Failure, STORE_REFUSES};
use crate::lease::{Lease, Renewal};
use crate::terminal::report;
use berth_discovery::error_codes::{KEY_NOT_FOUND, LEAST_OF_RAFT};
use berth_discovery::follow::Patience;

/// Longest wait in a queue: a module answers only when the turn has come. After it the same place is asked for again.
const LONGEST_QUEUE: Duration = Duration::from_secs(7 * 24 * 3600);

/// After a failure another member is asked at once, unless the last failure is younger than this.
const AT_ONCE_AGAIN: Duration = Duration::from_secs(1);

/// What holds while the store is away.
pub(crate) const MEANWHILE: &str = "waiting";

/// What a module says when a limit on the wait has passed. The place in the queue is gone then.
const NOT_FREE: &str = "the lock was not free in time";

/// What a module said.
pub(crate) enum Reply {
    Done(String),
    /// It does not know the place in the queue, or no longer.
    Gone,
    /// It could not be asked, for this reason.
    Away(String),
    Refused(Failure),
}

/// Asks a module for something.
pub(crate) async fn ask(client: &EtcdClient, method: Method, path: &str) -> Reply {
    match client.request(method, path).await {
        Ok(answer) => understand(&answer),
        Err(failures) => away(failures),
    }
}

/// Waits in a queue until the turn has come; gives the index of the place, and since when it is held for `ttl` seconds. `request` has
/// the name of the place in it, so that asking again is no second place.
pub(crate) async fn turn(
    client: &EtcdClient,
    method: Method,
    request: &str,
    ttl: u64,
) -> Result<(String, Lease), Failure> {
    let patient = client.clone().with_limit(LONGEST_QUEUE);
    let mut patience = Patience::saying(report);
    let mut last_failure: Option<BootTime> = None;
    loop {
        let sent = BootTime::now();
        match ask(&patient, method.clone(), request).await {
            Reply::Done(index) => {
                patience.answered();
                let lease = Lease::new(ttl, sent);
                // It is held from some moment of the wait on. After a long one the next request is answered at once, and renews it.
                if lease.is_fresh() {
                    return Ok((index, lease));
                }
            }
            Reply::Gone => {}
            Reply::Away(why) => {
                let now = BootTime::now();
                let last = last_failure.replace(now);
                if last.is_some_and(|last| now < last + AT_ONCE_AGAIN) {
                    patience.wait_because(MEANWHILE, &why).await;
                    // Says when the store is back: the turn may come much later.
                    has_module(client, request, &mut patience).await;
                }
            }
            Reply::Refused(failure) => return Err(failure),
        }
    }
}

/// Whether the store has the module of a path. Waits until the store is there.
pub(crate) async fn has_module(client: &EtcdClient, path: &str, patience: &mut Patience) -> bool {
    loop {
        let reply = match client.request(Method::GET, path).await {
            Ok(answer) if answer.status == StatusCode::NOT_FOUND => {
                patience.answered();
                return false;
            }
            Ok(answer) => understand(&answer),
            Err(failures) => away(failures),
        };
        match reply {
            Reply::Away(why) => patience.wait_because(MEANWHILE, &why).await,
            // Who may not read a queue may still stand in it, and gets the refusal there.
            Reply::Done(_) | Reply::Gone | Reply::Refused(_) => {
                patience.answered();
                return true;
            }
        }
    }
}

fn away(failures: Failures) -> Reply {
    let may_pass = failures.may_pass();
    let error = failures.into_error();
    if may_pass {
        Reply::Away(error.chain())
    } else {
        Reply::Refused(exit::keys(error))
    }
}

fn understand(answer: &Answer) -> Reply {
    let text = answer.text().trim().to_owned();
    if answer.status.is_success() {
        return Reply::Done(text);
    }
    // As the store writes its refusals: the number comes first.
    let number = text.split_once(':').and_then(|(number, _)| number.parse().ok());
    match number {
        Some(KEY_NOT_FOUND) => Reply::Gone,
        None if text == NOT_FREE => Reply::Gone,
        _ if answer.status.is_server_error() && number.is_none_or(|number| number >= LEAST_OF_RAFT) => {
            Reply::Away(text)
        }
        _ => Reply::Refused(Failure::new(STORE_REFUSES, anyhow::Error::msg(readable(text)))),
    }
}

/// Logins and parameters are refused with a document.
fn readable(text: String) -> String {
    let Ok(document) = serde_json::from_str::<ErrorBody>(&text) else {
        return text;
    };
    let refusal = SdkError::Store {
        status: 0,
        code: document.error_code,
        message: document.message,
        cause: document.cause,
        index: document.index,
    };
    refusal.to_string()
}

impl Reply {
    /// For who gives a place up: the error is why it stays.
    pub(crate) fn left(self) -> Result<(), String> {
        match self {
            Self::Done(_) | Self::Gone => Ok(()),
            Self::Away(why) => Err(why),
            Self::Refused(failure) => Err(said(failure)),
        }
    }
}

impl From<Reply> for Renewal {
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Done(_) => Self::Done,
            Reply::Gone => Self::Gone,
            Reply::Away(why) => Self::Failed(why),
            Reply::Refused(failure) => Self::Failed(said(failure)),
        }
    }
}

fn said(failure: Failure) -> String {
    failure
        .error
        .map_or_else(String::new, |error| format!("{error:#}"))
}

//! Delivers notifications to the configured command and webhook URL, with a limited number of retries.

use std::time::Duration;

use berth_sdk::{Call, Method, Transport};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::NotificationBatch;
use crate::args::{HookUrl, NotifyArgs};
use crate::plumbing::shell;
use crate::plumbing::terminal::print_diagnostic;

/// Maximum delivery attempts per payload.
const MAX_ATTEMPTS: u32 = 5;

/// Initial retry delay. It doubles each time, for a total backoff of 15 s.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

/// Timeout of one delivery attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// A destination for notifications.
enum NotificationTarget {
    Command(String),
    Url(HookUrl),
}

/// Sends queued notifications to the command and webhook, in order, until the channel closes. After a failed
/// delivery, the next notification to that destination says how many events it missed.
pub(super) async fn deliver(args: NotifyArgs, mut queue: mpsc::Receiver<NotificationBatch>) {
    let command = args.command.map(NotificationTarget::Command);
    let receivers = command.into_iter().chain(args.url.map(NotificationTarget::Url));
    let mut receivers: Vec<(NotificationTarget, usize)> = receivers.map(|receiver| (receiver, 0)).collect();
    while let Some(batch) = queue.recv().await {
        for (receiver, lost) in &mut receivers {
            match receiver.send_with_retries(&batch.to_json_payload(*lost)).await {
                Ok(()) => *lost = 0,
                Err(why) => {
                    *lost += batch.count();
                    print_diagnostic(format!("notification dropped after {MAX_ATTEMPTS} attempts: {why}"));
                }
            }
        }
    }
}

impl NotificationTarget {
    /// Sends a notification with retries, and returns the last error if all attempts fail.
    async fn send_with_retries(&self, document: &str) -> Result<(), String> {
        let mut backoff = INITIAL_BACKOFF;
        for _ in 1..MAX_ATTEMPTS {
            if self.try_once(document).await.is_ok() {
                return Ok(());
            }
            sleep(backoff).await;
            backoff *= 2;
        }
        self.try_once(document).await
    }

    async fn try_once(&self, document: &str) -> Result<(), String> {
        let url = match self {
            Self::Command(line) => {
                return shell::run_captured(line, document.as_bytes().to_vec(), ATTEMPT_TIMEOUT).await;
            }
            Self::Url(url) => url,
        };
        let call = Call::new(Method::POST, url.path.clone()).body("application/json", document.to_owned());
        let transport = Transport::new(url.server.clone());
        let response = timeout(ATTEMPT_TIMEOUT, transport.send(call)).await;
        let response = response.map_err(|_| format!("{} did not respond within {ATTEMPT_TIMEOUT:?}", url.server))?;
        let status = response.map_err(|error| error.chain())?.status;
        if status.is_success() {
            Ok(())
        } else {
            Err(format!("{} responded with status {status}", url.server))
        }
    }
}

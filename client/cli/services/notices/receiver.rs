//! Hands notices to the command and the URL that were named, with a bound on the tries.

use std::time::Duration;

use berth_sdk::{Call, Method, Transport};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::News;
use crate::args::{HookUrl, NotifyArgs};
use crate::shell;
use crate::terminal::report;

/// How often a document is tried.
const TRIES: u32 = 5;

/// First pause after a failure; it doubles each time, so that all tries take 15 s and the time of the receiver.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// Longest time of one try.
const LONGEST_TRY: Duration = Duration::from_secs(10);

/// Who is told.
enum Receiver {
    Command(String),
    Url(HookUrl),
}

/// Hands on one document after the other, until there are no more senders. A receiver that is back hears how many notices it has
/// missed.
pub(super) async fn deliver(args: NotifyArgs, mut waiting: mpsc::Receiver<News>) {
    let command = args.command.map(Receiver::Command);
    let receivers = command.into_iter().chain(args.url.map(Receiver::Url));
    let mut receivers: Vec<(Receiver, usize)> = receivers.map(|receiver| (receiver, 0)).collect();
    while let Some(news) = waiting.recv().await {
        for (receiver, lost) in &mut receivers {
            match receiver.tell(&news.document(*lost)).await {
                Ok(()) => *lost = 0,
                Err(why) => {
                    *lost += news.count();
                    report(&format!("a notice is lost after {TRIES} tries: {why}"));
                }
            }
        }
    }
}

impl Receiver {
    /// Tries several times; the error is the last one.
    async fn tell(&self, document: &str) -> Result<(), String> {
        let mut pause = FIRST_PAUSE;
        for _ in 1..TRIES {
            if self.try_once(document).await.is_ok() {
                return Ok(());
            }
            sleep(pause).await;
            pause *= 2;
        }
        self.try_once(document).await
    }

    async fn try_once(&self, document: &str) -> Result<(), String> {
        let url = match self {
            Self::Command(line) => return shell::ask(line, document.as_bytes().to_vec(), LONGEST_TRY).await,
            Self::Url(url) => url,
        };
        let call = Call::new(Method::POST, url.path.clone()).body("application/json", document.to_owned());
        let transport = Transport::new(url.server.clone());
        let answer = timeout(LONGEST_TRY, transport.send(call)).await;
        let answer = answer.map_err(|_| format!("{} did not answer within {LONGEST_TRY:?}", url.server))?;
        let status = answer.map_err(|error| error.chain())?.status;
        if status.is_success() {
            Ok(())
        } else {
            Err(format!("{} answered with status {status}", url.server))
        }
    }
}

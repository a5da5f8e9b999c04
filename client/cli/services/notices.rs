//! `berth notify`: tells a command or a URL when instances of services have gone, and when the store has lost its majority.

mod departures;
mod receiver;

use std::time::Duration;

use berth_sdk::EtcdClient;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::args::NotifyArgs;
use crate::exit::Outcome;
use crate::keys::kv::Session;
use crate::terminal::{StopSignals, report};
use berth_discovery::announce::{CHANGES, services_directory};
use berth_discovery::follow::{Follower, Wait};
use berth_discovery::places::DOCUMENTS;
use berth_discovery::services::ask_majority;
use departures::{Departure, LastLook};

/// What goes together is told together: a host with all its instances, say.
const WAIT: Wait = Wait {
    quiet: Duration::from_secs(1),
    longest: Duration::from_secs(3),
};

/// Most notices of one document; it says how many there are beyond them.
const MOST_NOTICES: usize = 100;

/// Most documents that wait for a receiver that does not answer. What happens then is told in the next one.
const MOST_WAITING: usize = 16;

/// How long a receiver has after the command was told to end, so that what has happened is told. A second signal ends it at once.
const LAST_NOTICES: Duration = Duration::from_secs(8);

/// Time between two questions that only a majority of the store can answer.
const BETWEEN_QUESTIONS: Duration = Duration::from_secs(1);

/// Longest wait for such an answer.
const LONGEST_ANSWER: Duration = Duration::from_secs(3);

/// Without an answer for so long the majority is lost. The election of a new leader takes less.
const LOST_AFTER: Duration = Duration::from_secs(5);

/// One thing that has happened.
#[derive(Debug, Serialize)]
struct Notice<'a> {
    time: String,
    #[serde(flatten)]
    what: &'a What,
}

#[derive(Debug, Serialize)]
#[serde(tag = "what", rename_all = "lowercase")]
enum What {
    Instance(Departure),
    Store { reason: String },
}

/// What a receiver gets. Chat programs show the text.
#[derive(Debug, Serialize)]
struct Document<'a> {
    text: String,
    notices: Vec<Notice<'a>>,
    /// Those that happened as well.
    #[serde(skip_serializing_if = "is_none")]
    more: usize,
    /// Those before them that nobody took.
    #[serde(skip_serializing_if = "is_none")]
    lost: usize,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde wants")]
fn is_none(count: &usize) -> bool {
    *count == 0
}

/// What is told in one document.
#[derive(Debug, Default)]
struct News {
    first: Vec<What>,
    more: usize,
}

pub(crate) async fn run(session: &Session, args: NotifyArgs) -> Outcome {
    let mut end = StopSignals::new()?;
    let directory = services_directory(&args.prefix);
    let below = |name: &str| format!("{directory}/{name}");
    let directories = vec![directory.clone(), below(DOCUMENTS), below(CHANGES)];
    let mut follower = Follower::new(session.client(), directories, WAIT).saying(report);
    let mut known = LastLook::new(&directory, args.service.clone());
    let (sender, waiting) = mpsc::channel(MOST_WAITING);
    let mut receiver = tokio::spawn(receiver::deliver(args, waiting));
    let mut majority = Majority::new(session.client(), below("_majority"));
    let first = tokio::select! {
        change = follower.next() => change.map_err(|failures| session.failed(failures, false))?,
        _ = end.next() => return Ok(0),
    };
    known.update(first);
    report(&format!("{} services are followed", known.count()));
    let mut news = News::default();
    loop {
        tokio::select! {
            change = follower.next() => {
                let change = change.map_err(|failures| session.failed(failures, false))?;
                known.update(change).into_iter().for_each(|gone| news.add(What::Instance(gone)));
            }
            reason = majority.lost() => news.add(What::Store { reason }),
            Ok(room) = sender.reserve(), if !news.first.is_empty() => room.send(std::mem::take(&mut news)),
            _ = end.next() => break,
        }
    }
    let last = async {
        if !news.first.is_empty() {
            // Without a receiver that is seen below.
            drop(sender.send(news).await);
        }
        drop(sender);
        (&mut receiver).await
    };
    let told = tokio::select! {
        told = timeout(LAST_NOTICES, last) => told.is_ok(),
        _ = end.next() => false,
    };
    if !told {
        receiver.abort();
        report("notices are lost: the receiver has not taken them");
    }
    Ok(0)
}

impl News {
    fn add(&mut self, what: What) {
        if self.first.len() < MOST_NOTICES {
            self.first.push(what);
        } else {
            self.more += 1;
        }
    }

    fn count(&self) -> usize {
        self.first.len() + self.more
    }

    /// For a receiver that did not take so many notices before.
    fn document(&self, lost: usize) -> String {
        let now = OffsetDateTime::now_utc();
        let now = now.replace_nanosecond(0).unwrap_or(now);
        let time = now.format(&Rfc3339).unwrap_or_default();
        let mut lines: Vec<String> = self.first.iter().map(What::text).collect();
        if self.more > 0 {
            lines.push(format!("and {} more", self.more));
        }
        if lost > 0 {
            lines.push(format!("{lost} earlier notices were lost: nobody took them"));
        }
        let notices = self.first.iter().map(|what| Notice {
            time: time.clone(),
            what,
        });
        let document = Document {
            text: lines.join("\n"),
            notices: notices.collect(),
            more: self.more,
            lost,
        };
        // Texts and numbers only: always a document.
        serde_json::to_string(&document).unwrap_or_default()
    }
}

impl What {
    fn text(&self) -> String {
        match self {
            Self::Store { reason } => format!("the store has no majority: {reason}"),
            Self::Instance(gone) => {
                let services = gone
                    .services
                    .iter()
                    .map(|(name, left)| format!("{name} ({left} left)"));
                let services: Vec<String> = services.collect();
                let addresses: Vec<&str> = gone.addresses.iter().map(String::as_str).collect();
                let name = if gone.name.is_empty() { "" } else { " " };
                format!(
                    "{}: {}{name}{} is gone: {}",
                    services.join(", "),
                    gone.name,
                    addresses.join(" "),
                    gone.reason
                )
            }
        }
    }
}

/// Asks what only a majority of the store can answer.
struct Majority {
    store: EtcdClient,
    /// A key that need not be there.
    key: String,
    answered: Instant,
    is_told: bool,
}

impl Majority {
    fn new(store: &EtcdClient, key: String) -> Self {
        Self {
            store: store.clone().with_limit(LONGEST_ANSWER),
            key,
            answered: Instant::now(),
            is_told: false,
        }
    }

    /// Returns when the majority is lost, once for each time, with the reason.
    async fn lost(&mut self) -> String {
        loop {
            match ask_majority(&self.store, &self.key).await {
                Ok(()) => (self.answered, self.is_told) = (Instant::now(), false),
                Err(error) if self.answered.elapsed() >= LOST_AFTER && !self.is_told => {
                    self.is_told = true;
                    return error.chain();
                }
                Err(_) => {}
            }
            sleep(BETWEEN_QUESTIONS).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_are_one_document() {
        let gone = |at: usize| {
            What::Instance(Departure {
                services: [("web".to_owned(), 1)].into(),
                addresses: [format!("10.0.0.2:{at}")].into(),
                reason: "unhealthy".to_owned(),
                ..Departure::default()
            })
        };
        let told = |count: usize, lost: usize| {
            let mut news = News::default();
            (0..count).for_each(|at| news.add(gone(80 + at)));
            assert_eq!(news.count(), count);
            serde_json::from_str::<serde_json::Value>(&news.document(lost)).expect("a document")
        };
        let one = told(1, 0);
        assert_eq!(one["text"], "web (1 left): 10.0.0.2:80 is gone: unhealthy");
        assert_eq!(one["notices"][0]["what"], "instance");
        assert_eq!(one["notices"][0]["services"]["web"], 1);
        assert_eq!(
            (&one["more"], &one["lost"]),
            (&serde_json::Value::Null, &serde_json::Value::Null)
        );
        let many = told(120, 0);
        assert_eq!(many["more"], 20);
        assert_eq!(many["notices"].as_array().map(Vec::len), Some(MOST_NOTICES));
        assert!(
            many["text"]
                .as_str()
                .is_some_and(|text| text.ends_with("and 20 more"))
        );
        let late = told(1, 3);
        assert_eq!(late["lost"], 3);
        let text = late["text"].as_str().expect("a text");
        assert!(text.ends_with("\n3 earlier notices were lost: nobody took them"));
    }
}

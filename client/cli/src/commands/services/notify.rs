//! `berth notify`: runs a command or calls a webhook when problems begin and end, instances disappear, or the store
//! fails.

mod backups;
mod departures;
mod outages;
mod planned;
pub(crate) mod problems;
mod receiver;
mod reports;
mod routes;

use std::time::Duration;

use berth_sdk::EtcdClient;
use berth_wire::alerts::{Alert, AlertEntry, AlertEvent};
use berth_wire::backups::report::Problem;
use berth_wire::clock::Timestamp;
use berth_wire::message::printable;
use berth_wire::problems::SubjectKind;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::args::{GlobalFlags, NotifyArgs};
use crate::commands::keys::kv::StoreSession;
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::Outcome;
use crate::plumbing::terminal::{StopSignals, log_store_problem, print_diagnostic};
use backups::BackupTracker;
use berth_services::announce::{CHANGE_LOG_SUBDIR, services_directory};
use berth_services::endpoints::INSTANCES_DIR;
use berth_services::follow::{Debounce, DirectorySnapshot, DirectoryWatcher};
use departures::{LostInstance, LostInstanceTracker};
use outages::Outage;
use planned::Replacements;
use problems::ProblemTracker;
use reports::Reports;
use routes::{RouteProblem, RouteTracker};

/// Debounce settings that combine related changes, such as all service instances lost with one host, into one
/// notification.
const DEBOUNCE: Debounce = Debounce {
    quiet: Duration::from_secs(1),
    max_delay: Duration::from_secs(3),
};

/// Maximum number of events listed in one notification; for any more, only a count is sent.
const MAX_EVENTS_PER_NOTIFICATION: usize = 100;

/// Maximum number of notifications queued for an unresponsive webhook or command. Later events accumulate in
/// the next notification.
const MAX_QUEUED_BATCHES: usize = 16;

/// Time allowed at shutdown to deliver pending notifications. A second signal exits immediately.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(8);

/// One timestamped event in a notification.
#[derive(Debug, Serialize)]
struct TimestampedEvent<'a> {
    time: String,
    #[serde(flatten)]
    what: &'a NotificationEvent,
}

#[derive(Debug, Serialize)]
#[serde(tag = "what", rename_all = "lowercase")]
enum NotificationEvent {
    Instance(LostInstance),
    Store(Outage),
    Problem(Box<AlertEntry>),
    Backup(Problem),
    Https(RouteProblem),
}

/// The JSON payload sent to a receiver. Chat webhooks display `text`.
#[derive(Debug, Serialize)]
struct NotifyPayload<'a> {
    text: String,
    notices: Vec<TimestampedEvent<'a>>,
    /// Number of events omitted because this notification already lists the maximum.
    #[serde(skip_serializing_if = "is_zero")]
    more: usize,
    /// Number of earlier notifications that could not be delivered.
    #[serde(skip_serializing_if = "is_zero")]
    lost: usize,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde wants")]
fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// A batch of events that are sent together in one notification.
#[derive(Debug, Default)]
struct NotificationBatch {
    events: Vec<NotificationEvent>,
    /// How many events were omitted because the batch was full.
    more: usize,
}

/// Turns the polled reports into events.
#[derive(Debug)]
struct ReportTrackers {
    problems: ProblemTracker,
    backups: BackupTracker,
    routes: RouteTracker,
}

impl ReportTrackers {
    fn new(service_filter: &[String]) -> Self {
        Self {
            problems: ProblemTracker::new(service_filter.to_vec()),
            backups: BackupTracker::default(),
            routes: RouteTracker::new(service_filter.to_vec()),
        }
    }

    fn update(&mut self, reports: Reports) -> Vec<NotificationEvent> {
        if let Some(list) = &reports.problems {
            self.routes.record_list(list);
        }
        let routes = reports.routes.map(|report| self.routes.update(report));
        let backups = reports.backups.map(|report| self.backups.update(report.problems));
        let entries = reports
            .problems
            .map(|list| self.problems.update(&list, now_unix_seconds()));

        let is_news = |entry: &AlertEntry| {
            let subject = &entry.problem.subject;
            entry.event == AlertEvent::Ended || subject.kind != SubjectKind::Route || !self.routes.covers(&subject.name)
        };
        let entries = entries.into_iter().flatten().filter(is_news);
        let mut events = Vec::from_iter(entries.map(Box::new).map(NotificationEvent::Problem));
        events.extend(backups.into_iter().flatten().map(NotificationEvent::Backup));
        events.extend(routes.into_iter().flatten().map(NotificationEvent::Https));
        events
    }
}

/// Chooses the lost instances to report.
struct Losses<'a> {
    global: &'a GlobalFlags,
    store: &'a EtcdClient,
    tracker: LostInstanceTracker,
    replacements: Replacements,
}

impl Losses<'_> {
    /// Takes a snapshot of the registry, and returns the losses to report at once.
    async fn update(&mut self, change: DirectorySnapshot) -> Vec<LostInstance> {
        let mut lost = self.tracker.update(change);
        if lost.iter().any(LostInstance::is_task) {
            let plans = reports::fetch_plans(self.global, self.store).await;
            lost = self.replacements.admit(lost, &plans, now_unix_seconds());
        }
        if !self.replacements.is_empty() {
            self.replacements.forget_replaced(&self.tracker.registrations());
        }
        lost
    }

    /// Returns the earlier losses whose place nothing has taken.
    async fn review(&mut self, problems: &ProblemTracker) -> Vec<LostInstance> {
        if self.replacements.is_empty() {
            return Vec::new();
        }

        let plans = reports::fetch_plans(self.global, self.store).await;
        let has_problem = |service: &str| problems.has_reported_trouble_of(service);
        self.replacements
            .review(&plans, &self.tracker.registrations(), &has_problem, now_unix_seconds())
    }
}

/// Collects events and hands them to the delivery task until a signal arrives, then delivers those that are left.
pub(crate) async fn run(global: &GlobalFlags, session: &StoreSession, args: NotifyArgs) -> Outcome {
    let mut stop_signals = StopSignals::new()?;
    let directory = services_directory(&args.prefix);
    let below = |name: &str| format!("{directory}/{name}");
    let directories = vec![directory.clone(), below(INSTANCES_DIR), below(CHANGE_LOG_SUBDIR)];
    let mut follower = DirectoryWatcher::new(session.client(), directories, DEBOUNCE).with_logger(log_store_problem);
    let mut losses = Losses {
        global,
        store: session.client(),
        tracker: LostInstanceTracker::new(&directory, args.service.clone()),
        replacements: Replacements::default(),
    };
    let mut trackers = ReportTrackers::new(&args.service);

    let (sender, queue) = mpsc::channel(MAX_QUEUED_BATCHES);
    let mut delivery = berth_futures::spawn(receiver::deliver(args, queue));

    // The first snapshot is only the baseline: it reports no losses.
    let first = tokio::select! {
        change = follower.next() => change.map_err(|failures| session.request_failure(failures, false))?,
        _ = stop_signals.next() => return Ok(0),
    };
    losses.tracker.update(first);
    print_diagnostic(format!("{} services are followed", losses.tracker.service_count()));

    let (outage_sender, mut outages) = mpsc::channel(1);
    berth_futures::spawn(outages::watch(
        session.client().clone(),
        below("_majority"),
        outage_sender,
    ));
    let (report_sender, mut reports) = mpsc::channel(1);
    berth_futures::spawn(reports::watch(session.client().clone(), report_sender));

    let mut batch = NotificationBatch::default();
    loop {
        tokio::select! {
            change = follower.next() => {
                let change = change.map_err(|failures| session.request_failure(failures, false))?;
                for gone in losses.update(change).await {
                    trackers.routes.record_loss(&gone.services);
                    batch.add(NotificationEvent::Instance(gone));
                }
            }
            Some(outage) = outages.recv() => batch.add(NotificationEvent::Store(outage)),
            Some(reports) = reports.recv() => {
                trackers.update(reports).into_iter().for_each(|event| batch.add(event));
                for gone in losses.review(&trackers.problems).await {
                    batch.add(NotificationEvent::Instance(gone));
                }
            }
            Ok(permit) = sender.reserve(), if !batch.events.is_empty() => permit.send(std::mem::take(&mut batch)),
            _ = stop_signals.next() => break,
        }
    }

    let flush = async {
        if !batch.events.is_empty() {
            // Ignore a send error: it means that the notification delivery task has exited, which is handled below.
            drop(sender.send(batch).await);
        }
        // The delivery task ends once its queue is closed and empty.
        drop(sender);
        (&mut delivery).await
    };
    let delivered = tokio::select! {
        delivered = timeout(SHUTDOWN_FLUSH_TIMEOUT, flush) => delivered.is_ok(),
        _ = stop_signals.next() => false,
    };
    if !delivered {
        delivery.abort();
        print_diagnostic("notices are lost: the receiver did not accept them");
    }
    Ok(0)
}

impl NotificationBatch {
    fn add(&mut self, event: NotificationEvent) {
        if self.events.len() < MAX_EVENTS_PER_NOTIFICATION {
            self.events.push(event);
        } else {
            self.more += 1;
        }
    }

    fn count(&self) -> usize {
        self.events.len() + self.more
    }

    /// Builds the notification's JSON payload. `lost` is the number of earlier events that could not be
    /// delivered to this webhook or command.
    fn to_json_payload(&self, lost: usize) -> String {
        let time = format!("{:.0}", Timestamp::now());
        let mut lines: Vec<String> = self.events.iter().map(NotificationEvent::summary_text).collect();
        if self.more > 0 {
            lines.push(format!("and {} more", self.more));
        }
        if lost > 0 {
            lines.push(format!("{lost} earlier notices were lost: nobody took them"));
        }
        let notices = self.events.iter().map(|what| TimestampedEvent {
            time: time.clone(),
            what,
        });
        let document = NotifyPayload {
            text: lines.join("\n"),
            notices: notices.collect(),
            more: self.more,
            lost,
        };
        // Serializing strings and numbers cannot fail.
        serde_json::to_string(&document).unwrap_or_default()
    }
}

impl NotificationEvent {
    /// What a chat shows. Scripts match names in it, so only the text of a problem has look-alike characters.
    fn summary_text(&self) -> String {
        match self {
            Self::Store(Outage { reason, is_reachable }) => {
                let state = if *is_reachable {
                    "has no majority"
                } else {
                    "cannot be reached"
                };
                format!("the store {state}: {reason}")
            }
            Self::Problem(entry) => Alert {
                problems: vec![AlertEntry::clone(entry)],
                ..Alert::default()
            }
            .text(),
            Self::Backup(problem) => problem.message(),
            Self::Https(problem) => printable(&problem.text),
            Self::Instance(gone) => describe_loss(gone),
        }
    }
}

fn describe_loss(gone: &LostInstance) -> String {
    let services = gone.services.iter().map(|(name, left)| format!("{name} ({left} left)"));
    let services = Vec::from_iter(services).join(", ");
    let name = Some(&gone.name).filter(|name| !name.is_empty());
    let instance = Vec::from_iter(name.into_iter().chain(&gone.addresses).map(String::as_str)).join(" ");
    format!("{services}: {instance} is gone: {}", gone.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_loss_has_names_as_they_are() {
        let gone = NotificationEvent::Instance(LostInstance {
            services: [("my.app".to_owned(), 0)].into(),
            name: "my.app.1.a1".to_owned(),
            addresses: ["a.example:80".to_owned()].into(),
            reason: "GET /health <failed>".to_owned(),
            ..LostInstance::default()
        });
        assert_eq!(
            gone.summary_text(),
            "my.app (0 left): my.app.1.a1 a.example:80 is gone: GET /health <failed>"
        );
    }

    #[test]
    fn batches_notices_into_one_payload() {
        let gone = |at: usize| {
            NotificationEvent::Instance(LostInstance {
                services: [("web".to_owned(), 1)].into(),
                addresses: [format!("10.0.0.2:{at}")].into(),
                reason: "unhealthy".to_owned(),
                ..LostInstance::default()
            })
        };
        let payload = |count: usize, lost: usize| {
            let mut batch = NotificationBatch::default();
            (0..count).for_each(|at| batch.add(gone(80 + at)));
            assert_eq!(batch.count(), count);
            serde_json::from_str::<serde_json::Value>(&batch.to_json_payload(lost)).expect("a document")
        };
        let one = payload(1, 0);
        assert_eq!(one["text"], "web (1 left): 10.0.0.2:80 is gone: unhealthy");
        assert_eq!(one["notices"][0]["what"], "instance");
        assert_eq!(one["notices"][0]["services"]["web"], 1);
        assert_eq!(
            (&one["more"], &one["lost"]),
            (&serde_json::Value::Null, &serde_json::Value::Null)
        );
        let many = payload(120, 0);
        assert_eq!(many["more"], 20);
        assert_eq!(
            many["notices"].as_array().map(Vec::len),
            Some(MAX_EVENTS_PER_NOTIFICATION)
        );
        assert!(many["text"].as_str().is_some_and(|text| text.ends_with("and 20 more")));
        let late = payload(1, 3);
        assert_eq!(late["lost"], 3);
        let text = late["text"].as_str().expect("a text");
        assert!(text.ends_with("\n3 earlier notices were lost: nobody took them"));
    }
}

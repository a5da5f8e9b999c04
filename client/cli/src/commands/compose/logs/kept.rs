//! Reads the logs that a cluster keeps of a stack's tasks whose containers are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_compose::stack::StackStatus;
use berth_futures::boxed;
use berth_sdk::log_merge::{LogMerge, LogSink};
use berth_sdk::{EngineClient, LogsOptions};
use berth_wire::clock::parse_moment;
use berth_wire::logs::{KeptEntry, KeptFilter, KeptLine};
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use tokio::task::JoinSet;

use super::{LogEvent, LogSource, Prefixes, format_line};
use crate::args::ComposeLogsArgs;
use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::print_warning;

/// The kept logs that a command asks for.
pub(super) struct KeptLogs {
    client: EngineClient,
    /// The services' IDs, by their name in the Compose files.
    services: BTreeMap<String, String>,
    filter: KeptFilter,
    index: Option<u32>,
    has_timestamps: bool,
}

impl KeptLogs {
    /// `None` without `--since`, and for a project that is no stack.
    pub(super) fn select(
        client: &EngineClient,
        stack: &StackStatus,
        args: &ComposeLogsArgs,
        options: &LogsOptions,
    ) -> Option<Self> {
        let filter = KeptFilter {
            since: parse_moment(options.since.as_deref()?)?,
            until: options
                .until
                .as_deref()
                .and_then(parse_moment)
                .filter(|time| *time != 0),
            tail: options.tail,
            task: None,
        };
        let services = stack
            .services()
            .map(|service| (service.compose_name().to_owned(), service.id.clone()));
        let services = services.filter(|(name, _)| args.services.is_empty() || args.services.contains(name));

        (stack.exists() && filter.tail != Some(0)).then(|| Self {
            client: client.clone(),
            services: services.collect_map(),
            filter,
            index: args.index,
            has_timestamps: options.timestamps,
        })
    }

    /// Prepares to read all tasks but those of `sources`.
    pub(super) fn reader(self: Arc<Self>, sources: &[LogSource], prefixes: Prefixes) -> Reader {
        Reader {
            logs: self,
            read_tasks: Arc::new(sources.iter().filter_map(|source| source.task.clone()).collect()),
            prefixes,
        }
    }

    /// Reads the log of one task. Returns false if the cluster keeps none.
    pub(super) async fn read_task(
        &self,
        service: &str,
        task: &str,
        prefix: &str,
        sink: &LogSink<LogEvent>,
    ) -> Result<bool, Failure> {
        let filter = KeptFilter {
            task: Some(task.to_owned()),
            ..self.filter.clone()
        };
        self.read(service, &filter, |_| Some(prefix.to_owned()), sink).await
    }

    /// Sends the lines for which `prefix_of` has a prefix, and prints what is missing. Returns false if the service is
    /// gone.
    async fn read(
        &self,
        service: &str,
        filter: &KeptFilter,
        prefix_of: impl Fn(&KeptLine) -> Option<String>,
        sink: &LogSink<LogEvent>,
    ) -> Result<bool, Failure> {
        let Some(id) = self.services.get(service) else {
            return Ok(false);
        };
        let mut entries = match self.client.kept_logs(id, filter).await {
            Err(error) if error.engine_status() == Some(404) => return Ok(false),
            entries => entries?,
        };

        sink.mark_open().await;
        while let Some(entry) = entries.next_line().await? {
            match berth_wire::json::from_str(&entry)? {
                KeptEntry::Line(line) => {
                    if let Some(prefix) = prefix_of(&line) {
                        let time = self.has_timestamps.then_some(line.time);
                        sink.send(line.time, format_line(&prefix, time, &line.text)).await;
                    }
                }
                KeptEntry::Notice { text, .. } => print_warning(format!("service {service}: {text}")),
            }
        }
        Ok(true)
    }
}

/// Reads the kept logs beside those of the containers.
pub(super) struct Reader {
    logs: Arc<KeptLogs>,
    /// The tasks whose containers are read. One that is removed meanwhile is also among the kept.
    read_tasks: Arc<BTreeSet<String>>,
    prefixes: Prefixes,
}

impl Reader {
    /// Adds each service to the merge. An error is printed, and like the loss of a task's host fails no command.
    pub(super) fn start(self, merge: &mut LogMerge<LogEvent>, readers: &mut JoinSet<bool>) {
        for (number, service) in self.logs.services.keys().cloned().enumerate() {
            let (logs, read_tasks, prefixes) = (Arc::clone(&self.logs), Arc::clone(&self.read_tasks), self.prefixes);
            let sink = merge.add(None);
            readers.spawn(boxed(async move {
                let prefix_of = |line: &KeptLine| {
                    let is_selected = logs.index.is_none_or(|index| index == line.replica);
                    let name = format!("{service}-{}", line.replica);
                    (is_selected && !read_tasks.contains(&line.task)).then(|| prefixes.of(&name, number))
                };
                if let Err(Failure { error: Some(error), .. }) =
                    logs.read(&service, &logs.filter, prefix_of, &sink).await
                {
                    print_warning(message!(
                        "service {service}: cannot read the logs of its ended tasks: {}",
                        crate::plumbing::exit::error_message(&error)
                    ));
                }
                true
            }));
        }
    }
}

//! Prints service logs, prefixing each line with its container's name.

mod kept;
mod lines;

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use berth_compose::stack::is_task;
use berth_compose::{ExistingResources, has_unknown_state, replica_number, service_name_of};
use berth_futures::boxed;
use berth_sdk::log_merge::{LogMerge, LogSink};
use berth_sdk::{EngineClient, LogsOptions, SdkError};
use berth_wire::clock;
use berth_wire::docker::ContainerSummary;
use berth_wire::logs::rotation_notice;
use berth_wire::message::printable;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::ProjectContext;
use super::state::{list_containers, stack_status};
use crate::args::ComposeLogsArgs;
use crate::commands::docker::containers::operations::{parse_tail, parse_time_flag};
use crate::plumbing::clock::now_unix_nanos;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::progress::ProgressMode;
use crate::plumbing::terminal::{eprint_line, print_raw, write_stderr_raw};
use kept::KeptLogs;
use lines::{Line, LineSplitter};

/// Capacity of the log line queue; readers block when it is full.
const LINE_QUEUE_CAPACITY: usize = 256;

/// Each log takes a connection. Without `--follow`, further containers are merged separately, the oldest first.
const MAX_MERGED_LOGS: usize = 256;

/// How long a host that is missing from the container list gets to respond. Then its logs are reported as missing.
const SILENT_HOST_TIMEOUT: Duration = Duration::from_secs(3);

/// How often all hosts are asked for new tasks to follow. No line is lost in between.
const NEW_TASKS_INTERVAL: Duration = Duration::from_millis(500);

const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// ANSI colour codes for the name prefixes.
const COLOURS: [u8; 6] = [36, 33, 32, 35, 34, 96];

/// Formatting options for log lines.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogStyle {
    pub(super) timestamps: bool,
    pub(super) prefix: bool,
}

/// The service and exit code of an exited container.
#[derive(Debug)]
pub(super) struct ServiceExit {
    pub(super) service: String,
    pub(super) code: i64,
}

/// A message from a container's log reader.
enum LogEvent {
    Line(String),
    Exited(ServiceExit, String),
}

/// Follows the logs of several containers.
pub(super) struct LogFollower {
    events: mpsc::Receiver<LogEvent>,
    readers: JoinSet<Result<(), Failure>>,
}

/// A container to read logs from, with its line prefix.
#[derive(Clone)]
struct LogSource {
    client: EngineClient,
    id: String,
    service: String,
    prefix: String,
    /// The ID of its task, if it is one.
    task: Option<String>,
    /// Has the log if the container is removed before it is read.
    kept: Option<Arc<KeptLogs>>,
    is_running: bool,
    is_host_silent: bool,
    created: i64,
}

/// What a command reads, and how it labels the lines.
pub(super) struct Selection<'a> {
    /// All if empty.
    services: &'a [String],
    index: Option<u32>,
    has_prefix: bool,
    /// The logs of removed tasks, which only `--since` asks for.
    kept: Option<Arc<KeptLogs>>,
}

impl<'a> Selection<'a> {
    /// All containers of these services, and no kept logs.
    pub(super) fn live(services: &'a [String], has_prefix: bool) -> Self {
        Self {
            services,
            index: None,
            has_prefix,
            kept: None,
        }
    }
}

/// `berth compose logs`.
pub(super) async fn logs(context: &ProjectContext, args: &ComposeLogsArgs) -> Outcome {
    let state = context.state(&args.services).await?;
    let options = LogsOptions {
        follow: args.follow,
        timestamps: args.timestamps,
        tail: parse_tail(&args.tail)?,
        since: parse_time_flag("--since", args.since.as_deref())?,
        until: parse_time_flag("--until", args.until.as_deref())?,
        ..LogsOptions::default()
    };
    let selection = Selection {
        services: &args.services,
        index: args.index,
        has_prefix: !args.no_log_prefix,
        kept: KeptLogs::select(&context.client, &state.stack, args, &options).map(Arc::new),
    };

    if state.stack.exists() && args.follow && args.until.is_none() {
        return follow_stack(&context.client, &context.name, selection, options).await;
    }

    let mut containers = [state.plain.containers, state.tasks].concat();
    containers.retain(|container| args.index.is_none_or(|index| replica_number(container) == index));
    let (mut sources, prefixes) = log_sources(&context.client, &containers, &selection);
    sources.sort_by_key(|source| source.created);

    // The kept logs are the oldest, and are read even if no container is left.
    let mut kept = selection.kept.map(|kept| kept.reader(&sources, prefixes));
    let group_size = if args.follow { usize::MAX } else { MAX_MERGED_LOGS };
    let mut groups = sources.chunks(group_size);
    while let Some(group) = groups.next().or(kept.is_some().then_some(&[])) {
        let (sender, mut events) = mpsc::channel(LINE_QUEUE_CAPACITY);
        let mut readers = JoinSet::new();
        read_merged(group.to_vec(), kept.take(), &options, sender, &mut readers);
        while let Some(event) = events.recv().await {
            print_event(event)?;
        }
        let reader_successes = readers.join_all().await;
        if reader_successes.contains(&false) {
            return Ok(FAILED);
        }
    }
    Ok(0)
}

/// Starts to read the logs, merged by time. A reader returns false if the command should fail in the end.
fn read_merged(
    sources: Vec<LogSource>,
    kept: Option<kept::Reader>,
    options: &LogsOptions,
    output: mpsc::Sender<LogEvent>,
    readers: &mut JoinSet<bool>,
) {
    let mut merge = LogMerge::new(output);
    let now = now_unix_nanos();
    if let Some(kept) = kept {
        kept.start(&mut merge, readers);
    }
    for source in sources {
        let is_live = options.follow && source.is_running;
        let sink = merge.add(is_live.then_some(now));
        let options = options.clone();
        // The loss of a task's container or host is part of a stack's normal life.
        readers.spawn(boxed(async move {
            source.read_or_report(&options, &sink).await || source.task.is_some()
        }));
    }
    berth_futures::spawn(merge.run());
}

/// Follows the logs of a stack, including those of tasks that start later, until the stack is removed.
pub(super) async fn follow_stack(
    client: &EngineClient,
    project: &str,
    mut selection: Selection<'_>,
    mut options: LogsOptions,
) -> Outcome {
    let (sender, mut events) = mpsc::channel(LINE_QUEUE_CAPACITY);
    let find_tasks = async move {
        let mut readers = JoinSet::new();
        let mut followed = BTreeSet::new();
        while !readers.is_empty() || stack_status(client, project).await?.exists() {
            let mut containers = list_containers(client, project).await?;
            // The log of a container that has not started would end at once.
            containers.retain(|container| container.state != "created" && !has_unknown_state(container));
            containers.retain(|container| selection.index.is_none_or(|index| replica_number(container) == index));

            let (mut sources, prefixes) = log_sources(client, &containers, &selection);
            sources.retain(|source| followed.insert(source.id.clone()));
            let kept = selection.kept.take().map(|kept| kept.reader(&sources, prefixes));
            read_merged(sources, kept, &options, sender.clone(), &mut readers);

            // `--tail` applies only to the tasks of the first round. Later ones are shown from their start.
            options.tail = None;
            tokio::time::sleep(NEW_TASKS_INTERVAL).await;
            // Finished readers leave the set, so that the loop's condition sees only those that still read.
            while readers.try_join_next().is_some() {}
        }

        // `print_lines` ends once all senders are gone.
        drop(sender);
        Ok::<_, Failure>(())
    };

    let print_lines = async {
        while let Some(event) = events.recv().await {
            print_event(event)?;
        }
        Ok::<_, Failure>(())
    };
    tokio::try_join!(find_tasks, print_lines).map(|_| 0)
}

/// Makes the prefixes of lines, padded to equal width.
#[derive(Debug, Clone, Copy)]
struct Prefixes {
    is_on: bool,
    is_coloured: bool,
    width: usize,
}

impl Prefixes {
    fn new(is_on: bool, width: usize) -> Self {
        let is_coloured = std::io::stdout().is_terminal()
            && std::env::var_os("NO_COLOR").is_none()
            && ProgressMode::current() == ProgressMode::Auto;
        Self {
            is_on,
            is_coloured,
            width,
        }
    }

    /// `number` chooses the colour.
    fn of(self, name: &str, number: usize) -> String {
        let name = format!("{:width$}  | ", printable(name), width = self.width);
        match (self.is_on, self.is_coloured) {
            (false, _) => String::new(),
            (true, false) => name,
            (true, true) => format!("\x1b[{}m{name}\x1b[0m", COLOURS[number % COLOURS.len()]),
        }
    }
}

/// The containers of the selected services, sorted by name, and how their prefixes were made.
fn log_sources(
    client: &EngineClient,
    containers: &[ContainerSummary],
    selection: &Selection<'_>,
) -> (Vec<LogSource>, Prefixes) {
    let services = selection.services;
    let is_selected = |container: &&ContainerSummary| {
        services.is_empty() || services.iter().any(|name| name == service_name_of(container))
    };
    let mut containers: Vec<&ContainerSummary> = containers.iter().filter(is_selected).collect();
    containers.sort_by_key(|container| (service_name_of(container), replica_number(container), container.created));

    let name = |container: &ContainerSummary| format!("{}-{}", service_name_of(container), replica_number(container));
    let widths = containers.iter().map(|container| name(container).len());
    let prefixes = Prefixes::new(selection.has_prefix, widths.max().unwrap_or_default());

    let source = |(index, container): (usize, &&ContainerSummary)| LogSource {
        client: client.clone(),
        id: container.id.clone(),
        service: service_name_of(container).to_owned(),
        prefix: prefixes.of(&name(container), index),
        task: container.labels.get(TASK_LABEL).filter(|_| is_task(container)).cloned(),
        kept: selection.kept.clone(),
        is_running: container.state != "exited",
        is_host_silent: has_unknown_state(container),
        created: container.created,
    };
    (containers.iter().enumerate().map(source).collect(), prefixes)
}

fn format_line(prefix: &str, time: Option<i64>, text: &str) -> LogEvent {
    let stamp = time.map(|time| clock::render_fixed(time) + " ").unwrap_or_default();
    LogEvent::Line(format!("{prefix}{stamp}{}\n", text.trim_end_matches(['\r', '\n'])))
}

fn print_event(event: LogEvent) -> std::io::Result<Option<ServiceExit>> {
    match event {
        LogEvent::Line(line) => print_raw(&line).map(|()| None),
        LogEvent::Exited(exited, name) => {
            eprint_line(&format!("{name} exited with code {}", exited.code));
            Ok(Some(exited))
        }
    }
}

impl LogSource {
    /// Prints a line about the log to stderr, after its prefix, which may be coloured.
    fn report(&self, text: &str) {
        drop(write_stderr_raw(&format!("{}{}\n", self.prefix, printable(text))));
    }

    /// Reads the container's log to the end.
    async fn read(&self, options: &LogsOptions, lines: &LogSink<LogEvent>) -> Result<(), Failure> {
        let limit = if self.is_host_silent {
            SILENT_HOST_TIMEOUT
        } else {
            Duration::MAX
        };
        let inspected = tokio::time::timeout(limit, self.client.inspect(&self.id)).await;
        let inspected = match inspected.map_err(|_| Failure::usage("its host does not respond".to_owned()))? {
            Err(error) if self.read_kept(&error, lines).await? => return Ok(()),
            inspected => inspected?,
        };

        // The logs are merged by time, so they need timestamps even if none are printed.
        let with_times = LogsOptions {
            timestamps: true,
            ..options.clone()
        };
        let frames = match self.client.logs(&self.id, &with_times).await {
            Ok(frames) => frames,
            Err(error) if self.read_kept(&error, lines).await? => return Ok(()),
            // Print the error without failing: some log drivers do not support reading logs back.
            Err(error) if error.engine_status().is_some() => {
                self.report(&error.to_string());
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };

        if let Some(begins) = frames.rotated_until() {
            self.report(&format!("berth: {}", rotation_notice(begins)));
        }

        let mut frames = frames.raw(inspected.config.tty);
        let mut splitter = LineSplitter::new(inspected.config.tty);
        lines.mark_open().await;
        while let Some(frame) = frames.next().await? {
            self.send(splitter.push(&frame), options.timestamps, lines).await;
        }
        self.send(splitter.finish(), options.timestamps, lines).await;
        Ok(())
    }

    /// Reads the kept log instead, if `error` says that the task's container is gone. Returns whether it has.
    async fn read_kept(&self, error: &SdkError, lines: &LogSink<LogEvent>) -> Result<bool, Failure> {
        match (&self.kept, &self.task) {
            (Some(kept), Some(task)) if error.engine_status() == Some(404) => {
                kept.read_task(&self.service, task, &self.prefix, lines).await
            }
            _ => Ok(false),
        }
    }

    /// Like [`Self::read`], but prints an error, which must not end the other logs. Returns whether there was none.
    async fn read_or_report(&self, options: &LogsOptions, lines: &LogSink<LogEvent>) -> bool {
        let result = self.read(options, lines).await;
        if let Err(Failure { error: Some(error), .. }) = &result {
            self.report(&format!("{error:#}"));
        }
        result.is_ok()
    }

    async fn send(&self, lines: Vec<Line>, timestamps: bool, sink: &LogSink<LogEvent>) {
        for Line { time, text } in lines {
            let line = format_line(
                &self.prefix,
                timestamps.then_some(time),
                &String::from_utf8_lossy(&text),
            );
            sink.send(time, line).await;
        }
    }

    /// Follows the container's log across restarts, until it stops.
    async fn follow(self, timestamps: bool, since: i64, lines: LogSink<LogEvent>) -> Result<(), Failure> {
        let mut since = since.to_string();
        loop {
            let options = LogsOptions {
                follow: true,
                timestamps,
                since: Some(since),
                ..LogsOptions::default()
            };
            self.read(&options, &lines).await?;

            let state = match self.client.inspect(&self.id).await {
                Ok(inspected) => inspected.state,
                Err(error) if error.engine_status() == Some(404) => return Ok(()),
                Err(error) => return Err(error.into()),
            };

            if !state.running && !state.restarting {
                let exited = ServiceExit {
                    service: self.service.clone(),
                    code: state.exit_code,
                };
                let name = self.prefix.trim_end_matches(['|', ' ']).to_owned();
                let name = if name.is_empty() { self.service.clone() } else { name };
                let time = clock::parse_rfc3339(&state.finished_at).unwrap_or_default();
                lines.send(time, LogEvent::Exited(exited, name)).await;
                return Ok(());
            }

            // The container has restarted, so its log continues where the last run ended.
            let finished = parse_time_flag("--since", Some(&state.finished_at)).ok().flatten();
            since = finished.unwrap_or_else(|| crate::plumbing::clock::now_unix_seconds().to_string());
            if state.restarting {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

impl LogFollower {
    /// Follows the logs of these services' containers from `since` (Unix seconds).
    pub(super) fn new(
        client: &EngineClient,
        resources: &ExistingResources,
        services: &[String],
        style: LogStyle,
        since: i64,
    ) -> Self {
        let (sender, events) = mpsc::channel(LINE_QUEUE_CAPACITY);
        let mut readers = JoinSet::new();
        let mut merge = LogMerge::new(sender);
        if !services.is_empty() {
            let selection = Selection::live(services, style.prefix);
            for source in log_sources(client, &resources.containers, &selection).0 {
                let sink = merge.add(Some(now_unix_nanos()));
                readers.spawn(boxed(source.follow(style.timestamps, since, sink)));
            }
        }
        readers.spawn(boxed(async move {
            merge.run().await;
            Ok(())
        }));
        Self { events, readers }
    }

    /// Prints log lines until a container exits; returns `None` once all have exited.
    pub(super) async fn next(&mut self) -> Result<Option<ServiceExit>, Failure> {
        loop {
            tokio::select! {
                biased;
                Some(event) = self.events.recv() => {
                    if let Some(exited) = print_event(event)? {
                        return Ok(Some(exited));
                    }
                }
                read = self.readers.join_next() => match read {
                    None => return Ok(None),
                    Some(read) => read??,
                },
            }
        }
    }
}

//! Copies logs to a client: that of one task from its host's engine, and those that the hosts keep of removed tasks.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::services::{Desired, Task, swarm_id};
use berth_sdk::log_merge::LogSink;
use berth_wire::clock;
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::logs::{KeptEntry, KeptFilter, KeptLine, LOG_BEGINS_HEADER, rotation_notice};
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::kept::{HostLog, read_all_hosts};
use super::lines::{Format, LineConverter};
use crate::agent::AgentState;
use crate::identity::machine::now_nanos;
use crate::state::view::View;
use crate::transport::engine_api::RESPONSE_TIMEOUT;
use crate::transport::http::{buffer_response, send_streaming, url_encode};

/// A stream without data for this long is broken, unless it follows a task on a host that has a lease.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the stream of a followed task is opened again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What the readers of one request share.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) agent: Arc<AgentState>,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) follows: bool,
    pub(super) since: String,
    /// Which lines of removed containers to read; `None` without `--since`.
    pub(super) kept: Option<KeptFilter>,
    pub(super) format: Format,
    pub(super) connecting: Semaphore,
    /// Takes whole lines.
    pub(super) output: mpsc::Sender<Vec<u8>>,
}

impl Session {
    /// Converts the lines of a task, and with `--since` lets the client inspect that even once it is removed.
    fn converter(&self, host: &str, service: &ServiceId, task: &str, slot: u64, has_tty: bool) -> LineConverter {
        if self.kept.is_some() {
            self.agent.tasks.logged.add(task, service.as_str(), host, slot);
        }
        let attributes = format!(
            "com.docker.swarm.node.id={host},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task}"
        );
        LineConverter::new(self.format, attributes, has_tty)
    }

    fn converter_of(&self, task: &Task, has_tty: bool) -> LineConverter {
        let host = task.host.as_ref().map_or("", HostId::as_str);
        let slot = task.slot_name().parse().unwrap_or_default();
        self.converter(host, &task.service, swarm_id(&task.id), slot, has_tty)
    }

    /// Docker's client needs a task for each line, and fails at a frame without one. So a notice about `host` goes
    /// under the service's newest task, by preference one of that host. Only if there is none, the service stands in.
    fn converter_for_notice(&self, host: &str, service: &ServiceId) -> LineConverter {
        let (view, has_tty) = (self.agent.store.snapshot(), false);
        let tasks = view.services.tasks_of(service).map(|stored| stored.task);
        let placed = tasks.filter_map(|task| Some((task, task.host.as_ref()?)));
        match placed.max_by_key(|(task, its_host)| (its_host.as_str() == host, task.created)) {
            Some((task, _)) => self.converter_of(task, has_tty),
            None => self.converter(host, service, service.as_str(), 0, has_tty),
        }
    }

    fn wants(&self, line: &KeptLine) -> bool {
        if line.is_stderr { self.stderr } else { self.stdout }
    }

    /// Copies the kept logs of a service, except for the tasks that have a [`TaskReader`].
    pub(super) async fn copy_kept_logs(
        self: Arc<Self>,
        service: ServiceId,
        filter: KeptFilter,
        read_tasks: BTreeSet<String>,
        sink: LogSink<Vec<u8>>,
    ) {
        let has_tty = false;
        let mut entries = read_all_hosts(Arc::clone(&self.agent), service.clone(), filter);
        sink.mark_open().await;
        while let Some(entry) = entries.recv().await {
            match entry {
                KeptEntry::Line(line) if self.wants(&line) && !read_tasks.contains(&line.task) => {
                    let mut lines = self.converter(&line.host, &service, &line.task, line.slot, has_tty);
                    sink.send(line.time, lines.kept(&line)).await;
                }
                KeptEntry::Notice { host, text } if self.stderr => {
                    let lines = self.converter_for_notice(&host, &service);
                    sink.send(0, lines.notice(now_nanos(), &text)).await;
                }
                KeptEntry::Line(_) | KeptEntry::Notice { .. } => {}
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct TaskReader {
    session: Arc<Session>,
    task: Arc<Task>,
    tail: Option<u64>,
    lines: LineConverter,
    sink: LogSink<Vec<u8>>,
    /// Whether the client knows that lines are missing since the last stream.
    has_reported_gap: bool,
}

impl TaskReader {
    pub(super) fn new(
        session: &Arc<Session>,
        task: &Arc<Task>,
        has_tty: bool,
        tail: Option<u64>,
        sink: LogSink<Vec<u8>>,
    ) -> Self {
        Self {
            session: Arc::clone(session),
            task: Arc::clone(task),
            tail,
            lines: session.converter_of(task, has_tty),
            sink,
            has_reported_gap: false,
        }
    }

    /// Copies the log to its end. The error is a message for the client, which names the host.
    pub(super) async fn run(mut self) -> Result<(), String> {
        let host = self.task.host.clone();
        let Some(host) = host.filter(|host| self.session.agent.store.snapshot().hosts.contains_key(host)) else {
            self.report_gap("its host has left the cluster").await;
            return Ok(());
        };

        // A task outlives a partition or a restart of its engine, which both end the stream. An engine that has
        // refused the request would refuse it again.
        let is_refusal = |error: &io::Error| error.kind() == io::ErrorKind::Unsupported;
        let mut result = self.copy_or_report(&host).await;
        while self.session.follows && !result.as_ref().is_err_and(is_refusal) && !self.ends_soon().await {
            result = self.copy_or_report(&host).await;
        }

        let view = self.session.agent.store.snapshot();
        result.map_err(|error| format!("host {}: {error}", view.host_name(&host)))
    }

    /// A client that follows the log would get the error only when the service is removed.
    async fn copy_or_report(&mut self, host: &HostId) -> io::Result<()> {
        let result = self.copy_log(host).await;
        if self.session.follows
            && let Err(error) = &result
        {
            let cause = format!("host {}: {error}", self.session.agent.store.snapshot().host_name(host));
            self.report_gap(&cause).await;
        }
        result
    }

    async fn report_gap(&mut self, cause: &str) {
        let view = self.session.agent.store.snapshot();
        // Docker's client aborts at a line of a task that is being removed.
        let is_listed = view
            .services
            .tasks
            .get(&self.task.id)
            .is_some_and(|task| task.desired != Desired::Remove);
        if is_listed && self.session.stderr && !std::mem::replace(&mut self.has_reported_gap, true) {
            let text = format!("cannot read this task's log: {cause}");
            let now = now_nanos();
            self.sink.send(now, self.lines.notice(now, &text)).await;
        }
    }

    /// Waits for one retry interval, unless the task ends or is replaced on a lost host.
    async fn ends_soon(&self) -> bool {
        let has_ended = |view: &View| {
            let task = view.services.task(&self.task.id);
            let Some(replica) = task else { return Some(()) };
            let is_replaced = replica.task.is_retired() && replica.is_on_lost_host(view);
            (replica.has_ended() || is_replaced).then_some(())
        };
        self.session
            .agent
            .store
            .wait_for_cached_state(RETRY_INTERVAL, has_ended)
            .await
            .is_some()
    }

    /// Opens the task's log on `host`, and copies its lines to the client until that stream ends. An error response of
    /// the engine gets the kind `Unsupported`, which tells the caller not to retry: the engine would refuse again.
    async fn copy_log(&mut self, host: &HostId) -> io::Result<()> {
        let response = self.open(host).await?;
        if response.status() == StatusCode::NOT_FOUND {
            if !self.copy_kept_log(host).await? {
                self.report_gap("its container was removed").await;
            }
            return Ok(());
        }
        if !response.status().is_success() {
            let response = timeout(RESPONSE_TIMEOUT, buffer_response(response)).await??;
            let result = response.error_for_status().map(drop);
            return result.map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error));
        }

        let begins = response.headers().get(LOG_BEGINS_HEADER);
        if let Some(begins) = begins.and_then(|value| clock::parse_rfc3339(value.to_str().ok()?))
            && self.session.stderr
            && self.session.kept.is_some()
        {
            self.sink
                .send(begins, self.lines.notice(begins, &rotation_notice(begins)))
                .await;
        }

        let wants_only_new_lines = self.tail == Some(0);
        if wants_only_new_lines {
            // A reconnect resumes at `last_time`. Set it before any line has arrived, or the lines that are written
            // until the reconnect would be skipped.
            self.lines.last_time.get_or_insert_with(now_nanos);
        }

        // Report that the engine has responded, so that silence now means an empty log rather than a slow host.
        self.sink.mark_open().await;
        let mut body = response.into_body();
        self.lines.discard_partial_line();
        self.has_reported_gap = false;
        loop {
            let frame = match timeout(IDLE_TIMEOUT, body.frame()).await {
                Ok(Some(frame)) => frame.map_err(io::Error::other)?,
                Ok(None) => break,
                // While following, a timeout may only mean that the task has written nothing.
                Err(_) if self.session.follows && !self.is_host_lost(host) => continue,
                Err(elapsed) => return Err(elapsed.into()),
            };
            if let Some(data) = frame.data_ref() {
                for (time, line) in self.lines.push(data).map_err(io::Error::other)? {
                    self.sink.send(time, line).await;
                }
            }
        }

        let unterminated_line = self.lines.finish();
        if !unterminated_line.is_empty() {
            self.sink.send(self.lines.time(), unterminated_line).await;
        }
        Ok(())
    }

    /// Copies what `host` has kept of the task's removed container. Returns false if the client has not asked for
    /// that.
    async fn copy_kept_log(&mut self, host: &HostId) -> io::Result<bool> {
        let Some(kept) = &self.session.kept else {
            return Ok(false);
        };
        let filter = KeptFilter {
            since: self.lines.last_time.map_or(kept.since, |last| last + 1),
            until: None,
            tail: self.tail,
            task: Some(swarm_id(&self.task.id).to_owned()),
        };
        let mut log = HostLog::open(&self.session.agent, host, &self.task.service, &filter).await?;

        while let Some(entry) = log.next().await? {
            match entry {
                KeptEntry::Line(line) if self.session.wants(&line) => {
                    self.sink.send(line.time, self.lines.kept(&line)).await;
                }
                KeptEntry::Line(_) => {}
                KeptEntry::Notice { text, .. } => self.report_gap(&text).await,
            }
        }
        Ok(true)
    }

    async fn open(&self, host: &HostId) -> io::Result<Response<Incoming>> {
        let _permit = self.session.connecting.acquire().await;
        if self.is_host_lost(host) {
            return Err(io::Error::other("it is silent"));
        }
        let engine = self
            .session
            .agent
            .engines
            .connect(host)
            .await
            .map_err(io::Error::other)?;
        let request = Request::get(self.target()).header(header::HOST, "berth");
        let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
        timeout(RESPONSE_TIMEOUT, send_streaming(engine, request)).await?
    }

    /// The request for the lines that the client has not received yet.
    fn target(&self) -> String {
        let Session {
            stdout,
            stderr,
            follows,
            since,
            ..
        } = &*self.session;
        let range = match (self.lines.last_time, self.tail) {
            (Some(last), _) => {
                let next = Duration::from_nanos(last.unsigned_abs() + 1);
                format!("since={}.{:09}", next.as_secs(), next.subsec_nanos())
            }
            (None, Some(tail)) => format!("since={}&tail={tail}", url_encode(since)),
            (None, None) => format!("since={}", url_encode(since)),
        };
        let id = &self.task.id;
        format!("/containers/{id}/logs?timestamps=1&details=1&stdout={stdout}&stderr={stderr}&follow={follows}&{range}")
    }

    fn is_host_lost(&self, host: &HostId) -> bool {
        self.session.agent.store.snapshot().is_host_lost(host)
    }
}

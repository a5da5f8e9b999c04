//! Build progress for clients to display: the start, end, logs and progress of each step.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::timeout;

use crate::proto::Timestamp;
use crate::proto::control::{StatusResponse, Vertex, VertexLog, VertexStatus, VertexWarning};

/// Updates buffered for a slow client. The build blocks when the buffer is full.
const UPDATE_QUEUE_CAPACITY: usize = 256;

/// How long a build whose progress buffer is full waits for the client's `Status` RPC, which normally arrives
/// as the build starts. After that, progress updates are dropped.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum interval between byte count updates.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);

/// BuildKit's log stream number for stdout, on which all output of build commands is reported.
const STDOUT: i64 = 1;

/// The progress stream of one build.
#[derive(Debug)]
pub(crate) struct Progress {
    name: String,
    steps: AtomicU64,
    sender: Mutex<Option<mpsc::Sender<StatusResponse>>>,
    reader: Mutex<Option<mpsc::Receiver<StatusResponse>>>,
    /// Set if no client made a `Status` call in time to read the progress updates; the build then stops
    /// waiting for one.
    subscribe_timed_out: AtomicBool,
}

impl Progress {
    /// Creates a build's progress stream. `name` is hashed into each step's digest, so that clients can
    /// distinguish the steps of different builds.
    pub(crate) fn new(name: &str) -> Self {
        let (sender, reader) = mpsc::channel(UPDATE_QUEUE_CAPACITY);
        Self {
            name: name.to_owned(),
            steps: AtomicU64::new(0),
            sender: Mutex::new(Some(sender)),
            reader: Mutex::new(Some(reader)),
            subscribe_timed_out: AtomicBool::new(false),
        }
    }

    /// Takes the receiver for the build's progress updates. Later calls return `None`.
    pub(crate) fn subscribe(&self) -> Option<mpsc::Receiver<StatusResponse>> {
        self.reader.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(crate) fn has_subscriber(&self) -> bool {
        self.reader.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// Closes the progress stream.
    pub(crate) fn close(&self) {
        *self.sender.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.sender.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    async fn send(&self, update: StatusResponse) {
        let sender = self.sender.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(sender) = sender else { return };
        // Send errors mean that the client disconnected, which cancels the build elsewhere.
        if self.has_subscriber() {
            let _ = sender.send(update).await;
        } else if let Err(TrySendError::Full(update)) = sender.try_send(update)
            && !self.subscribe_timed_out.load(Ordering::Relaxed)
            && timeout(SUBSCRIBE_TIMEOUT, sender.send(update)).await.is_err()
        {
            self.subscribe_timed_out.store(true, Ordering::Relaxed);
        }
    }

    /// Starts a new build step.
    pub(crate) async fn start_step(&self, name: impl Into<String>) -> Step<'_> {
        let number = self.steps.fetch_add(1, Ordering::Relaxed);
        let digest = Sha256::digest(format!("{} {number}", self.name));
        let digest = hex::encode(digest);
        let step = Step {
            progress: self,
            vertex: Vertex {
                digest: format!("sha256:{digest}"),
                name: name.into(),
                started: Some(Timestamp::now()),
                ..Vertex::default()
            },
            last_reported: None,
            subtasks: Vec::new(),
        };
        step.send_vertex().await;
        step
    }
}

/// A running build step.
#[derive(Debug)]
pub(crate) struct Step<'a> {
    progress: &'a Progress,
    vertex: Vertex,
    /// When this build step's transfer progress was last sent to the client.
    last_reported: Option<Instant>,
    /// ID and start time of each subtask.
    subtasks: Vec<(String, Timestamp)>,
}

impl Step<'_> {
    async fn send_vertex(&self) {
        let update = StatusResponse {
            vertexes: vec![self.vertex.clone()],
            ..StatusResponse::default()
        };
        self.progress.send(update).await;
    }

    pub(crate) fn set_cached(&mut self) {
        self.vertex.cached = true;
    }

    pub(crate) async fn log(&self, message: Vec<u8>) {
        let log = VertexLog {
            vertex: self.vertex.digest.clone(),
            timestamp: Some(Timestamp::now()),
            stream: STDOUT,
            message,
        };
        let update = StatusResponse {
            logs: vec![log],
            ..StatusResponse::default()
        };
        self.progress.send(update).await;
    }

    pub(crate) async fn warn(&self, message: &str) {
        let warning = VertexWarning {
            vertex: self.vertex.digest.clone(),
            level: 1,
            short: message.as_bytes().to_vec(),
        };
        let update = StatusResponse {
            warnings: vec![warning],
            ..StatusResponse::default()
        };
        self.progress.send(update).await;
    }

    /// Reports a subtask's progress. With a `total` of 0, only the current count is shown.
    pub(crate) async fn report_subtask(&mut self, id: &str, current: u64, total: u64, is_done: bool) {
        let now = Timestamp::now();
        let begun = self.subtasks.iter().find(|(own, _)| own == id);
        let started = begun.map_or(now, |(_, started)| *started);
        if begun.is_none() {
            self.subtasks.push((id.to_owned(), now));
        }
        let number = |count| i64::try_from(count).unwrap_or(i64::MAX);
        let status = VertexStatus {
            id: id.to_owned(),
            vertex: self.vertex.digest.clone(),
            current: number(current),
            total: number(total),
            timestamp: Some(now),
            started: Some(started),
            completed: is_done.then_some(now),
        };
        let update = StatusResponse {
            statuses: vec![status],
            ..StatusResponse::default()
        };
        self.progress.send(update).await;
    }

    /// Reports how many bytes this build step has transferred. All updates but the last are rate-limited.
    pub(crate) async fn report_transfer(&mut self, id: &str, count: u64, is_done: bool) {
        if is_done
            || self
                .last_reported
                .is_none_or(|last_reported| last_reported.elapsed() >= UPDATE_INTERVAL)
        {
            self.last_reported = Some(Instant::now());
            self.report_subtask(id, count, 0, is_done).await;
        }
    }

    /// Marks the step as completed, optionally with an error.
    pub(crate) async fn finish(mut self, error: Option<&str>) {
        self.vertex.completed = Some(Timestamp::now());
        self.vertex.error = error.unwrap_or_default().to_owned();
        self.send_vertex().await;
    }
}

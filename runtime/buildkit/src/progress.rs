//! What a client draws of a build: steps with a beginning and an end, what they say, and how far they are.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::timeout;

use crate::proto::Timestamp;
use crate::proto::control::{StatusResponse, Vertex, VertexLog, VertexStatus, VertexWarning};

/// News that wait for a slow client; then the build waits too.
const NEWS: usize = 256;

/// How long a build waits for a client that does not listen yet: it asks for news at about the time at which it begins the build.
/// Then it wants none, and they are lost.
const ARRIVAL: Duration = Duration::from_secs(10);

/// Amounts that change are told no more often.
const EVERY: Duration = Duration::from_millis(100);

/// Everything that a command writes is taken for its usual output.
const STDOUT: i64 = 1;

/// The news of one build.
#[derive(Debug)]
pub(crate) struct Progress {
    name: String,
    steps: AtomicU64,
    sender: Mutex<Option<mpsc::Sender<StatusResponse>>>,
    reader: Mutex<Option<mpsc::Receiver<StatusResponse>>>,
    /// Nobody will ever listen.
    is_unwanted: AtomicBool,
}

impl Progress {
    /// Steps of builds with different names are different ones for clients.
    pub(crate) fn new(name: &str) -> Self {
        let (sender, reader) = mpsc::channel(NEWS);
        Self {
            name: name.to_owned(),
            steps: AtomicU64::new(0),
            sender: Mutex::new(Some(sender)),
            reader: Mutex::new(Some(reader)),
            is_unwanted: AtomicBool::new(false),
        }
    }

    /// All news, once.
    pub(crate) fn listen(&self) -> Option<mpsc::Receiver<StatusResponse>> {
        self.reader.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(crate) fn is_heard(&self) -> bool {
        self.reader
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_none()
    }

    /// There will be no more.
    pub(crate) fn end(&self) {
        *self.sender.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.sender
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_none()
    }

    async fn tell(&self, news: StatusResponse) {
        let sender = self.sender.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(sender) = sender else { return };
        // A client that listens no more has left, which ends the build elsewhere.
        if self.is_heard() {
            let _ = sender.send(news).await;
        } else if let Err(TrySendError::Full(news)) = sender.try_send(news)
            && !self.is_unwanted.load(Ordering::Relaxed)
            && timeout(ARRIVAL, sender.send(news)).await.is_err()
        {
            self.is_unwanted.store(true, Ordering::Relaxed);
        }
    }

    /// A step that begins now.
    pub(crate) async fn begin(&self, name: impl Into<String>) -> Step<'_> {
        let number = self.steps.fetch_add(1, Ordering::Relaxed);
        let digest = Sha256::digest(format!("{} {number}", self.name));
        let digest: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        let step = Step {
            progress: self,
            vertex: Vertex {
                digest: format!("sha256:{digest}"),
                name: name.into(),
                started: Some(Timestamp::now()),
                ..Vertex::default()
            },
            told: None,
            parts: Vec::new(),
        };
        step.tell().await;
        step
    }
}

/// A step that goes on.
#[derive(Debug)]
pub(crate) struct Step<'a> {
    progress: &'a Progress,
    vertex: Vertex,
    /// When an amount was told the last time.
    told: Option<Instant>,
    /// Those that have begun, and when.
    parts: Vec<(String, Timestamp)>,
}

impl Step<'_> {
    async fn tell(&self) {
        let news = StatusResponse {
            vertexes: vec![self.vertex.clone()],
            ..StatusResponse::default()
        };
        self.progress.tell(news).await;
    }

    pub(crate) fn set_cached(&mut self) {
        self.vertex.cached = true;
    }

    pub(crate) async fn say(&self, message: Vec<u8>) {
        let log = VertexLog {
            vertex: self.vertex.digest.clone(),
            timestamp: Some(Timestamp::now()),
            stream: STDOUT,
            message,
        };
        let news = StatusResponse {
            logs: vec![log],
            ..StatusResponse::default()
        };
        self.progress.tell(news).await;
    }

    pub(crate) async fn warn(&self, message: &str) {
        let warning = VertexWarning {
            vertex: self.vertex.digest.clone(),
            level: 1,
            short: message.as_bytes().to_vec(),
        };
        let news = StatusResponse {
            warnings: vec![warning],
            ..StatusResponse::default()
        };
        self.progress.tell(news).await;
    }

    /// How far a part of it is; without a total only how much there was.
    pub(crate) async fn part(&mut self, id: &str, current: u64, total: u64, is_done: bool) {
        let now = Timestamp::now();
        let begun = self.parts.iter().find(|(own, _)| own == id);
        let started = begun.map_or(now, |(_, started)| *started);
        if begun.is_none() {
            self.parts.push((id.to_owned(), now));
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
        let news = StatusResponse {
            statuses: vec![status],
            ..StatusResponse::default()
        };
        self.progress.tell(news).await;
    }

    /// An amount that changes often.
    pub(crate) async fn transferred(&mut self, id: &str, count: u64, is_done: bool) {
        if is_done || self.told.is_none_or(|told| told.elapsed() >= EVERY) {
            self.told = Some(Instant::now());
            self.part(id, count, 0, is_done).await;
        }
    }

    /// It is over, well or with an error.
    pub(crate) async fn end(mut self, error: Option<&str>) {
        self.vertex.completed = Some(Timestamp::now());
        self.vertex.error = error.unwrap_or_default().to_owned();
        self.tell().await;
    }
}

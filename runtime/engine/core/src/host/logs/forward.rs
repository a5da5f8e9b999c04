//! Forwards container logs for the `syslog` and `journald` drivers.
//!
//! Lines go to disk first, so `logs` works too, and are then forwarded in order, at least once. If the
//! destination is down they wait until rotation deletes them; any loss is reported.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_wire::docker::Stream;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::files::{LogPosition, ReadStart};
use super::target::{Connection, LogTarget};
use super::{Batch, LogOptions, stream_log_from};
use crate::model::clock;
use crate::model::container::{Container, RunState};

/// Retry interval while the log destination is unreachable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the forwarding position is saved.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Forwards a container's log until the container is removed, resuming from the saved checkpoint.
pub(crate) async fn forward_log(container: Arc<Container>, log: PathBuf, mut run: watch::Receiver<RunState>) {
    let Some(target) = LogTarget::for_container(&container) else {
        return;
    };
    let mut forwarder = Forwarder::new(&container.id, target, &log);
    loop {
        let exits = run.borrow_and_update().exits;
        let Some(returned) = forward_until_exit(forwarder, &log, run.clone()).await else {
            return;
        };
        forwarder = returned;
        let has_changed = |run: &RunState| run.running || run.exits != exits || run.removed;
        if !run.wait_for(has_changed).await.is_ok_and(|run| !run.removed) {
            return;
        }
    }
}

/// Forwards the log until the container exits. `None` on engine shutdown or container removal.
async fn forward_until_exit(mut forwarder: Forwarder, log: &Path, run: watch::Receiver<RunState>) -> Option<Forwarder> {
    loop {
        let (start, since) = forwarder.resume();
        let options = LogOptions {
            stdout: true,
            stderr: true,
            since,
            until: None,
            tail: None,
            timestamps: true,
            details: None,
            follow: true,
            raw: false,
        };
        let mut batches = stream_log_from::<Batch>(start, log.to_owned(), options, run.clone());

        let error = loop {
            match batches.recv().await {
                Some(Ok(batch)) => forwarder = forwarder.send_batch(batch, &run).await?,
                Some(Err(error)) => break error,
                None => {
                    forwarder.save_checkpoint();
                    return Some(forwarder);
                }
            }
            if batches.is_empty() {
                forwarder.save_checkpoint();
            }
        };

        // The log could not be read. Resume after the last line that was sent.
        forwarder.warn_once_per_outage(&error);
        tokio::time::sleep(RETRY_INTERVAL).await;
        if run.borrow().removed {
            return None;
        }
    }
}

/// How much of the log has been forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum Checkpoint {
    /// The log has been forwarded up to `lines` lines after the position `place`.
    From { place: LogPosition, lines: u64 },
    /// The log has been forwarded up to this timestamp, including some of the lines with exactly that timestamp.
    /// It is only read, since it repeats those lines.
    Until(i64),
}

struct Forwarder {
    target: LogTarget,
    connection: Option<Connection>,
    checkpoint_path: PathBuf,
    checkpointed_at: Instant,
    sent: Option<Checkpoint>,
    /// The log position from which forwarding resumed. Cleared when the first batch arrives.
    resumed: Option<LogPosition>,
    /// Already forwarded lines to skip after resuming.
    lines_to_skip: u64,
    /// Whether the current outage of the log destination has already been logged.
    warned: bool,
    id: String,
}

impl Forwarder {
    /// Resumes from the checkpoint file next to the log.
    fn new(id: &str, target: LogTarget, log: &Path) -> Self {
        let checkpoint_path = log.with_extension("sent");
        let sent = std::fs::read(&checkpoint_path).ok();
        Self {
            target,
            connection: None,
            checkpoint_path,
            checkpointed_at: Instant::now(),
            sent: sent.and_then(|text| serde_json::from_slice(&text).ok()),
            resumed: None,
            lines_to_skip: 0,
            warned: false,
            id: id.to_owned(),
        }
    }

    /// The start position and `since` time to resume reading from.
    fn resume(&mut self) -> (ReadStart, Option<i64>) {
        self.resumed = None;
        self.lines_to_skip = 0;
        match self.sent {
            None => (ReadStart::First, None),
            Some(Checkpoint::Until(time)) => (ReadStart::First, Some(time)),
            Some(Checkpoint::From { place, lines }) => {
                self.resumed = Some(place);
                self.lines_to_skip = lines;
                (ReadStart::After(place, lines), None)
            }
        }
    }

    /// Sends a batch, retrying indefinitely. `None` on engine shutdown or container removal.
    async fn send_batch(mut self, batch: Batch, run: &watch::Receiver<RunState>) -> Option<Self> {
        let Batch { mut frames, position } = batch;
        if let Some(position) = position {
            // If reading could not resume at the saved checkpoint because that log file is gone, there are no
            // already-sent lines to skip.
            if self.resumed.take().is_some_and(|resumed| resumed != position) {
                self.lines_to_skip = 0;
            }
            self.sent = Some(Checkpoint::From {
                place: position,
                lines: 0,
            });
        }

        while !frames.is_empty() {
            let before = frames.len();
            let sent = berth_futures::spawn_blocking(move || {
                let sent = self.send(&frames, position.is_some());
                (self, frames.slice(sent..))
            });
            (self, frames) = sent.await.ok()?;
            if frames.len() == before {
                tokio::time::sleep(RETRY_INTERVAL).await;
                if run.borrow().removed {
                    return None;
                }
            }
        }
        Some(self)
    }

    /// Sends lines until one fails and returns the bytes consumed. Generated notices about lost lines do not
    /// advance the checkpoint.
    fn send(&mut self, batch: &[u8], is_from_log: bool) -> usize {
        /// Size of the header of a Docker stdout/stderr frame, which holds the stream type and payload length.
        const FRAME_HEADER_BYTES: usize = 8;
        let mut rest = batch;
        while let Some((header, after)) = rest.split_at_checked(FRAME_HEADER_BYTES) {
            let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
            let length = usize::try_from(length).unwrap_or(usize::MAX).min(after.len());
            let (text, after) = after.split_at(length);
            let stream = if header[0] == Stream::Stderr.code() {
                Stream::Stderr
            } else {
                Stream::Stdout
            };

            if is_from_log && self.lines_to_skip > 0 {
                self.lines_to_skip -= 1;
            } else if !self.deliver(stream, &String::from_utf8_lossy(text)) {
                return batch.len() - rest.len();
            }

            rest = after;
            if let Some(Checkpoint::From { lines, .. }) = self.sent.as_mut().filter(|_| is_from_log) {
                *lines += 1;
            }
            if self.checkpointed_at.elapsed() >= CHECKPOINT_INTERVAL {
                self.save_checkpoint();
            }
        }
        batch.len()
    }

    /// Sends one timestamp-prefixed line; returns false if the destination is unreachable.
    fn deliver(&mut self, stream: Stream, text: &str) -> bool {
        let (time, line) = text.split_once(' ').unwrap_or(("", text));
        let time = clock::parse_rfc3339(time).unwrap_or_default();
        let message = self.target.encode_message(stream, time, line.trim_end_matches('\n'));
        let connection = self.connection.take().filter(|connection| !connection.is_closed());
        let connection = connection.map_or_else(|| self.target.open(), Ok);
        match connection.and_then(|mut connection| connection.send(&message).map(|()| connection)) {
            Ok(connection) => {
                self.connection = Some(connection);
                self.warned = false;
                true
            }
            Err(error) if rustix::io::Errno::from_io_error(&error) == Some(rustix::io::Errno::MSGSIZE) => {
                let length = message.len();
                tracing::warn!(
                    container = self.id,
                    length,
                    "a line is too long for the log service and was dropped"
                );
                true
            }
            Err(error) => {
                self.warn_once_per_outage(&error);
                false
            }
        }
    }

    /// Logs a delivery failure once per outage.
    fn warn_once_per_outage(&mut self, error: &io::Error) {
        if !std::mem::replace(&mut self.warned, true) {
            tracing::warn!(container = self.id, %error, "the log service is unreachable; this container's lines stay queued");
        }
    }

    fn save_checkpoint(&mut self) {
        self.checkpointed_at = Instant::now();
        if let Some(sent) = self.sent {
            let temp_path = self.checkpoint_path.with_extension("sent.new");
            // Ignore errors saving the checkpoint: at worst, some log lines are sent twice after an engine restart.
            let written = serde_json::to_vec(&sent).map(|text| std::fs::write(&temp_path, text));
            if matches!(written, Ok(Ok(()))) {
                let _ = std::fs::rename(&temp_path, &self.checkpoint_path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::net::UnixDatagram;

    use super::*;

    /// A log whose lines share one timestamp, and a fake syslog socket.
    struct Fixture {
        temp_dir: tempfile::TempDir,
        socket: UnixDatagram,
    }

    impl Fixture {
        fn new() -> Self {
            let temp_dir = tempfile::tempdir().expect("a directory");
            let socket = UnixDatagram::bind(temp_dir.path().join("socket")).expect("a socket");
            socket.set_nonblocking(true).expect("set");
            Self { temp_dir, socket }
        }

        fn path(&self) -> PathBuf {
            self.temp_dir.path().join("json.log")
        }

        fn write(&self, messages: &str, lines_before: &str) {
            let mut options = std::fs::File::options();
            let mut file = options.append(true).create(true).open(self.path()).expect("a file");
            for message in messages.split(' ') {
                let time = "2026-01-01T00:00:01Z";
                writeln!(file, r#"{{"log":"{message}\n","stream":"stdout","time":"{time}"}}"#).expect("written");
            }
            let flags = rustix::fs::XattrFlags::empty();
            rustix::fs::fsetxattr(&file, "user.berth.lines", lines_before.as_bytes(), flags)
                .expect("a file system with attributes");
        }

        /// Runs a fresh forwarder, as after an engine restart, and returns the messages it sent.
        async fn forward_and_collect(&self) -> String {
            let target = LogTarget::to_socket(self.temp_dir.path().join("socket"));
            let (_state, run) = watch::channel(RunState::default());
            let forwarder = Forwarder::new("id", target, &self.path());
            forward_until_exit(forwarder, &self.path(), run)
                .await
                .expect("the end of the run");
            let (mut messages, mut buffer) = (Vec::new(), [0; 256]);
            while let Ok(length) = self.socket.recv(&mut buffer) {
                let line = String::from_utf8_lossy(&buffer[..length]).trim_end().to_owned();
                messages.push(line.split_once("]: ").expect("a line of syslog").1.to_owned());
            }
            messages.join(" ")
        }
    }

    #[tokio::test]
    async fn forwarding_resumes_between_lines_with_equal_timestamps() {
        let fixture = Fixture::new();
        fixture.write("a b", "0");
        assert_eq!(fixture.forward_and_collect().await, "a b");
        fixture.write("c d e", "0");
        assert_eq!(fixture.forward_and_collect().await, "c d e");
        assert_eq!(fixture.forward_and_collect().await, "");
        // A checkpoint with only a timestamp repeats the lines that have it.
        std::fs::write(fixture.path().with_extension("sent"), "1767225601000000000").expect("written");
        assert_eq!(fixture.forward_and_collect().await, "a b c d e");
        // Three lines were rotated away before they were forwarded.
        std::fs::remove_file(fixture.path()).expect("removed");
        fixture.write("i", "8");
        let missing = "berth: 3 lines are missing here: the log removed them before they were read";
        assert_eq!(fixture.forward_and_collect().await, format!("{missing} i"));
        assert_eq!(fixture.forward_and_collect().await, "");
    }
}

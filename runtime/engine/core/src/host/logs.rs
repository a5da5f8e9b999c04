//! Reads json-file logs, with tail, since/until and follow.

mod attributes;
mod disk_budget;
mod files;
mod forward;
mod kept;
mod reserve;
mod search;
mod target;
mod watcher;

use std::io;
use std::path::{Path, PathBuf};

use berth_wire::docker::{Stream, encode_frame};
use bytes::Bytes;
use serde::Deserialize;
use tokio::sync::{mpsc, watch};

use crate::model::clock;
use crate::model::container::RunState;
pub use attributes::log_details_prefix;
pub(crate) use files::rotated_until;
use files::{LogFiles, LogPosition, ReadOutcome, ReadStart};
pub(crate) use forward::forward_log;
pub use kept::KeptLogs;
pub(crate) use reserve::{ContainerLog, restore_reserve};
pub(crate) use search::search_log;
pub(crate) use target::LogTarget;
use watcher::LogWatcher;
pub(super) use watcher::register_with_tokio;

/// Bytes per read.
const READ_SIZE: usize = 64 * 1024;

/// Size limit of a log record. The log writer splits lines at 16 KiB, and JSON escaping expands a byte to at most six.
const MAX_RECORD_BYTES: usize = 1024 * 1024;

/// The records of a long line are joined up to this size. The rest follows as further lines.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Maximum batches of log output, each about [`READ_SIZE`] bytes, queued for a slow client before reading pauses.
const MAX_QUEUED_BATCHES: usize = 4;

/// Options of a logs request.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Include the container's stdout.
    pub stdout: bool,
    /// Include the container's stderr.
    pub stderr: bool,
    /// Skip records before this time.
    pub since: Option<i64>,
    /// Stop at records after this time.
    pub until: Option<i64>,
    /// Only the last N records.
    pub tail: Option<u64>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// Container attributes to prefix to each line (`--details`).
    pub details: Option<String>,
    /// Keep streaming new output.
    pub follow: bool,
    /// No stream multiplexing, because the container has a TTY.
    pub raw: bool,
}

impl LogOptions {
    fn start_position(&self) -> ReadStart {
        match (self.tail, self.since) {
            (Some(lines), _) => ReadStart::Tail(lines),
            (None, Some(time)) => ReadStart::Since(time),
            (None, None) => ReadStart::First,
        }
    }
}

#[derive(Deserialize)]
struct Record<'a> {
    #[serde(borrow)]
    log: std::borrow::Cow<'a, str>,
    #[serde(borrow)]
    stream: std::borrow::Cow<'a, str>,
    #[serde(borrow)]
    time: std::borrow::Cow<'a, str>,
}

/// A batch of encoded log output.
#[derive(Debug)]
struct Batch {
    frames: Bytes,
    /// Log position of the batch's first line; `None` if the batch is a generated notice about lost lines.
    position: Option<LogPosition>,
}

impl From<Batch> for Bytes {
    fn from(batch: Batch) -> Self {
        batch.frames
    }
}

/// Starts reading a log. The channel yields batches of frames and closes at the end.
pub(crate) fn stream_log(
    path: PathBuf,
    options: LogOptions,
    run: watch::Receiver<RunState>,
) -> mpsc::Receiver<io::Result<Bytes>> {
    stream_log_from(options.start_position(), path, options, run)
}

fn stream_log_from<T: From<Batch> + Send + 'static>(
    start: ReadStart,
    path: PathBuf,
    options: LogOptions,
    run: watch::Receiver<RunState>,
) -> mpsc::Receiver<io::Result<T>> {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_BATCHES);
    berth_futures::spawn(async move {
        if let Err(error) = stream_log_batches(start, path, options, run, &sender).await {
            // Ignore a failed send: the client has disconnected.
            let _ = sender.send(Err(error)).await;
        }
    });
    receiver
}

/// Sends the log from `start` on. With `follow`, it continues until the container exits, the log passes `until` or the
/// client disconnects.
async fn stream_log_batches<T: From<Batch>>(
    start: ReadStart,
    path: PathBuf,
    options: LogOptions,
    mut run: watch::Receiver<RunState>,
    sender: &mpsc::Sender<io::Result<T>>,
) -> io::Result<()> {
    let follow = options.follow;
    let changes = if follow { LogWatcher::new(&path)? } else { None };
    let Some(mut reader) = run_blocking(move || LogReader::open(&path, start, options)).await? else {
        return Ok(());
    };

    loop {
        // Check for the container's exit before reading, so that the last read sees the complete log.
        let exited = !run.borrow_and_update().running;
        loop {
            let (returned, batch) = run_blocking(move || {
                let batch = reader.next_batch()?;
                Ok((reader, batch))
            })
            .await?;
            reader = returned;
            let Some(batch) = batch else { break };

            if batch.frames.is_empty() {
                continue;
            }
            let Some((permit, returned)) = wait_for_capacity(sender, changes.as_ref(), reader).await? else {
                return Ok(());
            };
            reader = returned;
            permit.send(Ok(batch.into()));
        }

        if exited || reader.past_until {
            return Ok(());
        }
        let Some(changes) = &changes else {
            return Ok(());
        };
        tokio::select! {
            changed = changes.next() => drop(changed?),
            changed = run.changed() => if changed.is_err() { return Ok(()) },
            () = sender.closed() => return Ok(()),
        }
    }
}

/// Waits for channel capacity; `None` if the client disconnected. Opens files rotated in the meantime, so
/// that they are not lost.
async fn wait_for_capacity<'a, T>(
    sender: &'a mpsc::Sender<io::Result<T>>,
    changes: Option<&LogWatcher>,
    mut reader: LogReader,
) -> io::Result<Option<(mpsc::Permit<'a, io::Result<T>>, LogReader)>> {
    if let Ok(permit) = sender.try_reserve() {
        return Ok(Some((permit, reader)));
    }
    let Some(changes) = changes else {
        return Ok(sender.reserve().await.ok().map(|permit| (permit, reader)));
    };

    changes.watch_writes(false)?;
    let permit = loop {
        tokio::select! {
            biased;
            permit = sender.reserve() => break permit,
            rotated = changes.next() => if rotated? {
                reader = run_blocking(move || {
                    reader.files.retain_new_files()?;
                    Ok(reader)
                })
                .await?;
            }
        }
    };
    changes.watch_writes(true)?;
    Ok(permit.ok().map(|permit| (permit, reader)))
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    berth_futures::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Converts log records to client output in batches.
#[derive(Debug)]
struct LogReader {
    files: LogFiles,
    options: LogOptions,
    /// Unparsed bytes: at most one partial record between batches.
    pending: Vec<u8>,
    /// The current record exceeds the size limit and is being skipped.
    skipping: bool,
    past_until: bool,
    /// Freed lines have been reported, and nothing has been read since. They can span several files.
    is_after_freed_lines: bool,
}

impl LogReader {
    /// Opens a log; `None` if nothing was ever logged.
    fn open(path: &Path, start: ReadStart, options: LogOptions) -> io::Result<Option<Self>> {
        let files = LogFiles::open(path, start, options.follow)?;
        Ok(files.map(|files| Self {
            files,
            options,
            pending: Vec::new(),
            skipping: false,
            past_until: false,
            is_after_freed_lines: false,
        }))
    }

    /// The next batch, possibly empty; `None` at the current end of the log.
    fn next_batch(&mut self) -> io::Result<Option<Batch>> {
        if self.past_until {
            return Ok(None);
        }

        let partial_len = self.pending.len();
        let position = self.files.log_position(partial_len)?;
        self.pending.resize(partial_len + READ_SIZE, 0);
        let count = match self.files.read(&mut self.pending[partial_len..])? {
            ReadOutcome::Bytes(count) => count,
            ReadOutcome::End => {
                self.pending.truncate(partial_len);
                return Ok(None);
            }
            // Discard any partial log record. Records never span files, so it was truncated by a crash.
            ReadOutcome::NextFile(missing) => {
                self.pending.clear();
                self.skipping = false;
                return Ok(Some(self.missing_lines_notice(missing)));
            }
            ReadOutcome::Freed(time) => {
                self.pending.clear();
                self.skipping = false;
                return Ok(Some(self.freed_lines_notice(time)));
            }
        };
        self.is_after_freed_lines = false;
        self.pending.truncate(partial_len + count);

        let pending = std::mem::take(&mut self.pending);
        let mut out = Vec::with_capacity(READ_SIZE);
        let mut rest = pending.as_slice();
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let (line, after) = rest.split_at(end);
            rest = &after[1..];
            // The end of an oversized record is dropped too.
            if !std::mem::take(&mut self.skipping) {
                self.render(line, &mut out);
            }
            if self.past_until {
                break;
            }
        }

        if rest.len() > MAX_RECORD_BYTES {
            self.skipping = true;
        }
        self.pending = if self.skipping { Vec::new() } else { rest.to_vec() };

        Ok(Some(Batch {
            frames: out.into(),
            position: Some(position),
        }))
    }

    /// A notice of how many lines were lost to rotation, sent whichever streams were selected.
    fn missing_lines_notice(&self, lines: u64) -> Batch {
        let mut out = Vec::new();
        if lines > 0 {
            let are = if lines == 1 { "line is" } else { "lines are" };
            let text = format!("berth: {lines} {are} missing here: the log removed them before they were read\n");
            self.encode_line(Stream::Stderr, clock::now(), &text, &mut out);
        }
        Batch {
            frames: out.into(),
            position: None,
        }
    }

    /// A notice that lines up to `time` were freed, unless the client has not asked for those.
    fn freed_lines_notice(&mut self, time: i64) -> Batch {
        let mut out = Vec::new();
        if !self.is_after_freed_lines && self.options.since.is_none_or(|since| since <= time) {
            let text = "berth: lines are missing here: the log removed them because the disk was nearly full\n";
            self.encode_line(Stream::Stderr, time, text, &mut out);
            self.is_after_freed_lines = true;
        }
        Batch {
            frames: out.into(),
            position: None,
        }
    }

    /// Appends one record, skipping malformed lines (truncated by a crash).
    fn render(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let Ok(record) = serde_json::from_slice::<Record<'_>>(line) else {
            return;
        };
        let (stream, selected) = match record.stream.as_ref() {
            "stderr" => (Stream::Stderr, self.options.stderr),
            _ => (Stream::Stdout, self.options.stdout),
        };
        let time = clock::parse_rfc3339(&record.time).unwrap_or_default();
        if self.options.until.is_some_and(|until| time > until) {
            self.past_until = true;
            return;
        }
        if !selected || self.options.since.is_some_and(|since| time < since) {
            return;
        }
        self.encode_line(stream, time, &record.log, out);
    }

    fn encode_line(&self, stream: Stream, time: i64, text: &str, out: &mut Vec<u8>) {
        let mut prefix = String::new();
        if self.options.timestamps {
            prefix = clock::render_fixed(time) + " ";
        }
        if let Some(details) = &self.options.details {
            prefix += details;
            prefix.push(' ');
        }
        let text = prefix + text;
        if self.options.raw {
            out.extend_from_slice(text.as_bytes());
        } else {
            encode_frame(stream, text.as_bytes(), out);
        }
    }
}

#[cfg(test)]
mod tests;

//! Reads what restic prints with `--json`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde::Deserialize;

/// Errors are stored, so the rest of a longer one is cut.
const MAX_MESSAGE_CHARS: usize = 500;

/// How far a backup or restore is.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
    is_waiting: AtomicBool,
}

impl Progress {
    /// The bytes that are done, and those that are known so far.
    pub fn bytes(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    /// Whether maintenance holds the repository.
    pub fn is_waiting_for_lock(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed)
    }

    pub(super) fn wait_for_lock(&self) {
        self.is_waiting.store(true, Ordering::Relaxed);
    }

    fn set(&self, done: u64, total: u64) {
        self.done.store(done, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
        self.is_waiting.store(false, Ordering::Relaxed);
    }
}

/// The result of a backup or check.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// The ID of a new snapshot.
    pub snapshot_id: String,
    /// The size of its files.
    pub total_bytes_processed: u64,
    /// When restic began, in RFC 3339.
    pub backup_start: String,
    num_errors: u64,
}

#[derive(Deserialize)]
#[serde(tag = "message_type", rename_all = "snake_case")]
enum Message {
    Status {
        #[serde(default, alias = "bytes_restored")]
        bytes_done: u64,
        #[serde(default)]
        total_bytes: u64,
    },
    Summary(Summary),
    Error {
        message: Option<String>,
        error: Option<Cause>,
    },
    ExitError(Cause),
}

#[derive(Deserialize)]
struct Cause {
    message: String,
}

/// What a call has printed.
#[derive(Default)]
pub(super) struct Output {
    /// Standard output, without the messages.
    pub(super) data: Vec<u8>,
    pub(super) summary: Summary,
    /// The last line of plain text on standard error.
    warning: Option<String>,
    /// The last such line about something that restic has skipped.
    pub(super) omission: Option<String>,
    first_error: Option<String>,
    exit_error: Option<String>,
}

impl Output {
    /// Takes a line of either stream. Returns false unless it is a message.
    pub(super) fn add_message(&mut self, line: &[u8], progress: &Progress) -> bool {
        // A tagged enum would first copy a whole list of snapshots.
        let message = line
            .starts_with(b"{")
            .then(|| serde_json::from_slice::<Message>(line).ok());
        match message.flatten() {
            Some(Message::Status {
                bytes_done,
                total_bytes,
            }) => progress.set(bytes_done, total_bytes),
            Some(Message::Summary(summary)) => self.summary = summary,
            Some(Message::Error { message, error }) => {
                self.first_error = self.first_error.take().or(message).or(error.map(|cause| cause.message));
            }
            Some(Message::ExitError(cause)) => self.exit_error = Some(cause.message),
            None => return false,
        }
        true
    }

    /// Takes a line of plain text. Returns its request, such as `Save(<data/4f2a>`, if it is about a retry.
    pub(super) fn add_warning<'a>(&mut self, line: &'a str) -> Option<&'a str> {
        self.warning = Some(line.to_owned());
        match line.split(' ').next()? {
            origin if origin.contains('(') => return line.split(')').next(),
            // The output of ssh.
            "subprocess" => {}
            // restic then reads everything from the repository.
            _ if line.starts_with("unable to open cache") => {}
            _ => self.omission.clone_from(&self.warning),
        }
        None
    }

    /// A check also counts an error if it cannot begin, but then it reports none.
    pub(super) fn has_found_damage(&self) -> bool {
        self.summary.num_errors > 0 && self.first_error.is_some()
    }

    /// Why the call failed, in one line; `None` if restic gave no reason.
    pub(super) fn cause(&self, redact: impl Fn(&str) -> String) -> Option<String> {
        let texts = [
            self.exit_error.as_ref(),
            self.first_error.as_ref().or(self.warning.as_ref()),
        ];
        let lines = texts
            .into_iter()
            .flatten()
            .filter_map(|text| text.trim().lines().next());
        let lines: Vec<&str> = lines.map(|line| line.trim_start_matches("Fatal: ")).collect();
        (!lines.is_empty()).then(|| redact(&lines.join(": ")).chars().take(MAX_MESSAGE_CHARS).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_ssh_output_and_a_broken_cache_are_no_omissions() {
        let mut output = Output::default();
        assert_eq!(
            output.add_warning("List(lock) returned error, retrying after 1s"),
            Some("List(lock")
        );
        assert_eq!(output.add_warning("subprocess ssh: welcome (again)"), None);
        assert_eq!(
            output.add_warning("unable to open cache: readVersion: invalid syntax"),
            None
        );
        assert_eq!(output.omission, None);
        assert_eq!(
            output.add_warning("unable to remove snapshot/4f2a from the repository"),
            None
        );
        assert!(output.omission.is_some());
    }
}

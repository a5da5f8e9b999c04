//! Reads what restic prints with `--json`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde::Deserialize;

use super::trouble::{self, Trouble};

/// Errors are stored, so the rest of a longer one is cut.
const MAX_MESSAGE_CHARS: usize = 500;
/// So much of a path that is too long tells where it is.
const MAX_PATH_CHARS: usize = 200;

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
        #[serde(default)]
        during: String,
        #[serde(default)]
        item: String,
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
    /// The first errors of their kinds.
    vanished: Option<String>,
    damage: Option<String>,
    /// The number of paths that are too long, and the start of the first.
    pub(super) too_long: Option<(u64, String)>,
    /// The first request that has found the ssh session ended.
    pub(super) lost_session: Option<String>,
    is_rejected: bool,
}

/// What a line says about a request to the server, such as `Save(<data/4f2a>`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request<'a> {
    Retried(&'a str),
    Ended(&'a str),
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
            // The scan only estimates the size.
            Some(Message::Error { during, .. }) if during == "scan" => {}
            Some(Message::Error {
                message, error, item, ..
            }) => self.add_error(message.or(error.map(|cause| cause.message)).unwrap_or_default(), &item),
            Some(Message::ExitError(cause)) => self.exit_error = Some(cause.message),
            None => return false,
        }
        true
    }

    fn add_error(&mut self, message: String, item: &str) {
        let first = match trouble::classify(&message, item) {
            Trouble::TooLong(path) => {
                let start = || (0, path.chars().take(MAX_PATH_CHARS).collect());
                self.too_long.get_or_insert_with(start).0 += 1;
                return;
            }
            Trouble::Vanished => &mut self.vanished,
            Trouble::Damage => &mut self.damage,
            Trouble::Other => &mut self.first_error,
        };
        first.get_or_insert(message);
    }

    /// Takes a line of plain text.
    pub(super) fn add_warning<'a>(&mut self, line: &'a str) -> Option<Request<'a>> {
        self.warning = Some(line.to_owned());
        match line.split(' ').next()? {
            origin if origin.contains('(') => {
                if self.lost_session.is_none() && trouble::is_dropped_session(line) {
                    self.lost_session.clone_from(&self.warning);
                }
                let (request, rest) = line.split_once(')')?;
                let is_retried = rest.starts_with(" returned error");
                return Some(if is_retried {
                    Request::Retried(request)
                } else {
                    Request::Ended(request)
                });
            }
            // The output of ssh.
            "subprocess" => self.is_rejected |= trouble::is_rejection(line),
            // restic then reads everything from the repository.
            _ if line.starts_with("unable to open cache") => {}
            _ => self.omission.clone_from(&self.warning),
        }
        None
    }

    /// A check also counts an error if it cannot begin, but then it reports none.
    pub(super) fn has_failed_check(&self) -> bool {
        self.summary.num_errors > 0 && self.error().is_some()
    }

    /// Whether restic has missed data that it wanted to read, or got other data.
    pub(super) fn has_met_damage(&self) -> bool {
        let line = self.exit_error.as_deref().and_then(|text| text.lines().next());
        let is_damage = |line: &str| trouble::classify(line.trim_start_matches("Fatal: "), "") == Trouble::Damage;
        self.damage.is_some() || line.is_some_and(is_damage)
    }

    /// Whether restic has reported only paths that are too long and, if `is_live`, entries that were gone.
    pub(super) fn has_saved_the_rest(&self, is_live: bool) -> bool {
        let is_explained = self.too_long.is_some() || self.vanished.is_some();
        is_explained && self.first_error.is_none() && self.damage.is_none() && (is_live || self.vanished.is_none())
    }

    /// Whether ssh did not get through to the server.
    pub(super) fn has_missed_server(&self) -> bool {
        !self.is_rejected && self.exit_error.as_deref().is_some_and(trouble::is_failed_session)
    }

    fn error(&self) -> Option<&String> {
        [&self.damage, &self.first_error, &self.vanished]
            .into_iter()
            .flatten()
            .next()
    }

    /// Why the call failed, in one line; `None` if restic gave no reason.
    pub(super) fn cause(&self, redact: impl Fn(&str) -> String) -> Option<String> {
        // With a lost session, restic's errors only speak of its circuit breaker, and a check of damage.
        let texts = match &self.lost_session {
            Some(line) => [Some(line), None],
            None => [self.exit_error.as_ref(), self.error().or(self.warning.as_ref())],
        };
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
            Some(Request::Retried("List(lock"))
        );
        assert_eq!(
            output.add_warning("List(lock) operation successful after 1 retries"),
            Some(Request::Ended("List(lock"))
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

    #[test]
    fn a_snapshot_counts_only_if_each_error_is_excused() {
        let (gone, long) = ("open v/a: no such file or directory", "lstat v/b: file name too long");
        let unreadable = "read v/c: input/output error";
        for (errors, of_mirror, of_live_volume) in [
            (&[][..], false, false),
            (&[gone], false, true),
            (&[long, long], true, true),
            (&[gone, long], false, true),
            (&[long, gone, unreadable], false, false),
        ] {
            let mut output = Output::default();
            for error in errors {
                let line = serde_json::json!({"message_type": "error", "error": {"message": error}});
                assert!(output.add_message(line.to_string().as_bytes(), &Progress::default()));
            }
            let results = [false, true].map(|is_live| output.has_saved_the_rest(is_live));
            assert_eq!(results, [of_mirror, of_live_volume], "{errors:?}");
        }
    }
}

//! The logs that outlive the containers of tasks, and how a reader learns that lines are gone.

use serde::{Deserialize, Serialize};

use crate::clock;

/// A header of a container's log, if rotation has deleted lines that `since` may cover. Its value is the time of the
/// first line that is left, in RFC 3339.
pub const LOG_BEGINS_HEADER: &str = "berth-log-begins";

/// Which of a service's kept lines to read. Times are Unix nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeptFilter {
    /// Leaves out earlier lines.
    pub since: i64,
    /// Leaves out later lines.
    pub until: Option<i64>,
    /// Only this many lines from the end of each task's log.
    pub tail: Option<u64>,
    /// Only the task with this ID, as Docker's API has it. Such a read has no notice of deleted lines.
    pub task: Option<String>,
}

impl KeptFilter {
    /// The query of a request. A task's ID that would need escaping matches no task.
    #[must_use]
    pub fn to_query(&self) -> String {
        let task = self
            .task
            .as_deref()
            .map(|id| id.replace(|one: char| !one.is_ascii_alphanumeric(), "-"));
        let parameters = [
            Some(format!("since={}", clock::render_fixed(self.since))),
            self.until.map(|time| format!("until={}", clock::render_fixed(time))),
            self.tail.map(|lines| format!("tail={lines}")),
            task.map(|id| format!("task={id}")),
        ];
        Vec::from_iter(parameters.into_iter().flatten()).join("&")
    }
}

/// One line of the response to `GET /berth/logs/SERVICE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeptEntry {
    /// A task's output.
    Line(KeptLine),
    /// Says what is missing of the requested time.
    Notice {
        /// The ID of the host that it is about.
        host: String,
        /// A message for standard error.
        text: String,
    },
}

/// A line of a task whose container has been removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptLine {
    /// The ID of the host on which the task ran.
    pub host: String,
    /// The task's ID, as Docker's API has it.
    pub task: String,
    /// The slot in the task's name; 0 in global mode.
    pub slot: u64,
    /// Its replica number in a Compose project; otherwise 0.
    pub replica: u32,
    /// When it was written, in Unix nanoseconds.
    pub time: i64,
    /// Whether it went to standard error.
    pub is_stderr: bool,
    /// The prefix of `logs --details`.
    pub details: String,
    /// The line, with its line break if it had one.
    pub text: String,
}

/// Words the time of a [`LOG_BEGINS_HEADER`], which is in Unix nanoseconds.
#[must_use]
pub fn rotation_notice(begins: i64) -> String {
    let time = clock::render_zulu(begins, false);
    format!("the lines before {time} are gone, since the log has reached its size limit or the disk was nearly full")
}

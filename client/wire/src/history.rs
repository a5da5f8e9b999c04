//! The timeline: what has happened in the cluster, as its hosts remember it.

use serde::{Deserialize, Serialize};

use crate::problems::{ProblemKind, Severity, Subject};

/// The route of a [`Timeline`], on the engine's sockets and on the store's client port. It takes the fields of a
/// [`TimelineQuery`].
pub const HISTORY_PATH: &str = "/berth/history";

/// Which entries to read. Times are Unix seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct TimelineQuery {
    /// Leaves out earlier entries.
    pub since: i64,
    /// Leaves out later entries.
    pub until: Option<i64>,
    /// Leaves out the kinds that [are frequent](EntryKind::is_frequent), so that a month's deploys fit.
    pub sparse: bool,
}

impl TimelineQuery {
    /// The query of a request.
    #[must_use]
    pub fn to_query(self) -> String {
        let until = self.until.map(|time| format!("&until={time}")).unwrap_or_default();
        format!("since={}&sparse={}{until}", self.since, self.sparse)
    }
}

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryKind {
    /// A problem has begun.
    ProblemBegan,
    /// A problem has ended.
    ProblemEnded,
    /// A stack or service was deployed, or its deploy has failed.
    Deploy,
    /// A stack or service was rolled back.
    Rollback,
    /// A job has run.
    JobRun,
    /// A host has joined the cluster.
    HostJoined,
    /// A host has left it, or was removed.
    HostLeft,
    /// The kernel has killed a process for memory.
    OutOfMemory,
    /// A host's HTTPS proxy has failed requests.
    ProxyErrors,
    /// A host was drained, paused or made active again.
    Availability,
    /// A volume or a container has moved to another host, or its move has failed.
    Move,
    /// A volume was restored from a snapshot, or that has failed.
    Restore,
    /// Any other kind.
    #[serde(other)]
    Unknown,
}

impl EntryKind {
    /// Whether such entries can come every minute.
    #[must_use]
    pub fn is_frequent(self) -> bool {
        matches!(self, Self::JobRun | Self::OutOfMemory | Self::ProxyErrors)
    }
}

/// One line of the timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The same on every host that has seen it happen.
    pub id: String,
    /// When it happened, in Unix seconds.
    pub time: i64,
    /// What has happened.
    pub kind: EntryKind,
    /// To what.
    pub subject: Subject,
    /// One line that follows the subject's name. Anyone may see it.
    pub text: String,
    /// The kind of the problem that began or ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<ProblemKind>,
    /// The number of the release that was deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<u64>,
    /// Set if it is bad news.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    /// Lines that an anonymous visitor does not get, such as who has deployed, or a quoted error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
}

/// A time for which a host has lost its history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The host's name.
    pub host: String,
    /// The start, in Unix seconds.
    pub from: i64,
    /// The end, in Unix seconds.
    pub until: i64,
    /// Why, such as `its history is damaged`.
    pub cause: String,
}

/// The merged histories of the hosts that respond.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Timeline {
    /// Oldest first, each once.
    pub entries: Vec<Entry>,
    /// Whether older entries of the requested time were left out, to limit the response.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_truncated: bool,
    /// What the responding hosts have lost of the requested time.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<Gap>,
    /// The names of the hosts that did not respond, or whose version has no history.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_hosts: Vec<String>,
}

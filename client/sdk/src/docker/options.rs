//! Options for container requests.

/// Which containers to list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// Include stopped containers.
    pub all: bool,
    /// Return only this many of the newest containers, including stopped ones.
    pub limit: Option<u32>,
    /// Filters as `(key, value)`.
    pub filters: Vec<(String, String)>,
}

/// Options for reading a container's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogsOptions {
    /// Include the container's standard output.
    pub stdout: bool,
    /// Include the container's standard error.
    pub stderr: bool,
    /// Keep streaming until the container exits.
    pub follow: bool,
    /// Prefix each line with a timestamp.
    pub timestamps: bool,
    /// Return only this many lines from the end.
    pub tail: Option<u64>,
    /// Return only log lines written since this Unix time, given as `seconds[.nanoseconds]`.
    pub since: Option<String>,
    /// Return only log lines written up to this time.
    pub until: Option<String>,
    /// Include the extra attributes recorded with each line.
    pub details: bool,
}

/// Which events to listen for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventsOptions {
    /// Filters as `(key, value)`.
    pub filters: Vec<(String, String)>,
    /// Include past events since this time, as `seconds[.nanoseconds]`.
    pub since: Option<String>,
    /// End the event stream at this time; if unset, stream indefinitely.
    pub until: Option<String>,
}

impl Default for LogsOptions {
    fn default() -> Self {
        Self {
            stdout: true,
            stderr: true,
            follow: false,
            timestamps: false,
            tail: None,
            since: None,
            until: None,
            details: false,
        }
    }
}

/// The container streams to attach to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttachStreams {
    /// Attach to the container's standard input.
    pub stdin: bool,
    /// Attach to the container's standard output.
    pub stdout: bool,
    /// Attach to the container's standard error.
    pub stderr: bool,
}

/// The container state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    /// Wait until the container is not running. Returns immediately if it was never started.
    NotRunning,
    /// Wait until the container next exits.
    NextExit,
    /// Wait until the container has been removed.
    Removed,
}

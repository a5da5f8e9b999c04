//! What the Docker API asks the cluster before it changes a container, which may be a task.

/// The query parameter by which a host's agent marks its own starts and disconnects.
pub const AGENT_PARAMETER: &str = "berth-agent";

/// A client's command that would interfere with the orchestration of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerCommand {
    /// `start`.
    Start,
    /// `stop`, `rm --force`, or a signal that asks the process to exit.
    Stop,
    /// `restart`.
    Restart,
    /// `pause`.
    Pause,
    /// `rename`.
    Rename,
    /// `update --restart`.
    SetRestartPolicy,
    /// `network connect`.
    Connect,
    /// `network disconnect`.
    Disconnect,
}

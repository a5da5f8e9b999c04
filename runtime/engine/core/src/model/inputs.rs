//! Inputs of the event loop: client commands with reply channels, and events from the host.

mod networks;

use std::sync::Arc;

use berth_exec::ExecError;
use berth_plan::{ExecSpec, Plan};
use berth_wire::docker::{CreateRequest, ExecConfig, ExecStart, HostConfig, ImageConfig};
use tokio::sync::{oneshot, watch};

use crate::model::container::{Address, Container, PortMapping, RunState};
use crate::model::error::{Failure, LaunchFailure, RecordError};
use crate::model::execs::ExecHandle;
use crate::model::health::ProbeResult;
use crate::model::lifecycle::{Outcome, StopGracePeriod, Ticket};
use crate::model::networks::Network;

pub(crate) use networks::{AfterClaim, NetworkCommand, NetworkInput};
pub use networks::{ConnectedContainer, NetworkWithContainers};

/// The reply channel of a command.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, Failure>>;

/// A client request to the event loop.
#[derive(Debug)]
pub(crate) enum Command {
    /// Create a container.
    Create {
        spec: Box<CreateSpec>,
        reply: Reply<CreatedContainer>,
    },
    /// Apply a lifecycle operation to a container.
    Change {
        reference: String,
        change: LifecycleOperation,
        reply: Reply<Outcome>,
    },
    /// Begin a container's maintenance, or with no reason end it.
    Maintain {
        reference: String,
        reason: Option<String>,
        reply: Reply<Outcome>,
    },
    /// Rename a container.
    Rename {
        reference: String,
        name: String,
        reply: Reply<()>,
    },
    /// Update resource limits or the restart policy.
    Update {
        reference: String,
        changes: Box<HostConfig>,
        reply: Reply<()>,
    },
    /// Replace the container's `HostConfig` before a start.
    Configure {
        reference: String,
        request: Box<CreateRequest>,
        moves: bool,
        reply: Reply<()>,
    },
    /// Look up a container and subscribe to its run state.
    Find {
        reference: String,
        reply: Reply<ContainerSnapshot>,
    },
    /// List all containers, newest first.
    List { reply: Reply<Vec<Arc<Container>>> },
    /// An operation on a `docker exec` instance.
    Exec(ExecCommand),
    /// An operation on Docker networks.
    Network(NetworkCommand),
    /// Stop accepting commands; replies with the running containers.
    Close { reply: Reply<Vec<String>> },
}

/// A client request about execs.
#[derive(Debug)]
pub(crate) enum ExecCommand {
    /// Create an exec; replies with its ID.
    Create {
        reference: String,
        config: Box<ExecConfig>,
        reply: Reply<String>,
    },
    /// Start an exec, which is possible only once.
    Start {
        id: String,
        start: ExecStart,
        reply: Reply<PendingExec>,
    },
    /// Look up an exec.
    Find { id: String, reply: Reply<ExecHandle> },
}

/// An exec that is ready to launch.
#[derive(Debug)]
pub(crate) struct PendingExec {
    pub(crate) container: Arc<Container>,
    pub(crate) handle: ExecHandle,
    pub(crate) spec: ExecSpec,
}

/// A create request with its resolved image.
#[derive(Debug)]
pub(crate) struct CreateSpec {
    pub(crate) request: CreateRequest,
    /// The container name; generated if `None`.
    pub(crate) name: Option<String>,
    /// The container ID; random if `None`.
    pub(crate) id: Option<String>,
    pub(crate) image_id: String,
    pub(crate) image: ImageConfig,
    /// The name and ID of each mounted image.
    pub(crate) mounted_images: Vec<(String, String)>,
}

/// IDs assigned by the cluster, so that a container is identical on every host.
#[derive(Debug, Clone, Default)]
pub struct AssignedIds {
    /// The container ID, 64 hexadecimal digits.
    pub id: Option<String>,
    /// The image ID to use instead of resolving the image name on this host.
    pub image: Option<String>,
}

/// The result of creating a container.
#[derive(Debug)]
pub struct CreatedContainer {
    /// The container ID.
    pub id: String,
    /// Warnings about ignored options, worded as in Docker.
    pub warnings: Vec<String>,
}

/// The result of looking up a container.
#[derive(Debug, Clone)]
pub struct ContainerSnapshot {
    /// The container's record at the time of the lookup.
    pub container: Arc<Container>,
    pub(crate) run: watch::Receiver<RunState>,
    /// IDs of the running execs.
    pub execs: Vec<String>,
}

/// A lifecycle operation on a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LifecycleOperation {
    /// Start the container.
    Start,
    /// Start because of the restart policy; a failed start is retried.
    StartByPolicy,
    /// Stop the container; unset fields default to its configuration.
    Stop {
        /// The stop signal.
        signal: Option<i32>,
        /// How long to wait after the stop signal before sending `SIGKILL`.
        grace: Option<StopGracePeriod>,
    },
    /// Restart the container.
    Restart {
        /// The stop signal.
        signal: Option<i32>,
        /// How long to wait after the stop signal before sending `SIGKILL`.
        grace: Option<StopGracePeriod>,
    },
    /// Send a signal.
    Kill {
        /// The signal number.
        signal: i32,
    },
    /// Freeze the container's processes.
    Pause,
    /// Thaw the container's processes.
    Unpause,
    /// Remove the container.
    Remove {
        /// Kill the container if it is running.
        force: bool,
        /// Also remove its anonymous volumes.
        volumes: bool,
    },
}

/// A message for the engine's event loop: an API command, a timer or the result of a host operation.
#[derive(Debug)]
pub(crate) enum Input {
    /// A command from an API client.
    Command(Command),
    /// The keeper reports that a process has exited.
    Exited { id: String, exit: ProcessExit },
    /// The kernel may have killed a process of a running container for memory.
    MemoryKill { id: String },
    /// It is time to save the kills for memory.
    MemoryKillsDue,
    /// Asks the event loop to persist the host changes that a container start is about to make. The start
    /// waits until they are saved.
    Planned {
        id: String,
        plan: Box<Plan>,
        ports: Vec<PortMapping>,
        recorded: std::sync::mpsc::SyncSender<Result<PersistedLaunch, RecordError>>,
    },
    /// An attempt to start a container has succeeded or failed.
    Launched {
        id: String,
        result: Result<LaunchedContainer, LaunchFailure>,
    },
    /// An exec's launch has finished, with a PID or a failure exit code.
    ExecLaunched { id: String, result: Result<i64, i64> },
    /// The result of updating a running container's limits.
    LimitsChanged {
        id: String,
        result: Result<(), ExecError>,
        changes: Box<HostConfig>,
        reply: Reply<()>,
    },
    /// The result of freezing a container's cgroup (pause).
    Froze { id: String, ticket: Ticket, done: bool },
    /// The result of thawing a container's cgroup (unpause).
    Thawed {
        id: String,
        ticket: Option<Ticket>,
        done: bool,
    },
    /// An exited container's host resources have been released.
    Cleaned { id: String },
    /// An exited container's network endpoints have been removed.
    Disconnected { addresses: Vec<Address> },
    /// The result of a network operation.
    Network(NetworkInput),
    /// The result of renaming a container's directory for deletion.
    Hidden { id: String, done: bool },
    /// Timer event: unsaved container records must now be written to disk.
    RecordsDue,
    /// The restart backoff has expired.
    RestartDue { id: String, number: u64 },
    /// A stop timeout has expired.
    GraceOver { id: String, number: u64 },
    /// A container has not exited after `SIGKILL`. `exits` is its exit count at the time, which tells that
    /// run from later ones.
    Stuck { id: String, exits: u64, reason: String },
    /// A container has taken too long to restart to stay registered for service discovery. `exits` is its
    /// exit count at the time, which tells that restart from later ones.
    ReturnOverdue { id: String, exits: u64 },
    /// The ports that a container has registered itself have changed.
    SelfRegistered { id: String },
    /// The wait for a new task to register itself may have timed out.
    SelfRegistrationDue { id: String },
    /// A container's next health probe is due.
    ProbeDue { id: String, number: u64 },
    /// A health check has finished.
    Probed {
        id: String,
        number: u64,
        execs: Vec<String>,
        probed: ProbeResult,
    },
    /// A container has been deregistered and its connections drained.
    Drained { id: String, number: u64 },
    /// A flapping container's exclusion from service discovery has expired.
    DampingOver { id: String },
    /// Stop the event loop.
    Halt,
}

/// The container record as saved at the beginning of a start, and the container's user-defined networks.
pub(crate) type PersistedLaunch = (Arc<Container>, Vec<Network>);

/// The PID and start time of a successfully started container.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LaunchedContainer {
    pub(crate) pid: i64,
    pub(crate) started_at: i64,
}

/// A process's exit status.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessExit {
    pub(crate) code: i64,
    pub(crate) oom_killed: bool,
    pub(crate) finished_at: i64,
}

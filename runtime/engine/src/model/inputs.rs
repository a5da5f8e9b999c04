//! What reaches the event loop: questions and changes with a place for the answer, and news of the host.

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
use crate::model::lifecycle::{Grace, Outcome, Ticket};
use crate::model::networks::Network;

pub(crate) use networks::{NetworkCommand, NetworkInput};
pub use networks::{NetworkRow, NetworkView};

/// Where the answer to a command goes.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, Failure>>;

/// What clients ask of the event loop.
#[derive(Debug)]
pub(crate) enum Command {
    /// Make a container.
    Create {
        spec: Box<CreateSpec>,
        reply: Reply<Created>,
    },
    /// Change the life of a container.
    Change {
        reference: String,
        change: Change,
        reply: Reply<Outcome>,
    },
    /// Give another name.
    Rename {
        reference: String,
        name: String,
        reply: Reply<()>,
    },
    /// Give other limits, or another restart policy.
    Update {
        reference: String,
        changes: Box<HostConfig>,
        reply: Reply<()>,
    },
    /// Take another host's part of the configuration before a start.
    Configure {
        reference: String,
        request: Box<CreateRequest>,
        moves: bool,
        reply: Reply<()>,
    },
    /// Look at a container, and at its run as it changes.
    Find {
        reference: String,
        reply: Reply<ContainerSnapshot>,
    },
    /// Look at all containers, newest first.
    List { reply: Reply<Vec<Arc<Container>>> },
    /// About further processes in containers.
    Exec(ExecCommand),
    /// About networks.
    Network(NetworkCommand),
    /// Take nothing more; the reply names the containers that run.
    Close { reply: Reply<Vec<String>> },
}

/// What clients ask about further processes in containers.
#[derive(Debug)]
pub(crate) enum ExecCommand {
    /// Make one; the reply is its id.
    Create {
        reference: String,
        config: Box<ExecConfig>,
        reply: Reply<String>,
    },
    /// Start it, which can be done once.
    Start {
        id: String,
        start: ExecStart,
        reply: Reply<PendingExec>,
    },
    /// Look at it.
    Find { id: String, reply: Reply<ExecHandle> },
}

/// An exec that is to be launched now.
#[derive(Debug)]
pub(crate) struct PendingExec {
    pub(crate) container: Arc<Container>,
    pub(crate) handle: ExecHandle,
    pub(crate) spec: ExecSpec,
}

/// A request to make a container, with the image that it names.
#[derive(Debug)]
pub(crate) struct CreateSpec {
    pub(crate) request: CreateRequest,
    /// None: choose one.
    pub(crate) name: Option<String>,
    /// None: a random one.
    pub(crate) id: Option<String>,
    pub(crate) image_id: String,
    pub(crate) image: ImageConfig,
}

/// What a container has been given before it comes to this engine, so that it is the same on every host of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    /// Its id, 64 hexadecimal digits.
    pub id: Option<String>,
    /// The id of its image, whatever the image's name means here.
    pub image: Option<String>,
}

/// A made container.
#[derive(Debug)]
pub struct Created {
    /// Its id.
    pub id: String,
    /// What was left out, in Docker's words.
    pub warnings: Vec<String>,
}

/// A found container.
#[derive(Debug, Clone)]
pub struct ContainerSnapshot {
    /// As it is now.
    pub container: Arc<Container>,
    pub(crate) run: watch::Receiver<RunState>,
    /// Further processes that run in it.
    pub execs: Vec<String>,
}

/// What may be done with a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Start it.
    Start,
    /// The same because its policy has it run: after a failure it is tried again.
    StartByPolicy,
    /// Stop it; what is absent is the container's own choice.
    Stop {
        /// The signal to begin with.
        signal: Option<i32>,
        /// How long it may take.
        grace: Option<Grace>,
    },
    /// Stop and start it.
    Restart {
        /// The signal to begin with.
        signal: Option<i32>,
        /// How long the stop may take.
        grace: Option<Grace>,
    },
    /// Send a signal.
    Kill {
        /// By its number.
        signal: i32,
    },
    /// Stop its processes where they are.
    Pause,
    /// Let them go on.
    Unpause,
    /// Remove it, perhaps with its volumes that nobody has named.
    Remove {
        /// Also while it runs.
        force: bool,
        /// With those volumes.
        volumes: bool,
    },
}

/// Everything that reaches the event loop.
#[derive(Debug)]
pub(crate) enum Input {
    /// From a client.
    Command(Command),
    /// From the keeper.
    Exited { id: String, exit: ProcessExit },
    /// A launch knows what it will do to the host; it goes on when this is on record.
    Planned {
        id: String,
        plan: Box<Plan>,
        ports: Vec<PortMapping>,
        recorded: std::sync::mpsc::SyncSender<Result<Recorded, RecordError>>,
    },
    /// A launch is over.
    Launched {
        id: String,
        result: Result<Launched, LaunchFailure>,
    },
    /// The launch of an exec is over; a failed one has an exit code that stands for it.
    ExecLaunched { id: String, result: Result<i64, i64> },
    /// The limits of a running container have been changed, or not.
    LimitsChanged {
        id: String,
        result: Result<(), ExecError>,
        changes: Box<HostConfig>,
        reply: Reply<()>,
    },
    /// A freezing is over.
    Froze { id: String, ticket: Ticket, done: bool },
    /// A thawing is over.
    Thawed {
        id: String,
        ticket: Option<Ticket>,
        done: bool,
    },
    /// What the host held of an ended run is gone.
    Cleaned { id: String },
    /// The networks of an ended run are gone.
    Disconnected { addresses: Vec<Address> },
    /// About networks.
    Network(NetworkInput),
    /// The files of a container are out of sight, or not.
    Hidden { id: String, done: bool },
    /// Records have waited long enough for an answer that has them flushed.
    RecordsDue,
    /// The wait before the next start is over.
    RestartDue { id: String, number: u64 },
    /// A grace time is over.
    GraceOver { id: String, number: u64 },
    /// A container was killed, as one of so many runs, and does not end; the reason in words.
    Stuck { id: String, exits: u64, reason: String },
    /// The container whose run has ended, as one of so many, is to be back by now.
    ReturnOverdue { id: String, exits: u64 },
    /// A probe is due.
    ProbeDue { id: String, number: u64 },
    /// A probe is over.
    Probed {
        id: String,
        number: u64,
        execs: Vec<String>,
        probed: ProbeResult,
    },
    /// A container is out of the registrations, and its connections have had their time.
    Drained { id: String, number: u64 },
    /// A container that has been ill too often has been out for its time.
    DampingOver { id: String },
    /// The end of the loop.
    Halt,
}

/// A container as it is on record before its launch changes the host, and the networks of users that it is in.
pub(crate) type Recorded = (Arc<Container>, Vec<Network>);

/// A successful launch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Launched {
    pub(crate) pid: i64,
    pub(crate) started_at: i64,
}

/// How a process ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessExit {
    pub(crate) code: i64,
    pub(crate) oom_killed: bool,
    pub(crate) finished_at: i64,
}

//! Messages between the daemon and the keeper, and from a container setup process to the
//! keeper. Encoding and decoding only, no I/O.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The protocol version. The daemon reports an error if the keeper has a different one.
pub(crate) const VERSION: u32 = 2;

/// Maximum size of a message between the daemon and the keeper; larger ones are truncated by
/// the kernel and rejected. Launch plans can be larger, so they are passed as memfds.
pub(crate) const MAX_MESSAGE_BYTES: usize = 16 * 1024;

/// Limits container IDs, to keep every message within [`MAX_MESSAGE_BYTES`].
pub(crate) const MAX_ID_BYTES: usize = 128;

/// Maximum length of a failure's reason text, to keep every message within [`MAX_MESSAGE_BYTES`].
const MAX_REASON_BYTES: usize = 1024;

/// A request from the daemon to the keeper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// The request ID, echoed in the response.
    pub(crate) number: u64,
    pub(crate) ask: KeeperCommand,
}

/// An operation that the daemon requests from the keeper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeeperCommand {
    /// The handshake request. The keeper sends a [`Message::Known`] for each of its
    /// containers, then the response.
    Hello {
        version: u32,
        /// Whether the daemon understands [`Message::KeepsDeadlines`], which advertises support for killing
        /// containers at a deadline. Older protocol 2 daemons omit this field.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        deadlines: bool,
        /// Whether the daemon understands [`Message::KnowsGates`], which advertises support for starting
        /// container setup before the network is ready.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        gates: bool,
        /// Whether the daemon understands [`Message::HoldsSockets`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        sockets: bool,
    },
    /// Starts a process. The message carries these descriptors in order: the launch plan, the rootfs (except
    /// for an exec), then the network namespace and its owning user namespace, if any.
    Start,
    /// Like `Start`, but the container is killed at `deadline`, given as time since boot.
    StartUntil {
        deadline: Duration,
    },
    /// Like `Start` or `StartUntil`, but the first descriptor is a pipe that signals when the container's
    /// network is ready; see [`crate::gate`].
    StartGated {
        deadline: Option<Duration>,
    },
    /// Postpones the time at which a container is killed (its fencing deadline); `None` removes the deadline.
    Postpone {
        id: String,
        deadline: Option<Duration>,
    },
    Signal {
        id: String,
        signal: i32,
    },
    /// Discards a container's stored exit status. If there is none, disconnects the attached clients that are
    /// waiting for it to start.
    Forget {
        id: String,
    },
    /// Attaches a client. The response carries the client's socket.
    Attach {
        id: String,
        stdin: bool,
        stdout: bool,
        stderr: bool,
        /// Omit multiplexing headers, because the process has a TTY.
        raw: bool,
        /// Whether the daemon understands [`Response::Attached`]. Older daemons that also speak protocol
        /// version 2 omit this field.
        #[serde(default)]
        patient: bool,
    },
    /// Sets the size of a terminal.
    Resize {
        id: String,
        rows: u16,
        columns: u16,
    },
    /// Keeps the descriptor in the message until its container exits. There is no response.
    Hold {
        /// A running container; `None` for the default bridge's resolver.
        owner: Option<String>,
        kind: HeldKind,
    },
    /// Asks for a copy of a held descriptor, which the response carries if there is one.
    Claim {
        owner: Option<String>,
        kind: HeldKind,
    },
    /// Kills all containers and exits. There is no response; the connection just closes.
    End,
}

/// What a descriptor that outlives the daemon is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum HeldKind {
    DnsUdp,
    DnsTcp,
    Keys,
    /// The network namespace of the default bridge's resolver.
    Namespace,
}

/// A message from the keeper to the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The response to a request. Serialised as `Answer`, its name in protocol version 2.
    #[serde(rename = "Answer")]
    Response {
        number: u64,
        answer: Response,
    },
    Known(ContainerRecord),
    /// Sent in the handshake if the keeper supports kill deadlines:
    /// [`KeeperCommand::StartUntil`] and [`KeeperCommand::Postpone`]. Older keepers disconnect on receiving
    /// those commands.
    KeepsDeadlines,
    /// Sent in the handshake if the keeper supports [`KeeperCommand::StartGated`], which
    /// starts container setup before the network is ready.
    KnowsGates,
    /// Sent in the handshake if the keeper supports [`KeeperCommand::Hold`] and [`KeeperCommand::Claim`].
    HoldsSockets,
    Exited {
        id: String,
        exit: ExitRecord,
    },
    /// Another daemon has connected; this connection will be closed.
    Replaced,
}

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    /// The client is attached; if it reads slowly, the process's output blocks. An older keeper
    /// on protocol version 2 sends [`Response::Done`] instead, and disconnects a client that reads
    /// nothing for 10 seconds.
    Attached,
    /// The keeper's protocol version.
    Version(u32),
    Started {
        pid: i32,
        at: u64,
    },
    Failed(StartFailure),
    NotRunning,
    NoTerminal,
    TooManyClients,
}

/// A container's state, as the keeper reports it in the handshake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub(crate) id: String,
    pub(crate) pid: i32,
    /// Start time, in nanoseconds since the Unix epoch.
    pub(crate) started_at: u64,
    pub(crate) exit: Option<ExitRecord>,
    /// For an exec process, the ID of its container.
    pub(crate) inside: Option<String>,
}

/// A container's exit status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    /// The exit code, or 128 plus the signal number.
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
    pub(crate) oom_killed: bool,
    /// Exit time, in nanoseconds since the Unix epoch.
    pub(crate) at: u64,
}

/// Why a container did not start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StartFailure {
    /// The launch plan as a whole is invalid, rather than one of its steps.
    Plan { reason: String },
    /// A setup step in the launch plan is invalid.
    Malformed { step: usize, reason: String },
    /// A system call failed in the container setup step with this index.
    Step { step: usize, errno: i32 },
    /// The container whose namespaces the new process must join is not running.
    NotRunning { id: String },
    /// A step that runs in the keeper itself failed, such as opening the log.
    Keeper { doing: KeeperStep, errno: i32 },
    /// The process died before it could exec the command.
    Died {
        /// The signal that killed the process, if any.
        signal: Option<i32>,
        /// The start timed out.
        late: bool,
    },
}

/// A container start step that runs in the keeper itself rather than in the forked setup process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeeperStep {
    Plan,
    Log,
    Streams,
    BirthCgroup,
    Clone,
}

impl KeeperStep {
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Plan => "reading the plan",
            Self::Log => "opening the log",
            Self::Streams => "creating the standard streams",
            Self::BirthCgroup => "opening the cgroup",
            Self::Clone => "creating the first process",
        }
    }
}

impl StartFailure {
    /// Builds the failure for an invalid launch plan, truncating `reason` to `MAX_REASON_BYTES`.
    pub(crate) fn invalid_plan(reason: impl Into<String>) -> Self {
        let mut reason = reason.into();
        let mut end = MAX_REASON_BYTES.min(reason.len());
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        reason.truncate(end);
        Self::Plan { reason }
    }
}

/// Encodes a message as JSON. Cannot fail, since messages hold only numbers, strings and plain structures.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

/// Decodes a message; `None` if it is invalid.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

/// Sent by the container setup process just before it drops privileges and execs the command.
pub(crate) const SETUP_READY_MESSAGE: [u8; 1] = [1];

/// Sent by the container setup process along with the PTY master descriptor.
pub(crate) const PTY_MASTER_MESSAGE: [u8; 1] = [2];

/// Encodes the container setup process's report of a failed step: its index and errno.
pub(crate) fn encode_step_failure(step: u32, errno: i32) -> [u8; FAILURE_MESSAGE_BYTES] {
    let [a, b, c, d] = step.to_le_bytes();
    let [e, f, g, h] = errno.to_le_bytes();
    [a, b, c, d, e, f, g, h]
}

/// Encodes the message in which the container setup process reports the host PID of the process it forked.
pub(crate) fn encode_forked_pid(pid: i32) -> [u8; PID_BYTES] {
    pid.to_le_bytes()
}

/// Length of the message that reports a failed container setup step (index and errno).
const FAILURE_MESSAGE_BYTES: usize = 8;

/// Length of an encoded PID.
const PID_BYTES: usize = 4;

/// Receive buffer size, larger than any message from a container setup process.
pub(crate) const MAX_SETUP_MESSAGE_BYTES: usize = 16;

/// A status message from the container setup process. EOF without a failure message means that the exec succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SetupStatusMessage {
    Ready,
    Terminal,
    Entered(i32),
    Failed { step: u32, errno: i32 },
}

/// Decodes a message from the container setup process; `None` if it is invalid.
pub(crate) fn decode_setup_status(bytes: &[u8]) -> Option<SetupStatusMessage> {
    match bytes {
        [byte] if [*byte] == SETUP_READY_MESSAGE => Some(SetupStatusMessage::Ready),
        [byte] if [*byte] == PTY_MASTER_MESSAGE => Some(SetupStatusMessage::Terminal),
        [a, b, c, d] => Some(SetupStatusMessage::Entered(i32::from_le_bytes([*a, *b, *c, *d]))),
        [a, b, c, d, e, f, g, h] => Some(SetupStatusMessage::Failed {
            step: u32::from_le_bytes([*a, *b, *c, *d]),
            errno: i32::from_le_bytes([*e, *f, *g, *h]),
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests;

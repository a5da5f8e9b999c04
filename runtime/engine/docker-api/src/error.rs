//! Daemon lifecycle errors and API request errors.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use berth_engine::{CredentialsError, EngineError, SECOND_ENGINE_HINT};
use berth_wire::docker::DetachKeysError;
use berth_wire::message;
use berth_wire::message::{Fragment, Message, Remedy};

use crate::filters::FilterError;
use crate::tls::TlsError;
use crate::version::{API_VERSION, MIN_API_VERSION};

/// An error while starting or stopping the daemon.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// An engine error.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A filesystem operation on the socket path failed.
    #[error("{path}: {action} failed", path = path.display())]
    Path {
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The file system operation that failed, for the error message.
        action: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another daemon is listening on the socket.
    #[error("socket {path} is in use by a running daemon: {SECOND_ENGINE_HINT}", path = .0.display())]
    SocketInUse(PathBuf),
    /// The socket path exists but is not a socket.
    #[error("socket {path}: a file that is not a socket is in the way", path = .0.display())]
    SocketPath(PathBuf),
    /// The group of the socket does not exist.
    #[error("group {0:?} does not exist")]
    NoSuchGroup(String),
    /// The certificates of the TCP ports cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A TCP port cannot be bound.
    #[error("cannot listen on tcp://{address}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The unprivileged front process, which terminates TLS and HTTP, cannot be started.
    #[error("front process")]
    Front(#[source] io::Error),
}

/// An API request error. `http/error.rs` maps it to an HTTP status.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The engine rejected the request.
    #[error(transparent)]
    Engine(#[from] berth_engine::Failure),
    /// The client is `berth` of another release.
    #[error("{}", .0.text())]
    OtherRelease(Message),
    #[error("Invalid signal: {0}")]
    BadSignal(String),
    #[error("Cannot kill container: {container}: The linux daemon does not support signal {number}")]
    NoSuchSignal { container: String, number: String },
    #[error("failed to parse value as time or duration: {0:?}")]
    Time(String),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error("attach/ws requires a WebSocket request that is not cross-origin")]
    WebSocket,
    #[error("Bad parameters: you must choose at least one stream")]
    NoStream,
    #[error("more than one until filter specified")]
    MultipleUntilFilters,
    #[error("configured logging driver does not support reading")]
    LogsUnsupported,
    #[error("invalid value {value:?} of parameter {name}")]
    BadParameter { name: &'static str, value: String },
    #[error("`since` time ({since}) cannot be after `until` time ({until})")]
    SinceAfterUntil { since: String, until: String },
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error("Content-Type specified ({0}) must be 'application/json'")]
    ContentType(String),
    #[error("malformed JSON in the request: {0}")]
    Json(#[from] serde_json::Error),
    #[error("the request's body is over the limit of {0} bytes")]
    BodyTooLong(usize),
    #[error("the request's body ended early: {0}")]
    Body(String),
    #[error("client version {0} is too new. Maximum supported API version is {API_VERSION}")]
    TooNew(String),
    #[error(
        "client version {0} is too old. Minimum supported API version is {MIN_API_VERSION}, please upgrade your client to a newer version"
    )]
    TooOld(String),
    #[error("Limit {0} is outside the range of [1, 100]")]
    SearchLimit(i64),
    #[error("invalid repository name: repository name ({0}) should not have a scheme")]
    SearchScheme(String),
    #[error("{}", .0.text())]
    Denied(Message),
    /// The container is a task. Holds the cluster's message.
    #[error("{}", .0.text())]
    Task(Message),
    #[error("page not found")]
    NoSuchPage,
    /// The route requires Swarm mode. Holds dockerd's message.
    #[error("{0}")]
    NotInSwarm(&'static str),
    /// A request has reached a cluster port of a host outside any cluster.
    #[error("{}", no_cluster().text())]
    NoCluster,
    #[error("the cluster socket did not respond: {0}")]
    ClusterSocket(String),
    #[error("{0}")]
    NoSuchObject(String),
    #[error("{0} is not supported yet")]
    Unsupported(&'static str),
    #[error("Config cannot be empty in order to create a container")]
    EmptyConfig,
    #[error("{}", route_without_service().text())]
    RouteWithoutService,
    #[error("{0}")]
    UnknownLabel(berth_wire::labels::known::UnknownLabel),
    #[error("refusing to create an ambiguous tag using digest algorithm as name")]
    DigestAsName,
    #[error("No such image: {0}")]
    NoSuchImage(String),
    #[error("starting container with non-empty request body was deprecated since API v1.22 and removed in v1.24")]
    StartWithBody,
    #[error("attach to stdin needs a connection upgrade")]
    NoUpgrade,
    #[error("a tunnel needs a connection upgrade")]
    TunnelWithoutUpgrade,
    #[error("container {container:?}: cannot connect to port {port}: {cause}")]
    Tunnel {
        container: String,
        port: u16,
        cause: String,
    },
    #[error(transparent)]
    BadDetachKeys(#[from] DetachKeysError),
    #[error("too many attached clients, the limit is {0}")]
    TooManyAttached(u32),
    #[error("the engine is shutting down")]
    Stopping,
}

impl Fragment for Failure {
    fn to_message(&self) -> Message {
        match self {
            Self::Engine(failure) => failure.to_message(),
            Self::Denied(message) | Self::OtherRelease(message) | Self::Task(message) => message.clone(),
            Self::NoCluster => no_cluster(),
            Self::RouteWithoutService => route_without_service(),

            Self::BadSignal(..)
            | Self::NoSuchSignal { .. }
            | Self::Time(..)
            | Self::Credentials(..)
            | Self::WebSocket
            | Self::NoStream
            | Self::MultipleUntilFilters
            | Self::LogsUnsupported
            | Self::BadParameter { .. }
            | Self::SinceAfterUntil { .. }
            | Self::Filter(..)
            | Self::ContentType(..)
            | Self::Json(..)
            | Self::BodyTooLong(..)
            | Self::Body(..)
            | Self::TooNew(..)
            | Self::TooOld(..)
            | Self::SearchLimit(..)
            | Self::SearchScheme(..)
            | Self::NoSuchPage
            | Self::NotInSwarm(..)
            | Self::ClusterSocket(..)
            | Self::NoSuchObject(..)
            | Self::Unsupported(..)
            | Self::EmptyConfig
            | Self::UnknownLabel(..)
            | Self::DigestAsName
            | Self::NoSuchImage(..)
            | Self::StartWithBody
            | Self::NoUpgrade
            | Self::TunnelWithoutUpgrade
            | Self::Tunnel { .. }
            | Self::BadDetachKeys(..)
            | Self::TooManyAttached(..)
            | Self::Stopping => self.to_string().into(),
        }
    }
}

fn no_cluster() -> Message {
    message!(
        "this port serves the cluster, and this host belongs to none. Create one there: {}. Or join one: {}",
        Remedy::new("berth cluster init").on_host("HOST"),
        Remedy::new("berth join TOKEN").on_host("HOST")
    )
}

fn route_without_service() -> Message {
    message!(
        "berth.https needs a service, not a plain container. Create one: {}. Or deploy a stack: {}",
        Remedy::new("docker service create --label berth.https=NAME IMAGE"),
        Remedy::new("berth -H cluster compose up -d")
    )
}

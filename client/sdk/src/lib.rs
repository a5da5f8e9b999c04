//! Clients for the keys API and the Engine API, over TCP and unix sockets.
//!
//! [`EtcdClient`] talks to a list of store members, [`EngineClient`] to one engine. Both use [`Transport`],
//! which by default opens a new connection per request.
#![forbid(unsafe_code)]

mod console;
mod docker;
mod endpoints;
mod error;
mod etcd;
mod local;
#[doc(hidden)]
pub mod log_merge;
mod pool;
mod release_check;
mod streams;
mod tls;
mod transport;

pub use console::{RawConsole, Size, stdin_is_terminal};
pub use docker::{
    AttachStreams, BuildOptions, CommitOptions, ConnectOptions, EngineClient, EventsOptions, ImportOptions,
    ListOptions, LogsOptions, NetworkOptions, PendingExit, PullOptions, WaitCondition,
};
pub use endpoints::{Endpoint, EndpointError, parse_endpoints};
pub use error::{SdkError, error_message};
pub use etcd::{
    BackupStream, DeleteOptions, EtcdClient, EventStream, Failures, GetOptions, KeyAnswer, KeysCall, MembersError,
    SetOptions, V3Error, V3Stream, WatchOptions, key_path, query_of,
};
pub use local::{Packing, Unpack};
pub use streams::{ArchiveStream, Attached, AttachedInput, FrameStream, LineStream};
pub use tls::{ClientTls, TlsFiles, TlsFilesError, TlsProblem};
pub use transport::{Answer, Call, Transport};

pub use http::{Method, StatusCode};

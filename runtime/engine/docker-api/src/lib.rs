//! The Docker Engine API: parses requests, calls the engine and writes responses. All container logic is
//! behind the engine's handle.
#![forbid(unsafe_code)]

mod config;
mod daemon;
mod documents;
mod error;
mod filters;
mod front;
mod http;
mod socket;
mod tls;
mod version;

pub use config::{
    AccessPortWatch, ApiConfig, ClusterBackend, ClusterRequest, ClusterResponse, FrontProcessUser, ProblemsFuture,
    TcpConfig, TlsFiles,
};
pub use daemon::Daemon;
pub use error::DaemonError;
pub use front::{FRONT_PROCESS_ARG, run as run_front};
pub use http::{host_constraint_attributes, write_build_info};
pub use socket::{bind as bind_socket, group_id as socket_group_id};
pub use tls::TlsError;

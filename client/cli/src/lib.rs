//! The command line of `berth` and `etcdctl`. Its commands reach Berth only through the APIs.
//!
//! The binary calls [`run`]. The public modules hold what its own commands share with these: flags, output and
//! exit codes.
#![forbid(unsafe_code)]

mod advice;
pub mod applet;
pub mod args;
mod commands;
mod complete;
mod config_file;
pub mod config_yaml;
mod discover;
mod dispatch;
mod help;
mod in_container;
pub mod plumbing;
mod remote;
pub mod version;
pub mod without_servers;

pub use commands::cert::ensure_self_signed;
pub use commands::docker::hints::with_user_hint;
pub use commands::keys::etcdctl::run as run_etcdctl;
pub use complete::handle_request as handle_completion_request;
pub use dispatch::{CommandFuture, DaemonCommand, DaemonRunner, run, run_hidden_mode};

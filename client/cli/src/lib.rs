//! The command line of `berth` and `etcdctl`. Its commands reach Berth only through the APIs.
//!
//! The binary calls [`run`]. The public modules hold what its own commands share with these: flags, output and
//! exit codes.
#![forbid(unsafe_code)]

pub mod addresses;
mod advice;
pub mod applet;
pub mod args;
#[cfg(target_os = "linux")]
mod boot_time;
mod cert;
#[cfg(target_os = "linux")]
mod child;
mod complete;
mod compose;
mod config_file;
pub mod config_yaml;
mod discover;
mod dispatch;
mod docker;
mod documents;
pub mod exit;
mod format;
mod help;
mod hosts;
mod https;
mod in_container;
mod keys;
#[cfg(target_os = "linux")]
mod lease;
pub mod log;
mod open_files;
mod password;
mod problems;
mod progress;
mod random;
mod remedies;
mod remote;
mod services;
mod shell;
pub mod shutdown;
mod status;
mod supervisors;
pub mod terminal;
mod ui;
pub mod version;
pub mod without_servers;

pub use cert::ensure_self_signed;
pub use complete::handle_request as handle_completion_request;
pub use dispatch::{CommandFuture, DaemonCommand, DaemonRunner, run, run_hidden_mode};
pub use docker::hints::with_user_hint;
pub use keys::etcdctl::run as run_etcdctl;

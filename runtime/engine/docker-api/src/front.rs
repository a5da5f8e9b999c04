//! The front process: an unprivileged process that owns the API listeners. It terminates TLS and HTTP and
//! passes structured requests to the engine, so the only raw client data that the engine reads is
//! length-delimited bodies.
//!
//! The two processes share a control socket. The engine passes the listening sockets over it, and the front
//! process passes one end of a new socket pair per request. Each exits when the other does.

mod access_port;
mod certificates;
mod control;
mod engine_side;
mod forward;
mod frame;
mod process;
mod start;
mod stderr;
mod stream;
#[cfg(test)]
mod tests;

use engine_side::serve;
use forward::Forwarder;
pub use process::run;
pub(crate) use start::{EXIT_TIMEOUT, FrontProcess, start, wait_ready};

/// Command-line argument that starts the front (API listener) process: when run as `EXECUTABLE __front`, the
/// program must call [`run`].
pub const FRONT_PROCESS_ARG: &str = "__front";

/// Version of the protocol between the engine and the front (API listener) process. They share an executable,
/// but an upgrade may replace it between their starts.
const PROTOCOL_VERSION: u32 = 2;

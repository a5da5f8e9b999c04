//! The front: a process without any privilege that holds the listeners of the API. It speaks TLS and HTTP with clients and hands
//! typed requests to the engine, which then reads nothing that a client sent but bodies of a known length.
//!
//! Both halves share a control socket: the engine gives the listening sockets, the front gives one end of a new stream for
//! each request. Either half ends when the other does.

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

/// What makes an executable a front: as `EXECUTABLE __front` it must call [`run`].
pub const FRONT_MODE: &str = "__front";

/// Both halves come from one executable, but an upgrade may have replaced it in between.
const VERSION: u32 = 2;

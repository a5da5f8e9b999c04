//! gRPC as both sides speak it: messages with their length in front, and a status behind them.
#![forbid(unsafe_code)]

mod calls;
mod errors;

pub use calls::{Code, Messages, OutBody, Status, ended, framed, many, one};
pub use errors::{Any, RpcStatus};

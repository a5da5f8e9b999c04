//! gRPC as both sides speak it: messages with their length in front, and a status behind them.
#![forbid(unsafe_code)]

mod calls;
mod errors;

pub use calls::{
    Code, Messages, OutBody, Status, append, append_with, ended, framed, many, one, prefix, write_end,
};
pub use errors::{Any, RpcStatus};

//! Minimal gRPC support for clients and servers: length-prefixed messages and status trailers.
#![forbid(unsafe_code)]

mod calls;
mod errors;

pub use calls::{
    Code, MessageReader, OutBody, Status, append, append_with, check_header_status, framed, prefix, streaming_response,
    unary_response, write_status,
};
pub use errors::{Any, RpcStatus};

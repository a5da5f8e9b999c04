//! The server's side of HTTP/2 (RFC 9113), as far as gRPC needs it. All calls of a connection run in the connection's own task;
//! `docs/adr/0021-grpc-without-hyper.md` says why.
//!
//! ```text
//!   socket ──► connection ──► session ──► head, hpack     frames in
//!                  ▲             │
//!                  │           calls ──► body ──► service
//!                  └── output ◄──┘                        frames out
//! ```
#![forbid(unsafe_code)]

mod body;
mod calls;
mod connection;
mod frame;
mod headers;
mod hpack;
mod output;
mod session;

pub use body::RequestBody;
pub use connection::{Connection, Error};
pub use frame::Violation;
pub use headers::parse_timeout;

use berth_grpc::Status;
use bytes::Bytes;
use futures_util::Stream;
use http::HeaderMap;

/// What answers the calls of a connection.
pub trait Service {
    /// Messages with their length in front, cut anywhere. The end of the stream is the status OK.
    type ResponseStream: Stream<Item = Result<Bytes, Status>> + Unpin;
    /// A call until its answer begins.
    type Call: Future<Output = Result<Self::ResponseStream, Status>> + Unpin;

    /// Begins a call. If the client cancels it or leaves, or its `grpc-timeout` passes, the call or its answer is dropped.
    fn call(&self, path: &str, metadata: HeaderMap, body: RequestBody) -> Self::Call;

    /// Whether calls of this path end without waiting for other calls. While many of them are open, the client has to wait.
    fn completes_independently(&self, _path: &str) -> bool {
        false
    }
}

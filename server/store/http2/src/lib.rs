//! An HTTP/2 server (RFC 9113), limited to what gRPC needs. All calls of a connection run in that
//! connection's task; see `docs/adr/0021-grpc-without-hyper.md`.
//!
//! ```text
//!   socket ──► connection ──► session ──► headers, hpack  frames in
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
pub use frame::ProtocolViolation;
pub use headers::parse_timeout;

use berth_grpc::Status;
use bytes::Bytes;
use futures_util::Stream;
use http::HeaderMap;

/// Handles the gRPC calls of a connection.
pub trait Service {
    /// Length-prefixed gRPC messages, in arbitrary chunks. The end of the stream means status OK.
    type ResponseStream: Stream<Item = Result<Bytes, Status>> + Unpin;
    /// The future of a gRPC call, which resolves to its response stream or an error status.
    type Call: Future<Output = Result<Self::ResponseStream, Status>> + Unpin;

    /// Starts a call. The call or its response is dropped if the client cancels or disconnects, or
    /// `grpc-timeout` expires.
    fn call(&self, path: &str, metadata: HeaderMap, body: RequestBody) -> Self::Call;

    /// Whether gRPC calls to this method path complete without waiting for other calls. If so, flow control
    /// may throttle a client that has many of them in progress.
    fn completes_independently(&self, _path: &str) -> bool {
        false
    }
}

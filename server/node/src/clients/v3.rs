//! The answer to clients of etcd's v3 API, which is not here: they speak gRPC, and without one they wait until their patience ends.

use crate::clients::listener::Phase;
use crate::http::pace::Paced;
use crate::http::socket::Socket;
use bytes::Bytes;
use http::{HeaderValue, Response, header};
use http_body_util::Empty;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::io::Cursor;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::time::timeout;

/// What a connection begins with that speaks HTTP/2 without having asked.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\n";
/// How long such a connection is kept: a client sends its request at once. The connection ends then.
const LONGEST: Duration = Duration::from_secs(10);
/// Requests at once on one connection; further ones wait.
const MAX_CALLS: u32 = 8;
/// The longest head of a request, in bytes; a longer one is refused by the protocol's own means.
const MAX_HEAD_BYTES: u32 = 16 << 10;

/// gRPC's number for a call that a server does not have.
const UNIMPLEMENTED: &str = "12";
const WORDS: &str = "this store speaks etcd's v2 API, not v3: set ETCDCTL_API=2 for etcdctl";

/// Whether a connection begins as those of gRPC do.
pub(crate) fn is_grpc(begins: &[u8]) -> bool {
    begins.starts_with(PREFACE)
}

/// Answers every call with the reason why there is no other answer.
pub(crate) async fn refuse<S: Socket>(io: Paced<S>, phase: &mut watch::Receiver<Phase>) {
    let (reader, writer) = tokio::io::split(io.socket);
    let stream = tokio::io::join(Cursor::new(io.ahead).chain(reader), writer);
    let connection = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(MAX_CALLS)
        .max_header_list_size(MAX_HEAD_BYTES)
        .serve_connection(
            TokioIo::new(stream),
            service_fn(|_| async { Ok::<_, Infallible>(refusal()) }),
        );
    tokio::select! {
        served = timeout(LONGEST, connection) => {
            if let Ok(Err(error)) = served {
                tracing::debug!(%error, "connection of a v3 client ended");
            }
        }
        _ = phase.wait_for(|phase| *phase > Phase::Open) => {}
    }
}

fn refusal() -> Response<Empty<Bytes>> {
    let mut answer = Response::new(Empty::new());
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-status", HeaderValue::from_static(UNIMPLEMENTED));
    headers.insert("grpc-message", HeaderValue::from_static(WORDS));
    answer
}

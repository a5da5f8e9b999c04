//! A service with one method for each shape of answer, on a connection in memory.

use berth_grpc::{Code, Status};
use berth_http2::{Connection, Error, RequestBody, Service};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

pub(crate) const PIECE_BYTES: usize = 10_000;
/// Of the message with which `/fail` fails: more than two frames hold.
pub(crate) const FAILURE_BYTES: usize = 40_000;

/// Each call holds a clone until it is dropped.
#[derive(Clone, Default)]
struct Methods {
    pieces: Arc<AtomicUsize>,
}

impl Service for Methods {
    type Answer = BoxStream<'static, Result<Bytes, Status>>;
    type Call = BoxFuture<'static, Result<Self::Answer, Status>>;

    fn ends_by_itself(&self, path: &str) -> bool {
        path == "/slow"
    }

    fn call(&self, path: &str, metadata: HeaderMap, body: RequestBody) -> Self::Call {
        let (path, held) = (path.to_owned(), self.clone());
        Box::pin(async move {
            let echo = body
                .into_data_stream()
                .map(|data| data.map_err(|never| match never {}));
            let failure = || Status::new(Code::NotFound, "x".repeat(FAILURE_BYTES));
            let answer = match path.as_str() {
                "/echo" => echo.boxed(),
                "/metadata" => stream::iter(metadata)
                    .map(|(_, value)| Ok(value.as_bytes().to_vec().into()))
                    .boxed(),
                "/endless" => stream::repeat(Ok(vec![7; PIECE_BYTES].into())).boxed(),
                "/late" => stream::iter([Ok("a".into()), Err(failure())]).boxed(),
                "/busy" => {
                    tokio::task::coop::consume_budget().await;
                    echo.boxed()
                }
                "/deaf" | "/slow" => std::future::pending().await,
                _ => return Err(failure()),
            };
            let count = move |_: &_| {
                held.pieces.fetch_add(1, Ordering::Relaxed);
            };
            Ok(answer.inspect(count).boxed())
        })
    }
}

pub(crate) struct Server {
    methods: Methods,
    pub(crate) shut_down: Arc<Notify>,
    pub(crate) ended: JoinHandle<Result<(), Error>>,
}

impl Server {
    /// Also gives the client's end of a socket that holds so many bytes.
    pub(crate) fn start(socket_bytes: usize) -> (Server, DuplexStream) {
        let (client, socket) = tokio::io::duplex(socket_bytes);
        let (methods, shut_down) = (Methods::default(), Arc::new(Notify::new()));
        let (mut connection, told) = (Connection::new(socket, methods.clone()), Arc::clone(&shut_down));
        let ended = tokio::spawn(async move {
            loop {
                tokio::select! {
                    end = &mut connection => return end,
                    () = told.notified() => connection.shut_down(),
                }
            }
        });
        let server = Server {
            methods,
            shut_down,
            ended,
        };
        (server, client)
    }

    /// The calls that have begun and are not dropped, while the connection is open.
    pub(crate) fn calls(&self) -> usize {
        Arc::strong_count(&self.methods.pieces) - 2
    }

    /// The pieces that all answers were asked for.
    pub(crate) fn pieces(&self) -> usize {
        self.methods.pieces.load(Ordering::Relaxed)
    }
}

/// Waits until no task can go on: a paused clock moves only then.
pub(crate) async fn settle() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Fails instead of hanging.
pub(crate) async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), work)
        .await
        .expect("progress")
}

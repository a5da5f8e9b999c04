//! A test service with one method per response pattern, served over an in-memory connection.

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

pub(crate) const CHUNK_BYTES: usize = 10_000;
/// The size of the error message from `/fail`, which needs more than two frames.
pub(crate) const ERROR_MESSAGE_BYTES: usize = 40_000;

/// The test service. Each call holds a clone until it is dropped, so live calls can be counted.
#[derive(Clone, Default)]
struct TestService {
    chunks: Arc<AtomicUsize>,
}

impl Service for TestService {
    type ResponseStream = BoxStream<'static, Result<Bytes, Status>>;
    type Call = BoxFuture<'static, Result<Self::ResponseStream, Status>>;

    fn completes_independently(&self, path: &str) -> bool {
        path == "/slow"
    }

    fn call(&self, path: &str, metadata: HeaderMap, body: RequestBody) -> Self::Call {
        let (path, held) = (path.to_owned(), self.clone());
        Box::pin(async move {
            let echo = body.into_data_stream().map(|data| data.map_err(|never| match never {}));
            let failure = || Status::new(Code::NotFound, "x".repeat(ERROR_MESSAGE_BYTES));
            let response = match path.as_str() {
                "/echo" => echo.boxed(),
                "/metadata" => stream::iter(metadata)
                    .map(|(_, value)| Ok(value.as_bytes().to_vec().into()))
                    .boxed(),
                "/endless" => stream::repeat(Ok(vec![7; CHUNK_BYTES].into())).boxed(),
                "/late" => stream::iter([Ok("a".into()), Err(failure())]).boxed(),
                "/busy" => {
                    tokio::task::coop::consume_budget().await;
                    echo.boxed()
                }
                "/deaf" | "/slow" => std::future::pending().await,
                _ => return Err(failure()),
            };
            let count = move |_: &_| {
                held.chunks.fetch_add(1, Ordering::Relaxed);
            };
            Ok(response.inspect(count).boxed())
        })
    }
}

pub(crate) struct Server {
    service: TestService,
    pub(crate) shut_down: Arc<Notify>,
    pub(crate) task: JoinHandle<Result<(), Error>>,
}

impl Server {
    /// Starts a server, and also returns the client end of a socket that buffers `socket_bytes`.
    pub(crate) fn start(socket_bytes: usize) -> (Server, DuplexStream) {
        let (client, socket) = tokio::io::duplex(socket_bytes);
        let (service, shut_down) = (TestService::default(), Arc::new(Notify::new()));
        let (mut connection, shutdown_signal) = (Connection::new(socket, service.clone()), Arc::clone(&shut_down));
        let task = tokio::spawn(async move {
            loop {
                tokio::select! {
                    end = &mut connection => return end,
                    () = shutdown_signal.notified() => connection.shut_down(),
                }
            }
        });
        let server = Server {
            service,
            shut_down,
            task,
        };
        (server, client)
    }

    /// The number of gRPC calls in progress on the server. Valid only while the connection is open.
    pub(crate) fn live_call_count(&self) -> usize {
        Arc::strong_count(&self.service.chunks) - 2
    }

    /// The total number of chunks pulled from all response streams.
    pub(crate) fn pulled_chunk_count(&self) -> usize {
        self.service.chunks.load(Ordering::Relaxed)
    }
}

/// Waits until all tasks are idle; Tokio's paused clock advances only then.
pub(crate) async fn wait_until_idle() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Awaits a future with a timeout, so that the test fails instead of hanging.
pub(crate) async fn within_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future)
        .await
        .expect("progress")
}

//! Measures v3 events delivered to many watchers of one key.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_etcd3::kv::{PutRequest, PutResponse};
use berth_etcd3::watch::{WatchCreateRequest, WatchRequest, WatchResponse};
use berth_etcd3::{Bytes, Message};
use berth_grpc::{MessageReader, encode_framed_message};
use futures_util::future::try_join_all;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::DecodeError;
use prost::bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, skip_field};

/// The number of watcher connections, watches per connection, and writes delivered to all of them.
const WATCH_CONNS_AND_WATCHES_EACH: (usize, usize) = (100, 10);
const WATCHED_KEY_WRITE_COUNT: usize = 2_000;
/// The number of concurrent writers of the watched key.
const WRITER_COUNT: usize = 16;
const LOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// The protobuf field number of `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;

#[derive(Clone)]
struct Connection(http2::SendRequest<Full<Bytes>>);

impl Connection {
    async fn connect(address: SocketAddr) -> anyhow::Result<Connection> {
        let socket = tokio::net::TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        Ok(Connection(sender))
    }

    async fn call(&mut self, method: &str, messages: Bytes) -> anyhow::Result<MessageReader<Incoming>> {
        let request = hyper::Request::post(format!("http://bench/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let response = self.0.send_request(request.body(Full::new(messages))?).await?;
        Ok(MessageReader::new(response.into_body()))
    }

    async fn write_watched_key(&self) -> anyhow::Result<()> {
        let put = encode_framed_message(&PutRequest {
            key: "key".into(),
            value: vec![b'v'; 64].into(),
            ..PutRequest::default()
        });
        let writers = (0..WRITER_COUNT).map(async |_| {
            let mut connection = self.clone();
            for _ in 0..WATCHED_KEY_WRITE_COUNT / WRITER_COUNT {
                let mut response = connection.call("KV/Put", put.clone()).await?;
                next_message::<PutResponse>(&mut response).await?;
                // Read the response to its end, because dropping it earlier would cancel the call.
                drop(response.next::<PutResponse>().await);
            }
            anyhow::Ok(())
        });
        tokio::time::timeout(LOAD_TIMEOUT, try_join_all(writers)).await??;
        Ok(())
    }
}

/// Runs an async benchmark workload to completion on this thread. Dropping the runtime on return closes its
/// connections.
fn block_on<T>(load: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(load)
}

async fn next_message<M: Message + Default>(messages: &mut MessageReader<Incoming>) -> anyhow::Result<M> {
    let message = messages.next().await.map_err(anyhow::Error::msg)?;
    message.with_context(|| format!("a call ended without {}", std::any::type_name::<M>()))
}

/// Events per second delivered to the watchers of one key, from the first write to the last event.
pub(crate) fn measure_watch_events(address: SocketAddr) -> anyhow::Result<f64> {
    block_on(watch_and_write(address))
}

async fn watch_and_write(address: SocketAddr) -> anyhow::Result<f64> {
    let create = WatchRequest {
        create_request: Some(WatchCreateRequest {
            key: "key".into(),
            ..WatchCreateRequest::default()
        }),
        ..WatchRequest::default()
    };
    let mut readers = Vec::new();
    for _ in 0..WATCH_CONNS_AND_WATCHES_EACH.0 {
        let mut connection = Connection::connect(address).await?;
        let mut responses = connection
            .call(
                "Watch/Watch",
                encode_framed_message(&create)
                    .repeat(WATCH_CONNS_AND_WATCHES_EACH.1)
                    .into(),
            )
            .await?;
        for _ in 0..WATCH_CONNS_AND_WATCHES_EACH.1 {
            ensure!(
                next_message::<WatchResponse>(&mut responses).await?.created,
                "a watch was not created"
            );
        }
        readers.push(tokio::spawn(async move {
            let mut events = 0;
            while events < WATCHED_KEY_WRITE_COUNT * WATCH_CONNS_AND_WATCHES_EACH.1 {
                events += next_message::<EventCount>(&mut responses).await?.0;
            }
            anyhow::Ok(connection)
        }));
    }
    // The writer gets its own thread so that the readers do not delay it.
    let writer = tokio::task::spawn_blocking(move || {
        block_on(async {
            let (writer, started) = (Connection::connect(address).await?, Instant::now());
            writer.write_watched_key().await?;
            anyhow::Ok(started)
        })
    });
    let started = writer.await??;
    for read in tokio::time::timeout(LOAD_TIMEOUT, try_join_all(readers)).await?? {
        read?;
    }
    Ok(
        (WATCHED_KEY_WRITE_COUNT * WATCH_CONNS_AND_WATCHES_EACH.0 * WATCH_CONNS_AND_WATCHES_EACH.1) as f64
            / started.elapsed().as_secs_f64(),
    )
}

/// A watch response whose events are counted without decoding, so that the client uses less CPU than the server.
#[derive(Default)]
struct EventCount(usize);

impl Message for EventCount {
    fn merge_field(
        &mut self,
        tag: u32,
        kind: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.0 += usize::from(tag == EVENTS_FIELD);
        skip_field(kind, tag, from, context)
    }

    fn encode_raw(&self, _: &mut impl BufMut) {}

    fn encoded_len(&self) -> usize {
        0
    }

    fn clear(&mut self) {
        self.0 = 0;
    }
}

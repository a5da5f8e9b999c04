//! A store that records its calls. It has no key but the setting, which is on.

use std::io::Cursor;
use std::path::Path;
use std::sync::{Arc, Mutex};

use berth_access::{Connecting, StoreConnector};
use berth_etcd3::Message as _;
use berth_etcd3::kv::{Operation, RangeRequest, RequestOp, TxnRequest};
use berth_etcd3::watch::WatchRequest;
use berth_wire::access::{CONTAINER_ACCESS_KEY, ClientInfo, Identity};
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};

use crate::lock;
use crate::response::{KeysError, Response, full, json_line, keys_response};

/// A flag and a length precede each message of gRPC.
const MESSAGE_HEADER_BYTES: usize = 5;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) method: Method,
    pub(super) uri: Uri,
    pub(super) body: Bytes,
}

#[derive(Debug)]
pub(super) enum Call {
    /// A request on one of the server's own connections.
    AsHost(Request),
    /// A new connection for the container. The calls below arrive on those.
    Connect(Identity),
    Forwarded(Request),
    /// Keys that a v3 call reads, compares, writes or watches.
    Span {
        key: Bytes,
        end: Bytes,
    },
}

#[derive(Debug, Clone, Default)]
pub(super) struct Store(Arc<Mutex<Vec<Call>>>);

impl StoreConnector for Store {
    fn connect(&self, client: ClientInfo) -> Connecting<'_> {
        self.record(Call::Connect(client.identity));
        Box::pin(async move {
            let (near, far) = UnixStream::pair()?;
            berth_futures::spawn(self.clone().serve_container(far));
            Ok(near)
        })
    }
}

impl Store {
    pub(super) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut *lock(&self.0))
    }

    /// Serves the host's own connections.
    pub(super) fn listen(&self, socket: &Path) {
        let (store, listener) = (self.clone(), UnixListener::bind(socket).expect("a socket"));
        berth_futures::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                berth_futures::spawn(store.clone().serve_v2(stream, Call::AsHost));
            }
        });
    }

    fn record(&self, call: Call) {
        lock(&self.0).push(call);
    }

    async fn serve_container(self, stream: UnixStream) -> Option<()> {
        let (mut reader, writer) = stream.into_split();
        let mut start = [0; 4];
        reader.read_exact(&mut start).await.ok()?;
        let stream = tokio::io::join(Cursor::new(start).chain(reader), writer);
        if start != *b"PRI " {
            return self.serve_v2(stream, Call::Forwarded).await;
        }

        let mut connection = h2::server::handshake(stream).await.ok()?;
        loop {
            let (request, sender) = connection.accept().await?.ok()?;
            berth_futures::spawn(self.clone().serve_v3(request, sender));
        }
    }

    async fn serve_v2(self, stream: impl AsyncRead + AsyncWrite + Unpin, call: fn(Request) -> Call) -> Option<()> {
        let service = service_fn(move |request: http::Request<Incoming>| self.clone().respond(request, call));
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        connection.await.ok()
    }

    async fn respond(self, request: http::Request<Incoming>, call: fn(Request) -> Call) -> hyper::Result<Response> {
        let (head, body) = request.into_parts();
        let is_setting = head.uri.path().strip_prefix("/v2/keys") == Some(CONTAINER_ACCESS_KEY);
        let body = body.collect().await?.to_bytes();
        self.record(call(Request {
            method: head.method,
            uri: head.uri,
            body,
        }));

        if !is_setting {
            return Ok(KeysError::not_found("/", 0).to_response(HeaderMap::new()));
        }
        let node = json!({"key": CONTAINER_ACCESS_KEY, "value": "on", "createdIndex": 1, "modifiedIndex": 1});
        let event = json_line(&json!({"action": "get", "node": node}));
        Ok(keys_response(StatusCode::OK, HeaderMap::new(), 1, full(event)))
    }

    /// Responds with an empty message, which is valid for every call.
    async fn serve_v3(self, request: http::Request<RecvStream>, mut sender: SendResponse<Bytes>) -> Option<()> {
        let (head, mut body) = request.into_parts();
        let mut framed = Vec::new();
        while let Some(data) = body.data().await {
            framed.extend_from_slice(&data.ok()?);
        }
        self.record_message(head.uri.path(), framed.get(MESSAGE_HEADER_BYTES..)?);

        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let empty = Bytes::from_static(&[0; MESSAGE_HEADER_BYTES]);
        let mut stream = sender.send_response(http::Response::new(()), false).ok()?;
        stream.send_data(empty, false).ok()?;
        stream.send_trailers(trailers).ok()
    }

    /// A message that is unknown or invalid counts as one for the empty key, which is in no scope.
    fn record_message(&self, path: &str, message: &[u8]) {
        if path.ends_with("/Range") {
            let range = RangeRequest::decode(message).unwrap_or_default();
            self.record_span(&range.key, &range.range_end);
        } else if path.ends_with("/Watch") {
            let watch = WatchRequest::decode(message).unwrap_or_default();
            let create = watch.create_request.unwrap_or_default();
            self.record_span(&create.key, &create.range_end);
        } else if path.ends_with("/Txn")
            && let Ok(txn) = TxnRequest::decode(message)
        {
            self.record_txn(&txn);
        } else {
            self.record_span(&[], &[]);
        }
    }

    fn record_txn(&self, txn: &TxnRequest) {
        for compare in &txn.compare {
            self.record_span(&compare.key, &compare.range_end);
        }
        for operation in txn.success.iter().chain(&txn.failure).filter_map(RequestOp::operation) {
            match operation {
                Operation::Range(range) => self.record_span(&range.key, &range.range_end),
                Operation::Put(put) => self.record_span(&put.key, &[]),
                Operation::Delete(delete) => self.record_span(&delete.key, &delete.range_end),
                Operation::Txn(nested) => self.record_txn(nested),
            }
        }
    }

    fn record_span(&self, key: &[u8], end: &[u8]) {
        self.record(Call::Span {
            key: Bytes::copy_from_slice(key),
            end: Bytes::copy_from_slice(end),
        });
    }
}

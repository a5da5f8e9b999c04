//! A gRPC test client that can also stall its requests or stop reading responses.

use std::net::SocketAddr;

use berth_etcd3::Message;
use berth_etcd3::kv::{PutRequest, RangeRequest};
use berth_etcd3::watch::{WatchCreateRequest, WatchRequest};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};

pub(crate) fn put_request(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; bytes].into(),
        ..PutRequest::default()
    }
}

pub(crate) fn range_request(key: &'static str, end: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..RangeRequest::default()
    }
}

pub(crate) fn watch_request(key: impl Into<Bytes>) -> WatchRequest {
    let create = WatchCreateRequest {
        key: key.into(),
        ..WatchCreateRequest::default()
    };
    WatchRequest {
        create_request: Some(create),
        ..WatchRequest::default()
    }
}

pub(crate) fn encode_grpc_frame(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap();
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()]
        .concat()
        .into()
}

/// A single gRPC connection.
#[derive(Clone)]
pub(crate) struct GrpcConnection(SendRequest<Bytes>);

impl GrpcConnection {
    /// Connects with the given HTTP/2 stream window. A `window` of 0 blocks all response data.
    pub(crate) async fn connect(address: SocketAddr, window: u32) -> GrpcConnection {
        let socket = tokio::net::TcpStream::connect(address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(window)
            .initial_connection_window_size(1 << 30);
        let (client, connection) = builder.handshake(socket).await.unwrap();
        tokio::spawn(connection);
        GrpcConnection(client)
    }

    pub(crate) async fn start_call(
        &self,
        method: &str,
        request: Bytes,
        is_last: bool,
    ) -> Result<ResponseFuture, h2::Error> {
        let builder = http::Request::post(format!("http://store/etcdserverpb.{method}"))
            .header("content-type", "application/grpc");
        let (response, mut body) = self
            .0
            .clone()
            .ready()
            .await?
            .send_request(builder.body(()).unwrap(), false)?;
        body.send_data(request, is_last)?;
        Ok(response)
    }

    /// Makes the same call many times at once, and returns the errors.
    pub(crate) async fn concurrent_call_errors(
        &self,
        count: usize,
        method: &'static str,
        request: Bytes,
    ) -> Vec<String> {
        let call = |_| {
            let (client, request) = (self.clone(), request.clone());
            async move {
                read_response_bytes(
                    client
                        .start_call(method, request, true)
                        .await
                        .map_err(|error| error.to_string())?,
                    usize::MAX,
                )
                .await
            }
        };
        let calls: tokio::task::JoinSet<_> = (0..count).map(call).collect();
        calls.join_all().await.into_iter().filter_map(Result::err).collect()
    }
}

/// Reads a response to its end, or until `min_bytes` have arrived, and returns the byte count.
pub(crate) async fn read_response_bytes(response: ResponseFuture, min_bytes: usize) -> Result<usize, String> {
    let (parts, mut body) = response.await.map_err(|error| error.to_string())?.into_parts();
    if let Some(message) = parts.headers.get("grpc-message") {
        return Err(message.to_str().unwrap().to_owned());
    }
    let mut bytes = 0;
    while bytes < min_bytes
        && let Some(data) = body.data().await
    {
        let count = data.map_err(|error| error.to_string())?.len();
        body.flow_control().release_capacity(count).unwrap();
        bytes += count;
    }
    Ok(bytes)
}

//! Refuses a `berth` client of another release, and serves the right one.

use std::io;

use axum::body::Body;
use berth_upgrade::clients::{Connection, Mismatch, refused_client};
use berth_wire::oci::host_architecture;
use bytes::BytesMut;
use futures_util::stream::try_unfold;
use http::{HeaderName, HeaderValue, Request, StatusCode, header};
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;

use super::{Api, ApiResult, typed_response};
use crate::error::Failure;

/// The program that runs, also after a package has replaced its file.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// How much of the program a download holds in memory.
const CHUNK_BYTES: usize = 256 << 10;

/// The error for a request that this host does not take from its client.
pub(super) fn release_error(api: &Api, request: &Request<Body>) -> Option<Failure> {
    let header = |name: HeaderName| request.headers().get(name).map_or(&[][..], HeaderValue::as_bytes);
    let host = api.identity.version.as_str();
    let method = request.method().as_str();
    let client = refused_client(host, header(header::USER_AGENT), method, request.uri().path())?;

    let mismatch = Mismatch {
        client,
        host,
        architecture: host_architecture(),
        connection: Connection::from_host_header(str::from_utf8(header(header::HOST)).unwrap_or_default()),
    };
    Some(Failure::OtherRelease(mismatch.refusal()))
}

/// `GET /berth/client`.
pub(super) async fn download() -> ApiResult {
    let program = File::open(OWN_PROGRAM).await.map_err(berth_engine::Failure::from)?;
    let length = program.metadata().await.map_err(berth_engine::Failure::from)?.len();

    let chunks = try_unfold(program, |mut program| async move {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        let is_at_end = program.read_buf(&mut chunk).await? == 0;
        io::Result::Ok((!is_at_end).then(|| (chunk.freeze(), program)))
    });

    let mut response = typed_response(StatusCode::OK, "application/octet-stream", Body::from_stream(chunks));
    response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    Ok(response)
}

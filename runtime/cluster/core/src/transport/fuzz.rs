//! The fuzz target `transport`. Its input is the start of a connection to a gateway or from another host, and is read
//! as a first request, as a client frame, and as the JSON in such a frame.
//!
//! - Any split into reads gives the same result, and no byte of a request is lost.
//! - The headers that decide about a connection are those that hyper, the next server, reads.
//! - A stale read reaches the member as that one GET, which neither waits nor asks for a quorum.
//! - Reading a client frame takes exactly its bytes, and the client survives being written again.

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};

use berth_wire::cluster::HOSTS_KEY;
use bytes::Bytes;
use http::header::{CONNECTION, EXPECT};
use http::request::Parts;
use http::{HeaderMap, HeaderName, Method, Request, Response, Uri};
use http_body_util::{BodyExt as _, Collected, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::{Builder, Runtime};

use super::client_frame;
use super::first_request::FirstRequest;

/// Longer inputs are skipped. A head beyond its limit passes only if it arrives in few reads.
pub(crate) const MAX_INPUT_BYTES: usize = 16 << 10;
/// hyper reads no more headers, so an input with so many lines may have no space for `Connection: close`.
const MAX_LINES: usize = 100;

/// Its timers never fire, since every read is ready.
pub(crate) static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime"));

/// A client whose bytes arrive in reads of one size.
pub(crate) struct Pieces<'a> {
    pub(crate) unread: &'a [u8],
    pub(crate) size: usize,
}

/// A request as hyper reads it.
pub(crate) struct Served {
    pub(crate) head: Parts,
    /// `None` if it is malformed or cut off.
    pub(crate) body: Option<Bytes>,
}

/// Panics if the transport breaks a property for a client that sends `input`.
pub fn check(input: &[u8]) {
    if input.len() > MAX_INPUT_BYTES {
        return;
    }

    let length = u32::try_from(input.len()).expect("a short input");
    let framed = [&length.to_be_bytes()[..], input, &b"GET"[..]].concat();
    RUNTIME.block_on(async {
        check_first_request(input).await;
        check_frame(input).await;
        check_frame(&framed).await;
    });
}

async fn check_first_request(input: &[u8]) {
    let request = read_first_request(input, usize::MAX).await;
    for size in [1, 2, 7] {
        let split = read_first_request(input, size).await;
        assert_eq!(split.is_some(), request.is_some());
        if let (Some(split), Some(request)) = (&split, &request) {
            assert!(split.lines().eq(request.lines()) && split.is_http2() == request.is_http2());
        }
    }

    let sent = serve(input).await.into_iter().next();
    if let Some(sent) = &sent {
        let request = request.as_ref().expect("the request that hyper reads");
        let headers = &sent.head.headers;
        for name in headers.keys().map(HeaderName::as_str).chain(["host", HOSTS_KEY]) {
            let first = headers.iter().find(|(known, _)| known.as_str() == name);
            let expected = first.map(|(_, value)| value.as_bytes());
            assert_eq!(request.header(name), expected.unwrap_or_default(), "{name}");
        }
        assert!(!request.is_http2());
    }

    if let Some(read) = request.and_then(|request| request.as_stale_read()) {
        check_stale_read(&read, sent.filter(|_| !has_many_lines(input))).await;
    }
}

async fn read_first_request(input: &[u8], size: usize) -> Option<FirstRequest> {
    let mut client = Pieces { unread: input, size };
    let request = FirstRequest::read(&mut client).await.ok()?;

    let passed_on = [&request.bytes[..], client.unread].concat();
    let dropped = input.strip_suffix(&passed_on[..]).expect("the client's bytes");
    assert!(dropped.iter().all(|byte| b"\r\n".contains(byte)));
    Some(request)
}

/// `read` is what the member gets, and `sent` the client's request, if hyper reads that.
async fn check_stale_read(read: &[u8], sent: Option<Served>) {
    let served = serve(read).await;
    assert!(served.len() <= 1);
    for Served { head, .. } in &served {
        assert_eq!(head.method, Method::GET);
        for (name, value) in parameters(&head.uri) {
            assert!(name != "wait" && (name != "quorum" || value == "false"));
        }
    }

    let Some(sent) = sent else { return };
    let served = served.first().expect("the stale read");
    assert_eq!(served.head.uri, sent.head.uri);
    assert_eq!(served.end_to_end_headers(), sent.end_to_end_headers());
}

async fn check_frame(input: &[u8]) {
    let mut rest = input;
    let client = client_frame::read(&mut rest).await.ok();
    let split = client_frame::read(&mut Pieces { unread: input, size: 3 }).await.ok();
    assert_eq!(split, client);
    let Some(client) = client else { return };

    let (length, after_length) = input.split_first_chunk::<4>().expect("a length");
    assert_eq!(rest, &after_length[u32::from_be_bytes(*length) as usize..]);

    let frame = client_frame::encode(&client).expect("a frame");
    assert_eq!(client_frame::read(&mut frame.as_slice()).await.ok(), Some(client));
}

/// The requests that hyper reads from a connection, up to the first that it cannot parse or that closes it.
pub(crate) async fn serve(bytes: &[u8]) -> Vec<Served> {
    let served = RefCell::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| {
        let served = &served;
        let (head, body) = request.into_parts();
        served.borrow_mut().push(Served { head, body: None });
        async move {
            let body = body.collect().await.ok().map(Collected::to_bytes);
            served.borrow_mut().last_mut().expect("this request").body = body;
            Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
        }
    });

    let stream = TokioIo::new(tokio::io::join(bytes, tokio::io::sink()));
    let mut builder = http1::Builder::new();
    let _ = builder.half_close(true).serve_connection(stream, service).await;
    served.into_inner()
}

/// The decoded names and values of a query, as the store and the engine read them.
pub(crate) fn parameters(uri: &Uri) -> Vec<(String, String)> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let query = uri.query().unwrap_or_default().replace('+', " ");

    let mut parameters = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        parameters.push((decode(name), decode(value)));
    }
    parameters
}

pub(crate) fn has_many_lines(input: &[u8]) -> bool {
    input.split(|&byte| byte == b'\n').count() >= MAX_LINES
}

impl Served {
    pub(crate) fn end_to_end_headers(&self) -> HeaderMap {
        let mut headers = self.head.headers.clone();
        headers.remove(CONNECTION);
        headers.remove(EXPECT);
        headers
    }
}

impl AsyncRead for Pieces<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let unread = self.unread;
        let (piece, rest) = unread.split_at(self.size.min(unread.len()).min(buffer.remaining()));
        buffer.put_slice(piece);
        self.unread = rest;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn saved_inputs_and_their_mutations_pass() {
        crate::mutate::replay("transport", 20_000, super::check);
    }
}

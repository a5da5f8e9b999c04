//! Parses an HTTP request line and headers as far as routing needs. The rest is forwarded unchanged.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use http::Uri;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::transport::http::url_encode;

/// The newest version of Docker's API that the engines speak.
pub(crate) const API_VERSION: &str = "1.44";

/// Maximum size of the request headers, the same as in the engine.
const MAX_HEADER_BYTES: usize = 64 << 10;
const MAX_HEADERS: usize = 100;
/// Maximum size of a request body that the router buffers. A larger one gets 413 if the router must read it, and is
/// otherwise streamed to the engine.
const MAX_BODY_BYTES: usize = 4 << 20;
/// Some minimal clients put unescaped JSON in the URL. The engines accept that, but `http::Uri` does not, and it
/// drops all that follows a `#`.
const CHARS_TO_ESCAPE: &AsciiSet = &CONTROLS
    .add(b'"')
    .add(b'#')
    .add(b'<')
    .add(b'>')
    .add(b'`')
    .add(b'{')
    .add(b'}');

/// A parsed HTTP request line and headers.
#[derive(Debug, Clone)]
pub(super) struct RequestHead {
    pub(super) method: String,
    /// The request's URL path and query string.
    pub(super) target: String,
    /// Whether the client speaks HTTP/1.0, as nginx does by default. It cannot read chunks.
    pub(super) is_http_1_0: bool,
    headers: Vec<(String, Vec<u8>)>,
    /// Bytes already received after the headers.
    rest: BytesMut,
    /// Whether the connection can be kept alive for another request, because this one has been read completely.
    pub(super) is_reusable: bool,
}

/// The error of [`RequestHead::read_body`] for a body over its limit.
#[derive(Debug, thiserror::Error)]
#[error("the request's body is over the cluster socket's limit of {MAX_BODY_BYTES} bytes")]
pub(super) struct BodyTooLarge;

fn malformed_request_error(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

impl RequestHead {
    /// Reads a request's headers, starting with the buffered `bytes`. Returns `None` if the client closes the
    /// connection.
    pub(super) async fn read(
        client: &mut (impl AsyncRead + Unpin),
        mut bytes: BytesMut,
    ) -> io::Result<Option<RequestHead>> {
        bytes.reserve(4096);
        loop {
            if let Some(head) = Self::parse(&bytes)? {
                return Ok(Some(head));
            }
            if bytes.len() > MAX_HEADER_BYTES {
                return Err(malformed_request_error("request headers are too large"));
            }
            if client.read_buf(&mut bytes).await? == 0 {
                return Ok(None);
            }
        }
    }

    /// If the request allows keep-alive, reads its body. Returns any pipelined bytes after it.
    pub(super) async fn prepare_keep_alive(
        &mut self,
        client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<BytesMut> {
        // Older Docker clients hijack the connection on these routes without an `Upgrade` header.
        let segments = self.segments();
        let is_stream = match &segments[..] {
            [kind, _, action, ..] => action == "attach" || (kind == "exec" && action == "start"),
            _ => false,
        };
        let is_closing = self
            .header("connection")
            .is_some_and(|value| value.eq_ignore_ascii_case(b"close"));
        let is_open_ended = !self.has_clear_length() || self.content_length() > MAX_BODY_BYTES;
        if is_stream || is_closing || is_open_ended || self.is_upgrade() {
            return Ok(BytesMut::new());
        }

        let length = self.read_body(client).await?.len();
        self.is_reusable = true;
        Ok(self.rest.split_off(length))
    }

    /// A copy of the request with keep-alive disabled.
    pub(super) fn without_keep_alive(&self) -> Self {
        Self {
            is_reusable: false,
            ..self.clone()
        }
    }

    /// Gives the request another body. Its own must have been read.
    pub(super) fn replace_body(&mut self, body: &[u8]) {
        let is_framing = |name: &str| ["content-length", "transfer-encoding"].map(|one| one.eq_ignore_ascii_case(name));
        self.headers.retain(|(name, _)| !is_framing(name).contains(&true));
        let length = body.len().to_string().into_bytes();
        self.headers.push(("Content-Length".to_owned(), length));
        self.rest = BytesMut::from(body);
    }

    pub(super) fn has_body(&self) -> bool {
        self.content_length() > 0 || self.header("transfer-encoding").is_some()
    }

    /// Whether the head says where the body ends. If not, a body could be taken for the next request.
    fn has_clear_length(&self) -> bool {
        let length = self.content_length().to_string();
        let mut lengths = (self.headers.iter()).filter(|(name, _)| name.eq_ignore_ascii_case("content-length"));
        self.header("transfer-encoding").is_none() && lengths.all(|(_, value)| value == length.as_bytes())
    }

    fn content_length(&self) -> usize {
        let length = self
            .header("content-length")
            .and_then(|value| str::from_utf8(value).ok());
        length.and_then(|length| length.trim().parse().ok()).unwrap_or(0)
    }

    fn parse(bytes: &BytesMut) -> io::Result<Option<RequestHead>> {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        let httparse::Status::Complete(length) = request.parse(bytes).map_err(malformed_request_error)? else {
            return Ok(None);
        };

        let mut rest = bytes.clone();
        rest.advance(length);
        let mut headers: Vec<(String, Vec<u8>)> = request
            .headers
            .iter()
            .map(|header| (header.name.to_owned(), header.value.to_vec()))
            .collect();
        let is_http_1_0 = request.version == Some(0);
        if is_http_1_0 {
            // HTTP/1.0 has no keep-alive by default.
            headers.insert(0, ("Connection".to_owned(), b"close".to_vec()));
        }

        Ok(Some(RequestHead {
            method: request.method.unwrap_or_default().to_owned(),
            target: path_and_query(request.path.unwrap_or_default()),
            is_http_1_0,
            headers,
            rest,
            is_reusable: false,
        }))
    }

    pub(super) fn header(&self, name: &str) -> Option<&[u8]> {
        let mut headers = self.headers.iter();
        let found = headers.find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_slice())
    }

    /// Whether the request has an `Upgrade` header.
    pub(super) fn is_upgrade(&self) -> bool {
        self.header("upgrade").is_some()
    }

    /// Serializes the request with another target, and with `Connection: close` unless it is an upgrade.
    pub(super) fn with_target(&self, target: &str) -> Vec<u8> {
        // An upgrade has no chunks, and needs HTTP/1.1.
        let version = if self.is_http_1_0 && !self.is_upgrade() {
            "1.0"
        } else {
            "1.1"
        };
        let mut bytes = format!("{} {target} HTTP/{version}\r\n", self.method).into_bytes();

        let keeps = |name: &str| self.is_upgrade() || !name.eq_ignore_ascii_case("connection");
        for (name, value) in self.headers.iter().filter(|(name, _)| keeps(name)) {
            bytes.extend_from_slice(name.as_bytes());
            bytes.extend_from_slice(b": ");
            bytes.extend_from_slice(value);
            bytes.extend_from_slice(b"\r\n");
        }
        if !self.is_upgrade() {
            bytes.extend_from_slice(b"Connection: close\r\n");
        }
        bytes.extend_from_slice(b"\r\n");
        bytes.extend_from_slice(&self.rest);
        bytes
    }

    /// Splits the path into its API version prefix and the rest, without the query.
    fn path(&self) -> (&str, &str) {
        let path = self.target.split('?').next().unwrap_or_default();
        let versioned = path.strip_prefix("/v").and_then(|rest| {
            let (version, _) = rest.split_once('/')?;
            let is_version = version.bytes().all(|letter| letter.is_ascii_digit() || letter == b'.');
            is_version.then_some(version.len() + 2)
        });
        path.split_at(versioned.unwrap_or(0))
    }

    /// The percent-decoded path segments.
    pub(super) fn segments(&self) -> Vec<String> {
        let (_, path) = self.path();
        let parts = path.trim_start_matches('/').split('/');
        parts
            .map(|part| percent_decode_str(part).decode_utf8_lossy().into_owned())
            .collect()
    }

    /// Parses a boolean query parameter.
    pub(super) fn flag(&self, name: &str) -> bool {
        let value = self.parameter(name).unwrap_or_default().to_ascii_lowercase();
        !matches!(value.trim(), "" | "0" | "no" | "false" | "none")
    }

    pub(super) fn query(&self) -> &str {
        self.target.split_once('?').map_or("", |(_, query)| query)
    }

    /// The request target with path segment `at` replaced.
    pub(super) fn with_segment(&self, at: usize, part: &str) -> String {
        let (version, path) = self.path();
        let parts = path.trim_start_matches('/').split('/').enumerate();
        let parts: Vec<String> = parts
            .map(|(number, known)| {
                if number == at {
                    url_encode(part)
                } else {
                    known.to_owned()
                }
            })
            .collect();
        let query = self.query();
        let mark = if query.is_empty() { "" } else { "?" };
        format!("{version}/{}{mark}{query}", parts.join("/"))
    }

    /// The first value of a query parameter.
    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        self.parameters(name).next()
    }

    /// All values of a parameter that may be repeated.
    pub(super) fn parameters(&self, name: &str) -> impl Iterator<Item = String> {
        self.pairs().filter_map(move |pair| value_of(pair, name))
    }

    fn pairs(&self) -> impl Iterator<Item = &str> {
        self.query().split('&').filter(|pair| !pair.is_empty())
    }

    /// The request target with a query parameter replaced. An empty value removes it.
    pub(super) fn with_parameter(&self, name: &str, value: &str) -> String {
        let path = self.target.split('?').next().unwrap_or_default();
        let others = self.pairs().filter(|pair| value_of(pair, name).is_none());
        let mut pairs: Vec<String> = others.map(str::to_owned).collect();
        if !value.is_empty() {
            pairs.push(format!("{name}={}", url_encode(value)));
        }
        if pairs.is_empty() {
            path.to_owned()
        } else {
            format!("{path}?{}", pairs.join("&"))
        }
    }

    /// Reads the whole body, leaving it buffered for forwarding.
    pub(super) async fn read_body(&mut self, client: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<Bytes> {
        let body = self.read_body_up_to(client, MAX_BODY_BYTES).await?;
        body.ok_or_else(|| io::Error::other(BodyTooLarge))
    }

    /// Reads the body, or returns `None` if it exceeds `limit`. It can still be forwarded in that case.
    pub(super) async fn read_body_up_to(
        &mut self,
        client: &mut (impl AsyncRead + AsyncWrite + Unpin),
        limit: usize,
    ) -> io::Result<Option<Bytes>> {
        let is_chunked = self.header("transfer-encoding").is_some();
        let length = if is_chunked { 0 } else { self.content_length() };
        if length > limit {
            return Ok(None);
        }

        // The client waits for this before it sends the body. The header is removed, so that the engine does not repeat
        // it.
        if self.header("expect").is_some() {
            self.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("expect"));
            client.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
        }

        loop {
            let body = if is_chunked {
                decode_chunked(&self.rest)?
            } else {
                self.rest.get(..length).map(<[u8]>::to_vec)
            };
            if let Some(body) = body {
                return Ok((body.len() <= limit).then(|| body.into()));
            }
            if self.rest.len() > limit {
                return Ok(None);
            }

            self.rest.reserve(self.rest.len());
            if tokio::time::timeout(2 * super::IDLE_TIMEOUT, client.read_buf(&mut self.rest)).await?? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Escapes a request's target, and drops the scheme and host of a whole URL, as an engine does.
fn path_and_query(target: &str) -> String {
    let escaped = utf8_percent_encode(target, CHARS_TO_ESCAPE).to_string();
    let uri = escaped.parse::<Uri>().unwrap_or_default();
    match (uri.scheme(), uri.path_and_query()) {
        (Some(_), Some(target)) => target.to_string(),
        _ => escaped,
    }
}

/// The value of a query's pair, if it has this name. As in an engine, a name may be encoded, and `=` may be missing.
fn value_of(pair: &str, name: &str) -> Option<String> {
    let decode = |text: &str| {
        percent_decode_str(&text.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    let (known, value) = pair.split_once('=').unwrap_or((pair, ""));
    (decode(known) == name).then(|| decode(value))
}

/// Decodes a chunked body. Returns `None` until the last chunk has arrived.
fn decode_chunked(mut bytes: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut body = Vec::new();
    loop {
        let size = httparse::parse_chunk_size(bytes).map_err(|_| malformed_request_error("invalid chunk size"))?;
        let httparse::Status::Complete((begin, size)) = size else {
            return Ok(None);
        };
        let end = begin.saturating_add(usize::try_from(size).unwrap_or(usize::MAX));
        let Some(rest) = bytes.get(end.saturating_add(2)..) else {
            return Ok(None);
        };
        if size == 0 {
            return Ok(Some(body));
        }
        body.extend_from_slice(&bytes[begin..end]);
        bytes = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_request_head(text: &str) -> RequestHead {
        let bytes = BytesMut::from(text.as_bytes());
        RequestHead::parse(&bytes).expect("a request").expect("a whole head")
    }

    #[test]
    fn a_request_is_forwarded_with_connection_close() {
        let head = parse_request_head(
            "POST /v1.41/containers/my%20web/stop?t=5 HTTP/1.1\r\nHost: docker\r\nConnection: keep-alive\r\nX: y\r\n\r\nbody",
        );
        assert_eq!(head.segments(), ["containers", "my web", "stop"]);
        let target = head.with_segment(1, "0123");
        assert_eq!(target, "/v1.41/containers/0123/stop?t=5");
        assert_eq!(
            String::from_utf8_lossy(&head.with_target(&target)),
            "POST /v1.41/containers/0123/stop?t=5 HTTP/1.1\r\nHost: docker\r\nX: y\r\nConnection: close\r\n\r\nbody"
        );
    }

    #[test]
    fn chunked_body_is_decoded() {
        let whole = b"2\r\n{\"\r\n3\r\na\"}\r\n0\r\n\r\n";
        assert_eq!(decode_chunked(whole).expect("chunks").as_deref(), Some(&b"{\"a\"}"[..]));
        assert!((0..whole.len()).all(|end| decode_chunked(&whole[..end]).expect("a beginning").is_none()));
        assert!(decode_chunked(b"x\r\n").is_err());
    }

    #[test]
    fn upgrade_request_is_forwarded_unchanged() {
        let text = "POST /containers/a/attach HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
        let head = parse_request_head(text);
        assert!(head.is_upgrade());
        assert_eq!(String::from_utf8_lossy(&head.with_target(&head.target)), text);
    }

    #[test]
    fn query_parameters_are_read_and_replaced() {
        let head = parse_request_head(
            "GET /v1.41/containers/json?all=1&filters=%7B%22a%22%3A%5B%22b%22%5D%7D HTTP/1.1\r\n\r\n",
        );
        assert_eq!(head.parameter("filters").as_deref(), Some(r#"{"a":["b"]}"#));
        assert_eq!(head.parameter("limit"), None);
        assert_eq!(head.with_parameter("filters", ""), "/v1.41/containers/json?all=1");
        assert_eq!(
            head.with_parameter("all", "a b"),
            "/v1.41/containers/json?filters=%7B%22a%22%3A%5B%22b%22%5D%7D&all=a%20b"
        );
    }
}

//! A minimal HTTP/1.1 client that gives tests direct control over the bytes sent.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// Default timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers in the order received, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Response {
    /// A header's value.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    /// The body as text.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON.
    ///
    /// # Panics
    /// If the body is not valid JSON.
    #[must_use]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("not JSON ({error}): {}", self.text()))
    }
}

/// A streaming response whose body is read chunk by chunk.
#[derive(Debug)]
pub struct StreamingResponse {
    reader: BufReader<TcpStream>,
    chunked: bool,
    /// The response's status and headers. Its `body` field is empty, because the body is read from the stream.
    pub head: Response,
}

impl StreamingResponse {
    /// Sends a GET request and reads the response headers.
    ///
    /// # Panics
    /// If there is no response.
    #[must_use]
    pub fn open(address: SocketAddr, target: &str) -> Self {
        Self::try_open(address, target, RESPONSE_TIMEOUT)
            .unwrap_or_else(|error| panic!("no response to {target}: {error}"))
    }

    /// Like `open`, but fallible and with a custom connect and read timeout.
    ///
    /// # Errors
    /// If the connection fails or the headers do not arrive in time.
    pub fn try_open(address: SocketAddr, target: &str, timeout: Duration) -> std::io::Result<Self> {
        Self::send(
            address,
            &format!("GET {target} HTTP/1.1\r\nHost: test\r\n\r\n"),
            timeout,
        )
    }

    /// Like `try_open`, for a POST request with a body.
    pub(crate) fn post(
        address: SocketAddr,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
        timeout: Duration,
    ) -> std::io::Result<Self> {
        let headers: String = headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        let head = format!(
            "POST {target} HTTP/1.1\r\nHost: test\r\nContent-Length: {}\r\n",
            body.len()
        );
        Self::send(address, &format!("{head}{headers}\r\n{body}"), timeout)
    }

    fn send(address: SocketAddr, request: &str, timeout: Duration) -> std::io::Result<Self> {
        let mut socket = TcpStream::connect_timeout(&address, timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.write_all(request.as_bytes())?;
        let mut reader = BufReader::new(socket);
        let head = read_headers(&mut reader)?;
        let chunked = head.header("transfer-encoding") == Some("chunked");
        Ok(Self { reader, chunked, head })
    }

    /// The next chunk of the body; `None` at its end, and after an error or a timeout.
    pub fn next_chunk(&mut self) -> Option<String> {
        self.try_next_chunk().ok()?
    }

    /// The next chunk of the body; `None` once the server has ended the body or closed the connection.
    ///
    /// # Errors
    /// If nothing arrives in time, or the connection breaks.
    pub fn try_next_chunk(&mut self) -> std::io::Result<Option<String>> {
        assert!(self.chunked, "the response is not chunked: {:?}", self.head);
        let mut size = String::new();
        if self.reader.read_line(&mut size)? == 0 {
            return Ok(None);
        }

        let size = usize::from_str_radix(size.trim(), 16).map_err(std::io::Error::other)?;
        let mut data = vec![0; size + 2];
        self.reader.read_exact(&mut data)?;
        data.truncate(size);
        Ok((size > 0).then(|| String::from_utf8_lossy(&data).into_owned()))
    }
}

/// Sends one request on a new connection. The `Host` header defaults to `test`.
///
/// # Errors
/// If the connection fails or the response cannot be read.
pub fn request(
    address: SocketAddr,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> std::io::Result<Response> {
    request_within(address, method, target, headers, body, RESPONSE_TIMEOUT)
}

/// Like `request`, with a custom connect and read timeout.
///
/// # Errors
/// If the connection fails or the response cannot be read in time.
pub fn request_within(
    address: SocketAddr,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
    timeout: Duration,
) -> std::io::Result<Response> {
    let socket = TcpStream::connect_timeout(&address, timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    send_and_read_response(socket, method, target, headers, body)
}

/// Like `request`, over a Unix socket.
///
/// # Errors
/// If the connection fails or the response cannot be read.
pub fn request_unix(
    path: &Path,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> std::io::Result<Response> {
    request_unix_within(path, method, target, headers, body, RESPONSE_TIMEOUT)
}

/// Like `request_unix`, with a custom read timeout.
///
/// # Errors
/// If the connection fails or the response cannot be read in time.
pub fn request_unix_within(
    path: &Path,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
    timeout: Duration,
) -> std::io::Result<Response> {
    let socket = UnixStream::connect(path)?;
    socket.set_read_timeout(Some(timeout))?;
    send_and_read_response(socket, method, target, headers, body)
}

/// A keep-alive connection. Connecting for every request would double the cost.
#[derive(Debug)]
pub struct Connection(TcpStream);

impl Connection {
    /// # Panics
    /// Panics if the connection is refused.
    #[must_use]
    pub fn open(address: SocketAddr) -> Self {
        let socket = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT).unwrap();
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        Self(socket)
    }

    /// Sends a request without a body.
    ///
    /// # Panics
    /// When there is no response.
    pub fn request(&mut self, method: &str, target: &str) -> Response {
        self.0
            .write_all(format!("{method} {target} HTTP/1.1\r\nHost: test\r\nContent-Length: 0\r\n\r\n").as_bytes())
            .unwrap();
        read_response(&self.0, method).unwrap()
    }
}

fn send_and_read_response(
    mut socket: impl Read + Write,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> std::io::Result<Response> {
    let mut text = format!("{method} {target} HTTP/1.1\r\nConnection: close\r\n");
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
        text.push_str("Host: test\r\n");
    }
    for (name, value) in headers {
        text.push_str(&format!("{name}: {value}\r\n"));
    }
    if !body.is_empty() {
        text.push_str(&format!("Content-Length: {}\r\n", body.len()));
    }
    text.push_str("\r\n");
    socket.write_all(text.as_bytes())?;
    // A server that rejects a large body may close before all of it is sent; its response can still be read.
    let _ = socket.write_all(body);
    read_response(socket, method)
}

fn read_response(socket: impl Read, method: &str) -> std::io::Result<Response> {
    let mut reader = BufReader::new(socket);
    let mut response = read_headers(&mut reader)?;
    let empty = method == "HEAD" || response.status == 204 || response.status == 304;
    if empty {
        return Ok(response);
    }
    if response.header("transfer-encoding") == Some("chunked") {
        loop {
            let mut size = String::new();
            reader.read_line(&mut size)?;
            let size = usize::from_str_radix(size.trim(), 16).unwrap_or(0);
            let mut data = vec![0; size + 2];
            reader.read_exact(&mut data)?;
            if size == 0 {
                break;
            }
            response.body.extend_from_slice(&data[..size]);
        }
    } else if let Some(length) = response.header("content-length").and_then(|text| text.parse().ok()) {
        let mut data = vec![0; length];
        reader.read_exact(&mut data)?;
        response.body = data;
    } else {
        reader.read_to_end(&mut response.body)?;
    }
    Ok(response)
}

fn read_headers(reader: &mut impl BufRead) -> std::io::Result<Response> {
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let status = line
        .split(' ')
        .nth(1)
        .and_then(|code| code.trim().parse().ok())
        .ok_or_else(|| std::io::Error::other(format!("not a status line: {line:?}")))?;
    let mut headers = Vec::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let Some((name, value)) = line.trim_end().split_once(':') else {
            break;
        };
        headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
    }
    Ok(Response {
        status,
        headers,
        body: Vec::new(),
    })
}
